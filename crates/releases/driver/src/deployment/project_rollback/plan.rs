//! Chooses the target of a project's rollback, and fits its definitions to the cluster as it is now. Pure.

use std::collections::BTreeSet;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Name, WallTime};
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_plan::deploy::project::{check_unlinked, unit};
use flocker_plan::model::Decode as _;
use flocker_protocol::releases::{Rollback, RolledBack};
use flocker_records::lifecycle::{Phase, phase, tasks};
use flocker_records::{groups, isolation};
use flocker_releases_core::definitions::{Definitions, Service, owns};
use flocker_releases_core::ran::Ran;
use flocker_releases_core::restore_points::{self, RestorePoint};
use flocker_releases_core::summary::summary;
use flocker_releases_core::target::{Target, living_id};
use flocker_releases_core::{Cause, Release};

use super::super::release::{Draft, RETRY_WINDOW};
use super::super::replacement::was_running;

mod storage;

pub(super) struct Plan {
    ran: Ran,
    /// The data to return to.
    pub(super) point: Option<RestorePoint>,
    pub(super) draft: Box<Draft>,
    warnings: Vec<String>,
}

/// What a request returns to.
struct Choice {
    number: u32,
    /// `None` stands for the release as it was recorded.
    ran: Option<Ran>,
    point: Option<RestorePoint>,
}

impl Plan {
    pub(super) fn new(view: &MapView, request: &Rollback, now: WallTime) -> Result<Self, ApiError> {
        let project = &request.project;
        let Choice { mut number, ran, point } = choose(view, request, now)?;
        let mut warnings = Vec::new();
        if ran.is_none() {
            let all = flocker_releases_core::whole(view, project);
            if all.iter().filter(|release| release.id.number == number).count() > 1 {
                warnings.push(format!(
                    "both sides of a partition made a release {number}; this is the one that won"
                ));
            }
            warnings.extend(point.as_ref().map(|RestorePoint { name, .. }| {
                format!(
                    "restore point {name} does not say what ran, so this assumes release {number}"
                )
            }));
        }
        let expired = |number: u32| missing(project, &format!("release {number}"));
        let mut ran =
            ran.or_else(|| Ran::of_number(view, project, number)).ok_or_else(|| expired(number))?;
        if let Some(lost) = ran.lost_release(view, project) {
            match instead_of_lost(view, request, (&ran, point.as_ref()), lost)? {
                Some(survivor) => {
                    number = survivor.release.number;
                    ran = survivor;
                }
                None => warnings.push(format!("this has code of release {lost}, which has lost")),
            }
        }
        let mut draft = Box::new(Draft::new(view, project, Cause::Rollback));
        draft.wanted = ran.definitions(view, project).map_err(expired)?;
        if request.data {
            warnings.extend(leave_out_services_without_data(view, &mut draft));
        }
        warnings.extend(ran.unknown.iter().map(|name| {
            format!("no release has what service {name} ran then, so this assumes release {number}")
        }));
        warnings.extend(ran.never_ready.iter().map(|name| {
            format!("service {name} had not yet been ready then, and is not waited for")
        }));
        draft.returns_to = Some(number);
        draft.redefined = draft.wanted.services.keys().cloned().collect();
        let Draft { wanted, present, .. } = &mut *draft;
        warnings.extend(wanted.leave_to_source(view, present));
        warnings.extend(keep_settings(view, wanted, present));
        fit_services(view, wanted, present, request.data).map_err(|problem| {
            ApiError::new(ErrorCode::Usage, format!("cannot return to release {number}: {problem}"))
                .hint("nothing was changed")
        })?;
        storage::keep(view, wanted);
        let removed: Vec<_> = present.specs().filter(|old| !wanted.has(old.id)).cloned().collect();
        let others = view.services().map(|listed| &listed.spec);
        check_unlinked(&removed, others.filter(|other| !present.has(other.id)))?;
        draft.body(view).encode()?;
        warnings.extend(draft.review_routes(view).warnings);
        Ok(Self { ran, point: point.filter(|_| request.data), draft, warnings })
    }

