//! What a project really runs, which differs from its release after a failed update or job, and after the rollback
//! of one service. Pure.
//!
//! Each definition that runs comes from some release, so a record of what ran only refers to releases.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_model::{Condition, Dependency, SecretName, ServiceSpec};
use flocker_plan::deploy::project::unit;
use flocker_plan::model::inherit_route_rules;
use flocker_records::lifecycle::{self, Phase};
use flocker_records::{groups, held_secrets, updates};
use serde::{Deserialize, Serialize};

use crate::definitions::{Definitions, Service, essence, owns};
use crate::{Body, Cause, ReleaseId, current, has_lost, held, newest_except, whole};

/// A definition that was restarted so often without starting once counts as never started.
const MAX_RESTARTS: usize = 16;

/// A release, and how the project differed from it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ran {
    pub release: ReleaseId,
    /// The services that ran as another release defines them. `None` stands for one that did not run.
    services: BTreeMap<Name, Option<ReleaseId>>,
    /// The secrets that had the value of another release.
    secrets: BTreeMap<SecretName, ReleaseId>,
    /// The services that had never become ready.
    pub never_ready: BTreeSet<Name>,
    /// The services that ran as no release defines them any more.
    pub unknown: BTreeSet<Name>,
}

impl Ran {
    /// Exactly what a release defines.
    const fn as_released(release: ReleaseId) -> Self {
        Self {
            release,
            services: BTreeMap::new(),
            secrets: BTreeMap::new(),
            never_ready: BTreeSet::new(),
            unknown: BTreeSet::new(),
        }
    }

    /// The same for a number. Of the two sides of a partition, it is the release that has won.
    pub fn of_number(view: &MapView, project: &Name, number: u32) -> Option<Self> {
        let all = whole(view, project);
        let found = all.iter().filter(|release| release.id.number == number);
        Some(Self::as_released(found.min_by_key(|release| has_lost(&all, release.id))?.id))
    }

    /// What runs now. For a project that is down, it is what ran last.
    pub fn now(view: &MapView, project: &Name) -> Option<Self> {
        let release = current(view, project)?;
        if release.cause == Cause::Down {
            let last = || newest_except(view, project, Cause::Down).map(Self::as_released);
            return release.before.or_else(last);
        }
        let released = body(view, project, release.id)?;
        let found = Definitions::read(view, project);
        let all = whole(view, project);
        let mut ids = Vec::from_iter(all.iter().map(|release| release.id));
        ids.sort_by_key(|id| has_lost(&all, *id));
        let source = |has_it: &dyn Fn(&Definitions) -> bool| {
            let mut ids = ids.iter().copied();
            ids.find(|id| body(view, project, *id).is_some_and(|own| has_it(&own.definitions)))
        };
        let mut running = Vec::new();
        let mut ran = Self::as_released(release.id);
        ran.services.extend(released.definitions.regular_specs().map(|it| (it.name.clone(), None)));
        for service in found.regular_specs() {
            let Some(actual) = definition(view, project, service) else { continue };
            let name = &service.name;
            let defines_it = |definitions: &Definitions| {
                definitions.services.get(name).is_some_and(|own| is_same(view, &own.spec, &actual))
            };
            let found_in = source(&defines_it);
            ran.unknown.extend(found_in.is_none().then(|| name.clone()));
            match found_in.filter(|id| *id != release.id) {
                Some(id) => drop(ran.services.insert(name.clone(), Some(id))),
                None => drop(ran.services.remove(name)),
            }
            ran.never_ready.extend(was_never_ready(view, project, service).then(|| name.clone()));
            running.push(actual);
        }
        for (name, present) in &found.secrets {
            let kept = running.iter().find_map(|service| held_secrets::held(view, service, name));
            let secret = kept.map_or_else(|| present.clone(), |value| present.with_value(&value));
            let id = source(&|definitions| definitions.secrets.get(name) == Some(&secret));
            ran.secrets.extend(id.filter(|id| *id != release.id).map(|id| (name.clone(), id)));
        }
        Some(ran)
    }

