//! Whether a service is to run now, or waits for its dependencies, or has exited for good. Pure.
//! The agent's `state::runs` covers the time between an exit and its record in the map.

use std::borrow::Cow;

use flocker_base::{Name, ServiceId};
use flocker_engine::docker::label;
use flocker_gossip::map::MapView;
use flocker_gossip::map::typed::NAME;
use flocker_model::{
    Condition, ContainerSpec, Dependency, RestartPolicy, ServiceProgress, ServiceSpec,
};
use flocker_placement::instances::number_of;
use flocker_plan::deploy::project::unit;
use flocker_plan::model::Decode as _;

mod database;
mod jobs;
pub mod naming;
pub mod schedule;
pub mod tasks;

use crate::annotations::UNHEALTHY;
use crate::instance::limits;
use crate::spec_hash::{self, add_fields};
use crate::startup::Startup;
use crate::view::{memoized_for, networks_of};
use crate::{docker_stops, isolation, mirrors};

/// Where a service stands in its lifecycle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phase {
    /// It is to run.
    Active,
    /// Its revision has never been started, and this dependency is not met. An older revision keeps running: see [`fallback`].
    Waiting(Dependency),
    /// It has exited with this code, and is not restarted. Also with 0 if it runs only in one-off containers.
    Exited(i32),
    /// Its only container was stopped through Docker. That one is kept, and no other starts.
    Stopped,
}

/// Identifies what a service was deployed as. Stopping and scaling it change nothing; `service restart` of
/// a job does.
pub fn revision(service: &ServiceSpec) -> u64 {
    let mut hasher = blake3::Hasher::new();
    add_fields(
        &mut hasher,
        &ServiceSpec { stopped: false, instances: 1, ..service.clone() },
        &[NAME],
    );
    number_of(&hasher.finalize())
}

/// The same as [`revision`], and cheaper for a definition that the map has.
pub(crate) fn revision_in(view: &MapView, service: &ServiceSpec) -> u64 {
    #[derive(PartialEq, Eq, Hash)]
    struct Revision;

    memoized_for(view, service, Revision, || revision(service))
}

/// The policy in force. A server with several instances is always restarted, and so is one that is a member of a set.
pub fn policy(view: &MapView, service: &ServiceSpec) -> RestartPolicy {
    if (service.instances > 1 || service.member.is_some()) && !tasks::may_end(view, service) {
        RestartPolicy::Always
    } else {
        service.options().restart
    }
}

/// The exit code of this revision, once all of its instances have ended.
fn exit_code(view: &MapView, service: &ServiceSpec) -> Option<i32> {
    // More instances may have been asked for since the record was written. A restored batch has only the record at first.
    if tasks::counts_runs(view, service) && !tasks::runs(view, service).is_empty() {
        return tasks::deciding_run(view, service)?.code;
    }
    let (exited, code) = view.progress(&service.id)?.spec.exited?;
    (exited == revision_in(view, service)).then_some(code)
}

/// The record of a service, or an empty one.
pub fn progress(view: &MapView, service: ServiceId) -> Cow<'_, ServiceProgress> {
    let known = view.progress(&service).map(|it| Cow::Borrowed(&it.spec));
    known.unwrap_or_else(|| Cow::Owned(ServiceProgress::new(service)))
}

pub fn phase(view: &MapView, service: &ServiceSpec) -> Phase {
    if service.options().is_one_off_only() {
        return Phase::Exited(0);
    }
    if docker_stops::is_single(service) && docker_stops::is_marked(view, service) {
        return Phase::Stopped;
    }
    match exit_code(view, service) {
        Some(code) if policy(view, service) != RestartPolicy::Always => Phase::Exited(code),
        _ if service.options().depends_on.is_empty() => Phase::Active,
        _ => unmet(view, service).map_or(Phase::Active, Phase::Waiting),
    }
}

/// What a definition waits for. Unlike [`phase`], it also tells that of a scheduled job.
pub fn awaited(view: &MapView, service: &ServiceSpec) -> Option<Dependency> {
    if is_scheduled(service) {
        return unmet(view, service);
    }
    match phase(view, service) {
        Phase::Waiting(dependency) => Some(dependency),
        _ => None,
    }
}

/// Whether it is a job with a schedule, even if that is off.
pub fn is_scheduled(service: &ServiceSpec) -> bool {
    service.options().job && service.options().policy().schedule.is_some()
}

