//! Chooses the target of a project's rollback, and fits its definitions to the cluster as it is now. Pure.

use flocker_api::{ApiError, ErrorCode};
use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_plan::deploy::project::check_unlinked;
use flocker_plan::model::Decode as _;
use flocker_protocol::releases::{Rollback, RolledBack};
use flocker_records::{groups, isolation};
use flocker_releases_core::Cause;
use flocker_releases_core::definitions::{Definitions, Service, owns};
use flocker_releases_core::restore_points::{self, RestorePoint};
use flocker_releases_core::summary::summary;
use flocker_releases_core::target::{Target, living_id};

use super::super::release::Draft;
use super::super::replacement::was_running;

pub(super) struct Plan {
    number: u32,
    /// The data to return to.
    pub(super) point: Option<RestorePoint>,
    pub(super) draft: Box<Draft>,
    warnings: Vec<String>,
}

impl Plan {
    pub(super) fn new(view: &MapView, request: &Rollback) -> Result<Self, ApiError> {
        let project = &request.project;
        let (number, point) = choose(view, request)?;
        let all = flocker_releases_core::whole(view, project);
        let found: Vec<_> = all.iter().filter(|release| release.id.number == number).collect();
        let release =
            found.iter().min_by_key(|release| flocker_releases_core::has_lost(&all, release.id));
        let body = release.and_then(|release| release.body(view, project));
        let body = body.ok_or_else(|| missing(project, &format!("release {number}")))?;
        let mut warnings = Vec::from_iter((found.len() > 1).then(|| {
            format!("both sides of a partition made a release {number}; this is the one that won")
        }));
        let mut draft = Box::new(Draft::new(view, project, Cause::Rollback));
        draft.wanted = body.definitions;
        draft.redefined = draft.wanted.services.keys().cloned().collect();
        let Draft { wanted, present, .. } = &mut *draft;
        warnings.extend(keep_settings(view, wanted, present));
        fit_services(view, wanted, present, request.data).map_err(|problem| {
            ApiError::new(ErrorCode::Usage, format!("cannot return to release {number}: {problem}"))
                .hint("nothing was changed")
        })?;
        let removed: Vec<_> = present.specs().filter(|old| !wanted.has(old.id)).cloned().collect();
        let others = view.services().map(|listed| &listed.spec);
        check_unlinked(&removed, others.filter(|other| !present.has(other.id)))?;
        draft.body(view).encode()?;
        Ok(Self { number, point: point.filter(|_| request.data), draft, warnings })
    }

    pub(super) fn report(&self) -> RolledBack {
        RolledBack {
            project: self.draft.wanted.project.name.clone(),
            release: self.number,
            point: self.point.as_ref().map(|point| point.name.clone()),
            taken: self.point.as_ref().map(|point| point.taken),
            kept: None,
            changes: summary(&self.draft.present, &self.draft.wanted),
            warnings: self.warnings.clone(),
        }
    }
}

fn missing(project: &Name, what: &str) -> ApiError {
    ApiError::not_found(format!("project {project} has no {what}"))
        .hint(format!("choose a target for --to or --point: flocker history -p {project}"))
}

fn choose(view: &MapView, request: &Rollback) -> Result<(u32, Option<RestorePoint>), ApiError> {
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
        (None, None, true) => {
            default.ok_or_else(|| missing(project, "restore point from before its last release"))?
        }
        (None, Some(number), false) => return Ok((number, None)),
        (None, None, false) => {
            let is_modified =
                flocker_releases_core::is_applied(view, project) && current.is_modified(view);
            if is_modified || current.release.cause == Cause::Found {
                return Err(missing(
                    project,
                    "default target, as it was changed without a release",
                ));
            }
            return Ok((undo.release.ok_or_else(|| missing(project, "earlier release"))?, None));
        }
    };
    // A point without a release is older than the first, which records what ran until then.
    Ok((point.release.unwrap_or(1), Some(point)))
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
    // The routes of a service that was removed return with it.
    wanted.routes.retain(|_, own| {
        own.is_from_file
            || !present.services.contains_key(&own.service)
            || present.routes.contains_key(&own.spec.key.to_string())
    });
    wanted.routes.extend(present.routes.clone().into_iter().filter(|(_, own)| !own.is_from_file));
    warnings.extend(wanted.keep_access_rules(present));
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
            .ok_or_else(|| format!("service {name} mounts a volume that was removed"))?;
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
            spec.restarts =
                spec.restarts.wrapping_add(u32::from(!spec.options().is_one_off_only()));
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

fn has_members(view: &MapView, service: &ServiceSpec) -> bool {
    let members = service.volume_id().map(|id| groups::members(view, id)).unwrap_or_default();
    members.is_empty()
        || groups::mounted_by(service).all(|(member, _)| members.contains_key(member))
}