    fn ids(&self) -> impl Iterator<Item = ReleaseId> {
        let others = self.services.values().flatten().chain(self.secrets.values());
        others.chain([&self.release]).copied()
    }

    /// The numbers of the releases that must be kept for it.
    pub(crate) fn releases(&self) -> impl Iterator<Item = u32> {
        self.ids().map(|id| id.number)
    }

    /// The number of a release that it has a part of, and that has lost to a rival.
    pub fn lost_release(&self, view: &MapView, project: &Name) -> Option<u32> {
        let all = whole(view, project);
        self.ids().find(|id| has_lost(&all, *id)).map(|id| id.number)
    }

    /// The newest release up to this one that has not lost, as a whole.
    pub fn survivor(&self, view: &MapView, project: &Name) -> Option<Self> {
        let all = whole(view, project);
        let found = all.iter().find(|release| {
            release.id.number <= self.release.number
                && release.cause != Cause::Down
                && !has_lost(&all, release.id)
        });
        found.map(|release| Self::as_released(release.id))
    }

    /// Whether both have the same services with the same definitions.
    pub fn has_code_of(&self, other: &Self, view: &MapView, project: &Name) -> bool {
        let code = |ran: &Self| {
            let definitions = ran.definitions(view, project).ok()?;
            Some(Vec::from_iter(definitions.regular_specs().map(essence)))
        };
        code(self).is_some_and(|own| Some(own) == code(other))
    }

    /// The number of the release that has a service's definition.
    pub fn release_of(&self, service: &Name) -> u32 {
        self.services.get(service).copied().flatten().unwrap_or(self.release).number
    }

    /// Fails with the number of a release that is no longer kept.
    pub fn definitions(&self, view: &MapView, project: &Name) -> Result<Definitions, u32> {
        let read = |id: ReleaseId| {
            body(view, project, id).map(|it| it.definitions.clone()).ok_or(id.number)
        };
        let mut all = read(self.release)?;
        for (name, source) in &self.services {
            match source {
                Some(id) => take_service(&mut all, read(*id)?, name),
                None => drop(all.services.remove(name)),
            }
        }
        for (name, id) in &self.secrets {
            all.secrets.extend(read(*id)?.secrets.remove_entry(name));
        }
        all.routes.retain(|_, route| self.services.get(&route.service) != Some(&None));
        all.free_unused_names();
        if !self.services.is_empty() {
            drop_absent_dependencies(all.services.values_mut().map(|own| &mut own.spec).collect());
        }
        Ok(all)
    }
}

fn body(view: &MapView, project: &Name, id: ReleaseId) -> Option<Arc<Body>> {
    #[derive(PartialEq, Eq, Hash)]
    struct DecodedBody(Name, ReleaseId);

    view.memoized(DecodedBody(project.clone(), id), || {
        let release = whole(view, project).into_iter().find(|release| release.id == id)?;
        release.body(view, project).map(Arc::new)
    })
}

/// Gives a service its definition from another release. A failed update leaves its routes and ports as they are.
fn take_service(all: &mut Definitions, mut other: Definitions, name: &Name) {
    other.change_ids(|spec| all.services.get(&spec.name).map_or(spec.id, |own| own.spec.id));
    let Some(mut earlier) = other.services.remove(name) else { return };
    if let Some(released) = all.services.get(name) {
        inherit_route_rules(&mut earlier.spec, &released.spec);
        earlier.spec.instances = released.spec.instances;
        earlier = Service { spec: earlier.spec, ..released.clone() };
    }
    for (key, own) in other.project.services.iter().filter(|(_, own)| *own == unit(&earlier.spec)) {
        all.project.services.entry(key.clone()).or_insert_with(|| own.clone());
        if let Some(endpoints) = other.project.endpoints.get(key) {
            all.project.endpoints.entry(key.clone()).or_insert_with(|| endpoints.clone());
        }
    }
    all.services.insert(name.clone(), earlier);
}