    pub(super) fn services(&self) -> Vec<ServiceSpec> {
        self.draft.wanted.specs().cloned().collect()
    }

    /// The services whose readiness says nothing about the rollback.
    pub(super) fn unawaited(&self, view: &MapView) -> BTreeSet<Name> {
        let stays_failed = |spec: &&ServiceSpec| {
            self.point.is_some() && matches!(phase(view, spec), Phase::Exited(code) if code != 0)
        };
        let failed = self.draft.wanted.specs().filter(stays_failed).map(|spec| &spec.name);
        failed.chain(&self.ran.never_ready).cloned().collect()
    }

    pub(super) fn report(&self) -> RolledBack {
        let names = self.draft.wanted.services.keys();
        RolledBack {
            project: self.draft.wanted.project.name.clone(),
            release: self.ran.release.number,
            point: self.point.as_ref().map(|point| point.name.clone()),
            taken: self.point.as_ref().map(|point| point.taken),
            kept: None,
            changes: summary(&self.draft.present, &self.draft.wanted),
            warnings: self.warnings.clone(),
            services: names.map(|name| (name.clone(), self.ran.release_of(name))).collect(),
            volumes: Vec::new(),
            containers: Vec::new(),
        }
    }
}

fn missing(project: &Name, what: &str) -> ApiError {
    ApiError::not_found(format!("project {project} has no {what}"))
        .hint(format!("choose a target for --to or --point: flocker history -p {project}"))
}

fn choose(view: &MapView, request: &Rollback, now: WallTime) -> Result<Choice, ApiError> {
    let project = &request.project;
    let current = Target::read(view, project).ok_or_else(|| missing(project, "earlier release"))?;
    let undo = &current.release.undo;
    let default = undo.point.as_ref().and_then(|name| restore_points::find(view, project, name));
    let point = match (&request.point, request.to, request.data) {
        (Some(name), ..) => restore_points::find(view, project, name).ok_or_else(|| {
            missing(project, &format!("restore point {:.80}", name.escape_debug().to_string()))
        })?,
        (None, Some(number), true) => {
            let mut points = default.into_iter().chain(restore_points::all(view, project));
            let found = points.find(|point| point.release == Some(number));
            found.ok_or_else(|| missing(project, &format!("restore point of release {number}")))?
        }
        (None, None, true) if is_ambiguous(&current.release, now) => {
            return Err(ambiguous(view, project, &current.release));
        }
        (None, None, true) => {
            default.ok_or_else(|| missing(project, "restore point from before its last release"))?
        }
        (None, Some(number), false) => return Ok(Choice { number, ran: None, point: None }),
        (None, None, false) => {
            let is_modified =
                flocker_releases_core::is_applied(view, project) && current.is_modified(view);
            if is_modified || current.release.cause == Cause::Found {
                return Err(missing(
                    project,
                    "default target, as it was changed without a release",
                ));
            }
            let number = undo.release.ok_or_else(|| missing(project, "earlier release"))?;
            return Ok(Choice { number, ran: undo.ran.clone(), point: None });
        }
    };
    // A point without a release is older than the first, which records what ran until then.
    Ok(Choice { number: point.release.unwrap_or(1), ran: point.ran.clone(), point: Some(point) })
}

/// What takes the place of a target that has a part of a lost release. `None` if the request has named that target.
fn instead_of_lost(
    view: &MapView,
    request: &Rollback,
    (ran, point): (&Ran, Option<&RestorePoint>),
    lost: u32,
) -> Result<Option<Ran>, ApiError> {
    let project = &request.project;
    let is_named = request.to.is_some() || request.point.is_some();
    let survivor = ran.survivor(view, project);
    let Some(point) = point else {
        if is_named {
            return Ok(None);
        }
        return survivor.map(Some).ok_or_else(|| missing(project, "earlier release"));
    };
    // If the lost release has run, it may have converted the point's data.
    let survivor = survivor.filter(|survivor| ran.has_code_of(survivor, view, project));
    if survivor.is_none() && !is_named {
        let what = format!(
            "default restore point, as {} is of release {lost}, which has lost",
            point.name
        );
        return Err(missing(project, &what));
    }
    Ok(survivor)
}

