//! Whether a service is to run now, or waits for its dependencies, or has exited for good. The decisions
//! are pure functions of the map; [`Runs`] covers the time between an exit and its record there.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::Mutex;

use flocker_base::sync::locked;
use flocker_base::{Name, ServiceId};
use flocker_gossip::map::MapView;
use flocker_gossip::map::typed::NAME;
use flocker_gossip::model::{
    Condition, ContainerSpec, Dependency, RestartPolicy, ServiceProgress, ServiceSpec,
};

use super::readiness::add_fields;
use crate::agent::placement::instances::number_of;
use crate::agent::routing::networks::Networks;
use crate::engine::Ended;

/// How long a container's first start may take to listen on its image's port before it counts as a worker.
const LISTEN_WITHIN_SECONDS: u32 = 30;

/// Where a service stands in its lifecycle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// It is to run.
    Active,
    /// Its revision has never been started, and this dependency is not met. An older revision keeps running: see [`fallback`].
    Waiting(Dependency),
    /// It has exited with this code, and is not restarted.
    Exited(i32),
}

/// Identifies what a service was deployed as. Stopping and scaling it change nothing; `service restart` of
/// a job does.
pub(crate) fn revision(service: &ServiceSpec) -> u64 {
    let mut hasher = blake3::Hasher::new();
    add_fields(
        &mut hasher,
        &ServiceSpec { stopped: false, instances: 1, ..service.clone() },
        &[NAME],
    );
    number_of(&hasher.finalize())
}

/// The policy in force. A service with several instances is always restarted.
pub(crate) fn policy(service: &ServiceSpec) -> RestartPolicy {
    if service.instances > 1 { RestartPolicy::Always } else { service.options().restart }
}

/// The record of a service, or an empty one.
pub(crate) fn progress(view: &MapView, service: ServiceId) -> Cow<'_, ServiceProgress> {
    let known = view.progress(&service).map(|it| Cow::Borrowed(&it.spec));
    known.unwrap_or_else(|| Cow::Owned(ServiceProgress::new(service)))
}

pub(crate) fn phase(view: &MapView, service: &ServiceSpec) -> Phase {
    let depends_on = &service.options().depends_on;
    if depends_on.is_empty() && view.progress(&service.id).is_none_or(|it| it.spec.exited.is_none())
    {
        return Phase::Active;
    }
    let (own, revision) = (progress(view, service.id), revision(service));
    match own.exited {
        Some((exited, code)) if exited == revision && policy(service) != RestartPolicy::Always => {
            Phase::Exited(code)
        }
        // Only the first start waits, so no failover does.
        _ if own.started == Some(revision) => Phase::Active,
        _ if own
            .fallback
            .as_ref()
            .is_some_and(|(_, before)| self::revision(before) == revision) =>
        {
            Phase::Active
        }
        _ => depends_on
            .iter()
            .find(|it| !is_met(view, it))
            .cloned()
            .map_or(Phase::Active, Phase::Waiting),
    }
}

/// The definition that is to run in place of a service whose update waits, if one is.
pub(crate) fn fallback(view: &MapView, service: &ServiceSpec) -> Option<ServiceSpec> {
    let (of, before) = view.progress(&service.id)?.spec.fallback.as_ref()?;
    let waits = *of == revision(service) && matches!(phase(view, service), Phase::Waiting(_));
    let (name, stopped, instances) = (service.name.clone(), service.stopped, service.instances);
    waits.then(|| ServiceSpec { name, stopped, instances, ..(**before).clone() })
}

/// The definition by which a service is to run now.
pub(crate) fn effective(view: &MapView, service: &ServiceSpec) -> ServiceSpec {
    fallback(view, service).unwrap_or_else(|| service.clone())
}

/// The record to write before a service is changed, if its update may have to wait.
pub(crate) fn before_update(
    view: &MapView,
    old: &ServiceSpec,
    new: &ServiceSpec,
) -> Option<ServiceProgress> {
    let old = effective(view, old);
    let applies = same_data(&old, new)
        && !new.options().depends_on.is_empty()
        && !old.options().job
        && phase(view, &old) == Phase::Active;
    applies.then(|| ServiceProgress {
        fallback: Some((revision(new), Box::new(old))),
        ..ServiceProgress::new(new.id)
    })
}

/// Whether one definition can run on what the other has stored.
fn same_data(a: &ServiceSpec, b: &ServiceSpec) -> bool {
    a.volume_id() == b.volume_id() && a.options().root_member == b.options().root_member
}