/// The dependency that delays the first start of this revision. Later starts do not wait, so no failover does.
fn unmet(view: &MapView, service: &ServiceSpec) -> Option<Dependency> {
    let own = progress(view, service.id);
    let revision = revision_in(view, service);
    let is_previous =
        || own.fallback.as_ref().is_some_and(|(_, before)| self::revision(before) == revision);
    if own.started == Some(revision) || is_previous() {
        return None;
    }
    // A scheduled job has no first start for which a server would have to be up.
    if is_scheduled(service) {
        return jobs::unfinished(view, service);
    }
    // Turns order the updates of members. If a sick one waited for a sibling, each would wait for the other.
    // A new member starts before their updates, so it needs only a sibling's previous revision.
    let is_update = own.fallback.as_ref().is_some_and(|(of, _)| *of == revision);
    let takes_turns_with = |other: &Dependency| {
        service.options().ensemble().is_some_and(|name| {
            named(view, &other.service).iter().any(|sibling| {
                sibling.options().ensemble().as_ref() == Some(&name)
                    && (is_update || worked_before_update(view, sibling.id))
            })
        })
    };
    let direct = service
        .options()
        .depends_on
        .iter()
        .filter(|it| !takes_turns_with(it))
        .find(|it| !is_met(view, it, service.options().setup().optional.contains(&it.service)));
    direct.cloned().or_else(|| jobs::unfinished(view, service))
}

fn worked_before_update(view: &MapView, service: ServiceId) -> bool {
    let known = progress(view, service);
    known.healthy.is_some() && known.update.is_some_and(|update| update.reversible)
}

/// The definition that is to run in place of a service whose update waits, if one is.
pub fn fallback(view: &MapView, service: &ServiceSpec) -> Option<ServiceSpec> {
    let (of, before) = view.progress(&service.id)?.spec.fallback.as_ref()?;
    let waits = *of == revision_in(view, service)
        && is_scheduled(before) == is_scheduled(service)
        && awaited(view, service).is_some();
    let (name, stopped, instances) = (service.name.clone(), service.stopped, service.instances);
    waits.then(|| ServiceSpec { name, stopped, instances, ..(**before).clone() })
}

/// The definition by which a service is to run now.
pub fn effective(view: &MapView, service: &ServiceSpec) -> ServiceSpec {
    fallback(view, service).unwrap_or_else(|| service.clone())
}

/// The record to write before a service is changed, if its update may have to wait.
pub fn before_update(
    view: &MapView,
    old: &ServiceSpec,
    new: &ServiceSpec,
) -> Option<ServiceProgress> {
    let old = effective(view, old);
    let runs = if is_scheduled(&old) {
        awaited(view, &old).is_none()
    } else {
        !old.options().job && phase(view, &old) == Phase::Active
    };
    let applies = runs && same_data(&old, new) && !new.options().depends_on.is_empty();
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
pub fn without_waiting(service: &ServiceSpec) -> ServiceProgress {
    let waits = !service.options().depends_on.is_empty();
    let fallback = waits.then(|| (revision(service), Box::new(service.clone())));
    ServiceProgress { fallback, ..ServiceProgress::new(service.id) }
}

/// The service of this name, or the members of the set of this name.
pub fn named<'a>(view: &'a MapView, name: &Name) -> Vec<&'a ServiceSpec> {
    let member = |number: u16| view.service_named(&Name::new(format!("{name}-{number}")).ok()?);
    match view.service_named(name) {
        Some(service) => vec![&service.spec],
        None => {
            let all = (1..u16::MAX).map_while(member).map(|it| &it.spec);
            all.filter(|it| it.member.as_ref().is_some_and(|member| member.set == *name)).collect()
        }
    }
}

/// Whether the service's current revision used up its health check's retries before it was healthy.
pub fn is_unhealthy(view: &MapView, service: &ServiceSpec) -> bool {
    UNHEALTHY.readable(view, &service.id) == Some(revision_in(view, service).to_le_bytes())
}

/// An optional dependency is waited for only until it has failed.
fn is_met(view: &MapView, dependency: &Dependency, is_optional: bool) -> bool {
    let reached = |service: &&ServiceSpec| {
        let (known, revision) = (progress(view, service.id), revision_in(view, service));
        let code = exit_code(view, service);
        let has_failed = || {
            service.stopped
                || code.is_some()
                || (dependency.condition == Condition::Healthy && is_unhealthy(view, service))
        };
        let has_succeeded = code == Some(0)
            || match dependency.condition {
                Condition::Started => known.started == Some(revision),
                Condition::Healthy => known.healthy == Some(revision),
                Condition::Completed => false,
            };
        if has_succeeded {
            mirrors::is_published(view, service, revision, dependency.condition)
        } else {
            is_optional && has_failed()
        }
    };
    let services = named(view, &dependency.service);
    (is_optional || !services.is_empty()) && services.iter().all(reached)
}