/// After a rollback or restore, a rollback with data may be meant to repeat it or to undo it. But soon after a
/// rollback of the code alone, it lets the data follow.
fn is_ambiguous(release: &Release, now: WallTime) -> bool {
    let data_may_follow = release.undo.point.is_some()
        && release.undo.point != release.point
        && now.saturating_since(release.created) < RETRY_WINDOW;
    matches!(release.cause, Cause::Rollback | Cause::Restore) && !data_may_follow
}

fn ambiguous(view: &MapView, project: &Name, release: &Release) -> ApiError {
    let all = flocker_releases_core::whole(view, project);
    let parent = all.iter().find(|other| Some(other.id) == release.parent);
    let earlier = parent.and_then(|parent| Some((parent.id.number, parent.undo.point.as_ref()?)));
    let last = release.point.as_ref().map(|name| (release.id.number, name));
    let points = last.into_iter().chain(earlier);
    let points = points.map(|(number, name)| format!("{name} is from before release {number}; "));
    ApiError::not_found(format!(
        "project {project} has no default restore point, as its last release went back itself"
    ))
    .hint(format!(
        "{}choose one for --point: flocker history -p {project}",
        String::from_iter(points)
    ))
}

/// A removed service whose volume is gone for good does not keep the others from returning, unless one of them
/// depends on it. Returns warnings.
fn leave_out_services_without_data(view: &MapView, draft: &mut Draft) -> Vec<String> {
    let Draft { wanted, present, .. } = draft;
    let is_purged =
        |spec: &ServiceSpec| spec.volume_id().is_some_and(|id| view.volume(&id).is_none());
    let (lost, others): (Vec<_>, Vec<_>) = wanted
        .specs()
        .cloned()
        .partition(|spec| is_purged(spec) && !present.services.contains_key(&spec.name));
    let mut dependencies = others.iter().flat_map(|other| &other.options().depends_on);
    let is_needed = dependencies.any(|on| lost.iter().any(|spec| on.service == *unit(spec)));
    if is_needed || others.iter().all(|other| other.volume.is_none()) {
        return Vec::new();
    }
    let mut warnings = Vec::new();
    for ServiceSpec { name, .. } in lost {
        wanted.services.remove(&name);
        wanted.routes.retain(|_, route| route.service != name);
        warnings.push(format!("service {name} does not return, because its volume was removed"));
    }
    warnings
}

/// Keeps the volumes with their settings, and the routes and secrets that an operator has set. Returns warnings.
fn keep_settings(view: &MapView, wanted: &mut Definitions, present: &Definitions) -> Vec<String> {
    wanted.keep_volumes(&present.project);
    wanted.volumes.clone_from(&present.volumes);
    if let Some((earlier, now)) = wanted.history.as_mut().zip(present.history.as_ref()) {
        earlier.directory.clone_from(&now.directory);
    }
    let mut warnings = Vec::new();
    for (name, secret) in &wanted.secrets {
        if secret.is_revoked(view, name) {
            warnings.push(format!("secret {name} was set since, and keeps its value"));
        }
    }
    wanted.secrets.retain(|name, secret| !secret.is_revoked(view, name));
    wanted.project.secrets.extend(present.project.secrets.clone());
    // The routes of a service that was removed return with it. But `down` has kept those that were added and
    // not removed since.
    let is_down = present.services.is_empty();
    wanted.routes.retain(|_, own| {
        own.is_from_file
            || (!is_down && !present.services.contains_key(&own.service))
            || present.routes.contains_key(&own.spec.key.to_string())
    });
    // A route that a file has taken over since stays the file's.
    for (address, own) in &mut wanted.routes {
        own.is_from_file |= present.routes.get(address).is_some_and(|now| now.is_from_file);
    }
    wanted.routes.extend(present.routes.clone().into_iter().filter(|(_, own)| !own.is_from_file));
    warnings.extend(wanted.keep_access_rules(view, present));
    warnings.extend(wanted.drop_blocked_routes(view, present, |_| false));
    warnings
}