/// An earlier definition may depend on a service that has been removed since. It would wait for ever.
pub fn drop_absent_dependencies(services: Vec<&mut ServiceSpec>) {
    let names = services.iter().flat_map(|spec| [spec.name.clone(), unit(spec).clone()]);
    let names = BTreeSet::from_iter(names);
    for options in services.into_iter().filter_map(|spec| spec.engine.options_mut()) {
        options.depends_on.retain(|dependency| names.contains(&dependency.service));
    }
}

fn is_same(view: &MapView, released: &ServiceSpec, actual: &ServiceSpec) -> bool {
    let released = ServiceSpec { id: actual.id, ..released.clone() };
    updates::is_same(&released, actual)
        || groups::restorable(view, &released, actual)
            .is_some_and(|it| updates::is_same(&it, actual))
}

/// The definition by which a project's service runs, or has last run. `None` for a new one that has not got
/// past a job.
pub fn definition(view: &MapView, project: &Name, service: &ServiceSpec) -> Option<ServiceSpec> {
    if awaits_only_start(view, project) {
        return Some(service.clone());
    }
    if let Some(previous) = lifecycle::fallback(view, service) {
        return Some(previous);
    }
    let is_behind = !has_taken_effect(view, service) || is_unproven_in_mix(view, project, service);
    let before = if is_behind { before(view, project) } else { None };
    let Some(mut before) = before else { return Some(service.clone()) };
    before.change_ids(|spec| view.service_named(&spec.name).map_or(spec.id, |own| own.id));
    if has_let_update_pass(view, &before, service) {
        return Some(service.clone());
    }
    let Some(earlier) = before.services.get(&service.name) else {
        return (!is_held_by_job(view, service, &mut BTreeSet::new())).then(|| service.clone());
    };
    let ServiceSpec { stopped, instances, restarts, .. } = *service;
    let earlier = groups::restorable(view, &earlier.spec, service);
    Some(
        earlier.map_or_else(
            || service.clone(),
            |it| ServiceSpec { stopped, instances, restarts, ..it },
        ),
    )
}

/// Whether a project lacks parts of its release only because they are stopped. It then counts as having the whole
/// release: their earlier definitions have never run together with the rest of it.
fn awaits_only_start(view: &MapView, project: &Name) -> bool {
    #[derive(PartialEq, Eq, Hash)]
    struct AwaitsOnlyStart(Name);

    view.memoized(AwaitsOnlyStart(project.clone()), || {
        let Some(record) = view.project(project) else { return false };
        let mut behind = Vec::from_iter(view.services().map(|listed| &listed.spec));
        behind.retain(|service| owns(&record.spec, service) && is_held_back(view, service));
        behind.iter().any(|service| service.stopped)
            && behind.iter().all(|service| is_untried(view, service))
    })
}

fn is_held_back(view: &MapView, service: &ServiceSpec) -> bool {
    lifecycle::fallback(view, service).is_some() || !has_taken_effect(view, service)
}

/// Whether the release's update of a stateless service has not been ready yet, while another service lacks that
/// release. A whole release needs no proof, but in a mix only the previous instances have served with the others.
fn is_unproven_in_mix(view: &MapView, project: &Name, service: &ServiceSpec) -> bool {
    let previous = updates::history(view, service.id).last();
    let healthy = lifecycle::progress(view, service.id).healthy;
    let is_unproven = service.volume.is_none()
        && updates::pending(view, service).is_some_and(|pending| pending.update.reversible)
        && previous.is_some_and(|previous| !is_same(view, &previous.spec, service))
        && healthy.is_none_or(|revision| !is_run_of(service, revision));
    if !is_unproven {
        return false;
    }
    let released = current(view, project).and_then(|release| body(view, project, release.id));
    let Some(released) = released else { return false };
    let is_followed = |wanted: &ServiceSpec| {
        let listed = view.service_named(&wanted.name);
        listed.is_some_and(|own| is_same(view, wanted, &own.spec) && !is_held_back(view, &own.spec))
    };
    let definitions = &released.definitions;
    definitions.services.get(&service.name).is_some_and(|own| is_followed(&own.spec))
        && !definitions.regular_specs().all(is_followed)
}