/// Whether its main port may be mere documentation: it is the image's, or the service has no `x-flocker`.
pub fn may_be_worker(service: &ServiceSpec) -> bool {
    service.health_path.is_none()
        && service.engine.container().is_some_and(|container| {
            container.port.is_none_or(|port| port != 0 && container.options.setup().plain)
        })
}

/// Whether the service is known to open its main port. An update to another command or port may not.
pub fn listens(view: &MapView, service: &ServiceSpec) -> Option<bool> {
    let known = &view.progress(&service.id)?.spec;
    let program = |service: &ServiceSpec| {
        let container = service.engine.container()?;
        Some((container.port, container.entrypoint.clone(), service.command.clone()))
    };
    let is_updating =
        known.update.map(|update| update.id) != known.outcome.as_ref().map(|end| end.update);
    let previous = known.history.iter().flatten().next_back().filter(|_| is_updating);
    known
        .listens
        .filter(|_| previous.is_none_or(|previous| program(&previous.spec) == program(service)))
}

/// Whether it is a server: clients are led to it, it has opened its main port, or another that is named or has had
/// clients. A main port that its file names counts until it has been found closed.
pub fn takes_requests(view: &MapView, service: &ServiceSpec) -> bool {
    let Some(container) = service.engine.container() else { return true };
    let seen_open = progress(view, service.id).listens;
    seen_open.unwrap_or_else(|| container.port.is_some_and(|port| port != 0))
        || service.health_path.is_some()
        || service.options().ensemble().is_some()
        || !Startup::of(view, service.id).ports.is_empty()
        || is_public(view, service)
}

/// Whether a route or a published port leads to it.
pub fn is_public(view: &MapView, service: &ServiceSpec) -> bool {
    view.routes().any(|route| route.spec.service == service.id)
        || view.projects().any(|project| {
            let mut published = project.endpoints.iter().filter(|(_, own)| !own.ports.is_empty());
            published.any(|(key, _)| project.services.get(key) == Some(unit(service)))
        })
}

/// The time limits for an instance of this service.
pub fn limits_of(service: &ServiceSpec, has_volume: bool) -> limits::Limits {
    let is_database = service.engine.container().is_some_and(|container| {
        database::opens_default_port(container, &service.command, &service.environment)
    });
    if has_volume && is_database { limits::DATABASE } else { limits::of(has_volume) }
}

/// The seconds after which a start stops waiting for the main port. `None` if the port is required: a
/// route leads to it, it is the only published one, or it has been open before.
pub fn listen_within(view: &MapView, service: &ServiceSpec) -> Option<u32> {
    let listens = listens(view, service);
    let port = service.engine.container()?.port;
    let is_only_published = || {
        let networks = networks_of(view);
        let own = networks.published().filter(|(_, of, _)| of.id == service.id);
        let mut targets = own.flat_map(|(.., published)| published.targets()).peekable();
        targets.peek().is_some() && targets.all(|target| Some(target) == port)
    };
    let is_required = listens == Some(true)
        || !may_be_worker(service)
        || view.routes().any(|route| route.spec.service == service.id)
        || is_only_published();
    let first = limits_of(service, service.volume.is_some()).listen_seconds;
    (!is_required).then_some(if listens.is_some() { 0 } else { first })
}

/// Containers with the same key are one container to Docker Compose: a restart does not change it.
pub fn layer_key(view: &MapView, service: &ServiceSpec) -> String {
    let definition = revision(&ServiceSpec { restarts: 0, ..service.clone() });
    format!("{definition:016x}{:016x}", spec_hash::revision(view, service))
}

/// A service's container as it is started now, or why it must not be.
pub fn container(view: &MapView, service: &ServiceSpec) -> Result<Option<ContainerSpec>, String> {
    let networks = networks_of(view);
    let Some(mut container) = networks.container(service) else { return Ok(None) };
    if let Some((project, endpoints)) = networks.membership(service.id) {
        naming::apply(&mut container.options, service, (project, &endpoints.name));
        if !crate::projects::has_compose_names(view, project) {
            container.options.set_label(label::WANTED_NAME, None);
        }
    }
    (container.image, container.pin) = (container.pinned_image(), None);
    let owner = container.options.network_of.as_ref().and_then(|it| view.service_named(it));
    container.options.network_of_id = owner.map(|it| it.spec.id);
    container.options.listen_within = listen_within(view, service);
    container.options.set_label(label::LAYER, Some(layer_key(view, service)));
    container.options.mounts.extend(mirrors::mounts(view, service)?);
    isolation::confine(view, &mut container)?;
    Ok(Some(container))
}