fn fit_services(
    view: &MapView,
    wanted: &mut Definitions,
    present: &Definitions,
    has_new_data: bool,
) -> Result<(), String> {
    let project = &present.project.name;
    let known = Definitions::read(view, project);
    let old_of = |name: &Name| known.services.get(name).map(|service| &service.spec);
    wanted.change_ids(|spec| {
        old_of(&spec.name).map_or_else(|| living_id(view, spec.id), |old| old.id)
    });
    for Service { spec, .. } in wanted.services.values_mut() {
        let name = spec.name.clone();
        let old = old_of(&name);
        let is_taken = old.is_none() && view.service_named(&name).is_some();
        if is_taken || view.projects().any(|other| other.name != *project && owns(other, spec)) {
            return Err(format!("another application has a service {name}"));
        }
        let released = spec.clone();
        *spec = groups::restorable(view, spec, old.unwrap_or(spec))
            .filter(|spec| has_new_data || has_members(view, spec))
            .ok_or_else(|| match released.volume_id().and_then(|id| view.volume(&id)) {
                Some(volume) if volume.policy.trash.is_some() => format!(
                    "service {name} mounts a volume that was removed, and is in the trash \
                     (flocker volume undelete {})",
                    volume.name
                ),
                _ => format!("service {name} mounts a volume that was removed"),
            })?;
        flocker_plan::model::inherit_route_rules(spec, &released);
        if let Some(used) = spec.secrets.iter().find(|used| view.secret(&used.secret).is_none()) {
            return Err(format!(
                "service {name} reads the secret {}, which was removed",
                used.secret
            ));
        }
        spec.stopped = old.is_some_and(|old| old.stopped);
        spec.restarts = old.map_or(0, |old| old.restarts);
        if has_new_data {
            spec.stopped &= !was_running(view, project, &name);
            // As in a deployment, jobs run again and services wait for their dependencies.
            let is_renewed = !spec.options().is_one_off_only() && !is_ended_task(view, &name);
            spec.restarts = spec.restarts.wrapping_add(u32::from(is_renewed));
        }
    }
    let others = view.projects().filter(|other| other.name != *project);
    let taken: Vec<_> =
        others.flat_map(|own| own.endpoints.values()).flat_map(|own| &own.ports).collect();
    let held: Vec<_> = present.project.endpoints.values().flat_map(|own| &own.ports).collect();
    for port in wanted.project.endpoints.values().flat_map(|own| &own.ports) {
        if !held.contains(&port) && taken.iter().any(|other| other.overlaps(port)) {
            return Err(format!("another project publishes {port}"));
        }
    }
    let specs = wanted.services.values_mut().map(|service| &mut service.spec);
    isolation::carry_over(view, project, specs, wanted.history.as_mut());
    wanted.complete(view);
    Ok(())
}

/// Whether it has ended, and is no job. It runs again only if its definition changes.
fn is_ended_task(view: &MapView, name: &Name) -> bool {
    let task = view.service_named(name).filter(|listed| !listed.spec.options().job);
    task.is_some_and(|listed| tasks::outcome(view, &listed.spec).is_some())
}

fn has_members(view: &MapView, service: &ServiceSpec) -> bool {
    let members = service.volume_id().map(|id| groups::members(view, id)).unwrap_or_default();
    members.is_empty()
        || groups::mounted_by(service).all(|(member, _)| members.contains_key(member))
}