/// The record that lets an earlier definition run again without waiting for its dependencies.
pub(crate) fn without_waiting(service: &ServiceSpec) -> ServiceProgress {
    let waits = !service.options().depends_on.is_empty();
    let fallback = waits.then(|| (revision(service), Box::new(service.clone())));
    ServiceProgress { fallback, ..ServiceProgress::new(service.id) }
}

/// The service of this name, or the members of the set of this name.
pub(crate) fn named<'a>(view: &'a MapView, name: &Name) -> Vec<&'a ServiceSpec> {
    let member = |number: u16| view.service_named(&Name::new(format!("{name}-{number}")).ok()?);
    match view.service_named(name) {
        Some(service) => vec![&service.spec],
        None => {
            let all = (1..u16::MAX).map_while(member).map(|it| &it.spec);
            all.filter(|it| it.member.as_ref().is_some_and(|member| member.set == *name)).collect()
        }
    }
}

fn is_met(view: &MapView, dependency: &Dependency) -> bool {
    let reached = |service: &&ServiceSpec| {
        let (known, revision) = (progress(view, service.id), revision(service));
        known.exited == Some((revision, 0))
            || match dependency.condition {
                Condition::Started => known.started == Some(revision),
                Condition::Healthy => known.healthy == Some(revision),
                Condition::Completed => false,
            }
    };
    let services = named(view, &dependency.service);
    !services.is_empty() && services.iter().all(reached)
}

/// The exit code, if the restart policy makes this exit the service's last. `failures` counts its earlier ones.
pub(super) fn final_code(
    view: &MapView,
    service: &ServiceSpec,
    how: Ended,
    failures: u32,
) -> Option<i32> {
    let Ended::Code(code) = how else { return None };
    let is_final = match policy(service) {
        RestartPolicy::Always => false,
        RestartPolicy::Unset => code == 0 && progress(view, service.id).listens != Some(true),
        RestartPolicy::OnFailure(limit) => {
            code == 0 || limit.is_some_and(|limit| failures >= limit)
        }
        RestartPolicy::Never => true,
    };
    is_final.then_some(code)
}

/// Whether only its image says that the service listens: it may be a worker that runs another command.
pub(crate) fn may_be_worker(service: &ServiceSpec) -> bool {
    service.health_path.is_none() && service.engine.container().is_some_and(|it| it.port.is_none())
}

/// A service's container as it is started now.
pub(crate) fn container(view: &MapView, service: &ServiceSpec) -> Option<ContainerSpec> {
    let mut container = Networks::of(view).container(service)?;
    (container.image, container.pin) = (container.pinned_image(), None);
    let owner = container.options.network_of.as_ref().and_then(|it| view.service_named(it));
    container.options.network_of_id = owner.map(|it| it.spec.id);
    if may_be_worker(service) && !view.routes().any(|route| route.spec.service == service.id) {
        container.options.listen_within = match progress(view, service.id).listens {
            None => Some(LISTEN_WITHIN_SECONDS),
            Some(false) => Some(0),
            Some(true) => None,
        };
    }
    Some(container)
}

/// One start of a service that may exit for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) service: ServiceId,
    pub(crate) revision: u64,
}

/// The starts on this node whose exits have yet to be judged and recorded, by the id of their instance.
#[derive(Debug, Default)]
pub(crate) struct Runs(Mutex<HashMap<ServiceId, Run>>);

impl Runs {
    pub(crate) fn begin(&self, instance: ServiceId, service: &ServiceSpec) {
        if policy(service) != RestartPolicy::Always {
            locked(&self.0)
                .insert(instance, Run { service: service.id, revision: revision(service) });
        }
    }

    pub(crate) fn of(&self, instance: ServiceId) -> Option<Run> {
        locked(&self.0).get(&instance).copied()
    }

    pub(crate) fn retain(&self, keep: impl Fn(ServiceId) -> bool) {
        locked(&self.0).retain(|instance, _| keep(*instance));
    }

    /// Whether an instance of the service is gone, and it is not known yet whether that was for good.
    pub(crate) fn is_undecided(
        &self,
        service: ServiceId,
        runs: impl Fn(ServiceId) -> bool,
    ) -> bool {
        locked(&self.0).iter().any(|(instance, run)| run.service == service && !runs(*instance))
    }
}