/// Whether nothing of a service runs, and its new definition has neither started nor failed.
fn is_untried(view: &MapView, service: &ServiceSpec) -> bool {
    let is_idle = service.stopped
        || (lifecycle::awaited(view, service).is_some()
            && lifecycle::fallback(view, service).is_none());
    is_idle
        && lifecycle::progress(view, service.id).started != Some(lifecycle::revision(service))
        && updates::pending(view, service).is_none_or(|update| update.failure.is_none())
}

/// What ran before the current release, unless that has replaced the data too.
fn before(view: &MapView, project: &Name) -> Option<Definitions> {
    let release = current(view, project)?;
    if body(view, project, release.id)?.has_new_data {
        return None;
    }
    let ran = release.before.or_else(|| Ran::of_number(view, project, release.undo.release?))?;
    ran.definitions(view, project).ok()
}

fn has_taken_effect(view: &MapView, service: &ServiceSpec) -> bool {
    // The previous instances of a service without a volume go on serving.
    let is_paused = service.volume.is_none()
        && updates::pending(view, service).is_some_and(|update| update.failure.is_some());
    let known = lifecycle::progress(view, service.id);
    if is_unfinished_job(view, service) {
        return known.exited.is_some_and(|(exited, code)| code == 0 && is_run_of(service, exited));
    }
    let waits = lifecycle::awaited(view, service).is_some();
    // Its volume gets that snapshot just before the new definition starts.
    let is_due = updates::is_snapshot_due(view, service);
    !is_paused
        && !is_due
        && (!waits || known.started.is_some_and(|started| is_run_of(service, started)))
}

/// Whether a revision is this definition's, now or before a restart.
fn is_run_of(service: &ServiceSpec, revision: u64) -> bool {
    let mut earlier = (0..=service.restarts).rev().take(MAX_RESTARTS);
    earlier.any(|restarts| {
        lifecycle::revision(&ServiceSpec { restarts, ..service.clone() }) == revision
    })
}

/// Whether a service that the release has changed runs behind this job. The job has then succeeded once.
fn has_let_update_pass(view: &MapView, before: &Definitions, job: &ServiceSpec) -> bool {
    view.services().map(|listed| &listed.spec).any(|other| {
        let awaits_it =
            |on: &Dependency| on.service == *unit(job) && on.condition == Condition::Completed;
        other.options().depends_on.iter().any(awaits_it)
            && before.services.get(&other.name).is_none_or(|old| !is_same(view, &old.spec, other))
            && lifecycle::progress(view, other.id).started.is_some_and(|it| is_run_of(other, it))
    })
}

/// Whether it is a job that has failed, or that others still wait for.
fn is_unfinished_job(view: &MapView, service: &ServiceSpec) -> bool {
    let is_awaited = || {
        let mut all = view.services().flat_map(|listed| &listed.spec.options().depends_on);
        all.any(|dependency| dependency.service == *unit(service))
    };
    service.options().job
        && match lifecycle::phase(view, service) {
            Phase::Exited(code) => code != 0,
            _ => is_awaited(),
        }
}

fn is_held_by_job(view: &MapView, service: &ServiceSpec, seen: &mut BTreeSet<Name>) -> bool {
    if is_unfinished_job(view, service) {
        return true;
    }
    let Some(dependency) = lifecycle::awaited(view, service) else { return false };
    let mut awaited = lifecycle::named(view, &dependency.service).into_iter();
    seen.insert(service.name.clone()) && awaited.any(|other| is_held_by_job(view, other, seen))
}

/// Whether a server has not been ready once since it was created.
pub fn was_never_ready(view: &MapView, project: &Name, service: &ServiceSpec) -> bool {
    (!service.stopped || held(view, project).contains(&service.name))
        && !service.options().job
        && lifecycle::phase(view, service) != Phase::Exited(0)
        && lifecycle::progress(view, service.id).healthy.is_none()
}
