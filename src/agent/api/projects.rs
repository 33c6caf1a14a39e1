//! Deploys, lists and takes down Compose projects. [`project::resolve`] decides; this module reads the
//! map, inspects images and writes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker_base::Name;
use flocker_gossip::map::{Edit, MapView};
use flocker_gossip::model::{ProjectSpec, PullPolicy, ServiceSpec};

use super::placement;
use super::project_images::inspect;
use super::{
    AgentOperations, apply, bundles, existing, forget, image_pins, lifecycle, project_clones,
    registry_logins, services,
};
use crate::agent::context::Context;
use crate::agent::context::lookup::{remote_master, require_member};
use crate::agent::context::nodes::old_node;
use crate::agent::deploy::project::rules::{prefer_one_region, rules};
use crate::agent::deploy::project::{self, ImageVolumes, Mesh, Resolved, cloning, endpoints, unit};
use crate::agent::routing::networks::Networks;
use crate::agent::snapshot::trash;
use crate::api::{
    ApiError, Change, ChangeKind, ChangedRecord, DeployReply, DownRequest, ErrorCode,
    PlannedChange, ProjectList, ProjectOutcome, ProjectReply, ProjectRequest, RouteStatus, Status,
};
use crate::manifest::Deployment;

/// How long `down --volumes` keeps volumes in the trash.
const TRASH_TIME: Duration = Duration::from_secs(7 * 86_400);

pub(super) fn list(cx: &Context) -> ProjectList {
    let mut projects: Vec<_> = cx.map_view().projects().map(|it| it.spec.clone()).collect();
    projects.sort_by(|a, b| a.name.cmp(&b.name));
    ProjectList { projects }
}

pub(super) fn mesh(cx: &Context) -> Mesh {
    let secrets = cx.map_view().secrets().map(|it| it.spec.name.clone()).collect();
    Mesh { existing: existing(cx), secrets, projects: list(cx).projects, old_node: old_node(cx) }
}

pub(super) async fn deploy(
    ops: &AgentOperations,
    mut request: ProjectRequest,
) -> Result<ProjectReply, ApiError> {
    let cx = &ops.cx;
    require_member(cx)?;
    let mut failed = BTreeMap::new();
    if !request.plan {
        // A project that is refused fetches nothing.
        let (mut trial, mut mesh) = (request.clone(), mesh(cx));
        let cloning = cloning::prepare(&mut trial, &mut mesh)?;
        project_clones::snapshots(cx, &request, &cloning).await?;
        registry_logins::check(&request.logins)?;
        let trial =
            project::resolve(&trial, &mesh, &inspect(cx, &request.project.deployment).await)?;
        services::plan(
            cx,
            &trial.deployment,
            &rules(&request.project, &trial.record, &trial.deployment)?,
        )?;
        bundles::check(cx, &mut request.project.storage)?;
        failed = match ops.fetches.fetch(cx, &request).await {
            Ok(failed) => failed,
            Err(late) => {
                let outcome = ProjectOutcome::Fetching(late);
                return Ok(ProjectReply { services: BTreeMap::new(), notes: Vec::new(), outcome });
            }
        };
    }
    let mut images = inspect(cx, &request.project.deployment).await;
    let mut stale = Vec::new();
    for (image, why) in failed {
        if request.project.deployment.services.iter().any(|it| {
            it.engine.options().pull_policy == PullPolicy::Always
                && it.engine.container().is_some_and(|it| it.image == image)
        }) {
            stale.push(format!(
                "image {image} could not be pulled, so an older one may be used: {why}"
            ));
        }
        images.entry(image).or_insert(Err(why));
    }
    let mut reply = Box::pin(deploy_with(ops, &mut request, &images)).await?;
    if let ProjectOutcome::Deployed(reply) = &mut reply.outcome {
        if request.keep_logins {
            reply.changes.extend(registry_logins::keep(cx, &request.logins)?);
        }
        reply.warnings.extend(stale);
    }
    Ok(reply)
}

async fn deploy_with(
    ops: &AgentOperations,
    request: &mut ProjectRequest,
    images: &ImageVolumes,
) -> Result<ProjectReply, ApiError> {
    let cx = &ops.cx;
    let _turn = if request.plan { None } else { Some(ops.project_edits.lock().await) };
    let mut mesh = mesh(cx);
    let cloning = cloning::prepare(request, &mut mesh)?;
    let Resolved { record, mut deployment, orphans, mut warnings, mut notes } =
        project::resolve(request, &mesh, images)?;
    warnings.extend(cloning.warnings.iter().cloned());
    let clones = project_clones::snapshots(cx, request, &cloning).await?;
    notes.extend(clones.iter().map(ToString::to_string));
    check_pins(cx, &deployment)?;
    warnings.extend(image_pins::pin(cx, &mut deployment, request.plan).await);
    let removed: Vec<&Name> = orphans.iter().map(unit).collect();
    let ports = endpoints::port_changes(&mesh, &record, &removed);
    let mut networks = endpoints::network_changes(&mesh, &record);
    let mut services = record.services.clone();
    services.retain(|_, name| deployment.services.iter().any(|it| it.name == *name));
    let mut rules = rules(&request.project, &record, &deployment)?;
    if placement::has_regions(cx) {
        prefer_one_region(&mut rules, &deployment);
    }
    if request.plan {
        let mut reply = services::plan(cx, &deployment, &rules)?;
        for change in reply.changes.iter_mut().filter(|it| it.record == ChangedRecord::Service) {
            if let Some(field) = networks.remove(&change.name) {
                change.change = ChangeKind::Changed;
                change.fields.push(field);
            }
        }
        reply.changes.extend(ports);
        reply.warnings.extend(warnings);
        reply.changes.extend(orphans.iter().map(|it| PlannedChange {
            record: ChangedRecord::Service,
            name: it.name.to_string(),
            change: ChangeKind::Removed,
            fields: Vec::new(),
        }));
        return Ok(ProjectReply { services, notes, outcome: ProjectOutcome::Planned(reply) });
    }
    let cloned: Vec<String> = clones.iter().map(|it| it.name.to_string()).collect();
    if !clones.is_empty() {
        // The record comes first, so that an interrupted deployment can be repeated.
        write(cx, &record).await?;
        project_clones::create(cx, clones).await?;
    }
    let policies = request.project.updates.iter();
    let policies =
        policies.filter_map(|(key, it)| Some((services.get(key)?.clone(), *it))).collect();
    let (mut reply, ruled) = apply(cx, &deployment, Some(&record), &policies, &rules).await?;
    lifecycle::rerun_exited(cx, &mut reply).await?;
    placement::report(&ruled, &mut reply);
    for change in reply.changes.iter_mut().filter(|it| it.record == ChangedRecord::Service) {
        if networks.contains_key(&change.name) {
            change.change = ChangeKind::Changed;
        }
    }
    for change in reply.changes.iter_mut().filter(|it| it.record == ChangedRecord::Volume) {
        if cloned.contains(&change.name) {
            change.change = ChangeKind::Created;
        }
    }
    reply.changes.extend(ports.into_iter().map(made));
    reply.warnings.extend(warnings);
    if !orphans.is_empty() {
        remove_services(cx, record, &orphans, &mut reply).await?;
    }
    Ok(ProjectReply { services, notes, outcome: ProjectOutcome::Deployed(reply) })
}

/// A service is pinned to the node that deploys it, where its path is. Its volume must be there first.
fn check_pins(cx: &Context, deployment: &Deployment) -> Result<(), ApiError> {
    let view = cx.map_view();
    for service in deployment.services.iter().filter(|it| it.engine.options().pinned) {
        let volume =
            service.volume.as_ref().and_then(|it| view.volume_named(it)).map(|it| it.spec.id);
        if let Some(master) =
            volume.filter(|it| cx.pinned_by(*it).is_none()).and_then(|it| remote_master(cx, it))
        {
            let (name, there) = (&service.name, cx.name_of(master));
            let text = format!(
                "service {name} would write to a host path on {}, but its volume is on {there}",
                cx.name
            );
            return Err(ApiError::new(ErrorCode::CannotPlace, text)
                .hint(format!("move it to {} first, or deploy on {there}", cx.name)));
        }
    }
    Ok(())
}

pub(super) async fn down(
    ops: &AgentOperations,
    request: DownRequest,
) -> Result<DeployReply, ApiError> {
    let cx = &ops.cx;
    require_member(cx)?;
    let _turn = ops.project_edits.lock().await;
    let mesh = mesh(cx);
    let Mesh { existing, projects, .. } = mesh.clone();
    let (own, others): (Vec<_>, Vec<_>) =
        projects.into_iter().partition(|it| it.name == request.project);
    let mut record = own.into_iter().next().ok_or_else(|| {
        ApiError::not_found(format!("there is no project {}", request.project))
            .hint("deploy it first, or specify another project with -p")
    })?;
    // What another project claims too is left to that one.
    for other in &others {
        record.services.retain(|_, name| other.services.values().all(|it| it != name));
        record.volumes.retain(|_, name| other.volumes.values().all(|it| it != name));
        record.secrets.retain(|_, name| other.secrets.values().all(|it| it != name));
    }
    let is_own = |service: &&ServiceSpec| record.services.values().any(|it| it == unit(service));
    let services: Vec<ServiceSpec> = existing.services.values().filter(is_own).cloned().collect();
    project::check_unlinked(&services, existing.services.values())?;
    let is_external = |key: &Name| record.volume_details.get(key).is_some_and(|it| it.external);
    let mut volumes: BTreeSet<Name> = record.volumes.values().cloned().collect();
    volumes.retain(|name| !record.volumes.iter().any(|(key, it)| it == name && is_external(key)));
    let mut reply = DeployReply { changes: Vec::new(), warnings: Vec::new() };
    let ports = endpoints::port_changes(&mesh, &record, &Vec::from_iter(record.services.values()));
    remove_services(cx, record, &services, &mut reply).await?;
    reply.changes.extend(ports.into_iter().filter(|it| it.change == ChangeKind::Removed).map(made));
    for name in volumes.iter().filter(|it| request.volumes && existing.volumes.contains_key(*it)) {
        match trash::remove(cx, name, TRASH_TIME, false).await {
            Ok(done) if done.warnings.is_empty() => {
                reply.changes.push(removal(ChangedRecord::Volume, name.to_string()));
            }
            Ok(done) => reply.warnings.extend(done.warnings),
            Err(error) if error.code == ErrorCode::Busy => {
                reply.warnings.push(format!("{error}, so it is kept"));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(reply)
}

/// Removes services of a project and frees their names. If one cannot be removed now, the others still
/// are, and its error is returned.
async fn remove_services(
    cx: &Context,
    mut record: ProjectSpec,
    services: &[ServiceSpec],
    reply: &mut DeployReply,
) -> Result<(), ApiError> {
    let mut failure = None;
    for service in services {
        match forget(cx, service).await {
            Ok(removed) => {
                reply.changes.push(removal(ChangedRecord::Service, removed.service.to_string()));
                let routes = removed.routes.into_iter();
                reply.changes.extend(routes.map(|route| removal(ChangedRecord::Route, route)));
            }
            Err(error) => failure = failure.or(Some(error)),
        }
    }
    let left: BTreeSet<Name> = cx.map_view().services().map(|it| unit(&it.spec).clone()).collect();
    record.services.retain(|_, name| left.contains(name));
    record.endpoints.retain(|key, _| record.services.contains_key(key));
    write(cx, &record).await?;
    failure.map_or(Ok(()), Err)
}

fn made(PlannedChange { record, name, change, .. }: PlannedChange) -> Change {
    Change { record, name, change }
}

/// Lists the published ports among the routes.
pub(super) fn add_published_ports(cx: &Context, status: &mut Status) {
    let view = cx.map_view();
    for (_, service, port) in Networks::of(&view).published() {
        let node =
            status.services.iter().find(|it| it.id == service.id).and_then(|it| it.node.clone());
        let route = RouteStatus { route: port.to_string(), service: service.name.clone(), node };
        if !status.routes.contains(&route) {
            status.routes.push(route);
        }
    }
}

const fn removal(record: ChangedRecord, name: String) -> Change {
    Change { record, name, change: ChangeKind::Removed }
}

/// After `service rm`, the plain names of the service and its volume belong to no project, so any file
/// can use the volume again. Qualified names stay reserved: only the record leads to them.
pub(super) async fn release(
    cx: &Context,
    service: &Name,
    volume: Option<&Name>,
) -> Result<(), ApiError> {
    for mut record in list(cx).projects {
        if record.services.get(service) == Some(service) {
            record.services.remove(service);
            record.endpoints.remove(service);
            let is_used = volume
                .and_then(|it| {
                    cx.map_view().volume_named(it).and_then(|it| cx.service_of(it.spec.id))
                })
                .is_some();
            // Only the record knows where the members of a group are.
            let details = &record.volume_details;
            record.volumes.retain(|key, name| {
                key != name || Some(key) != volume || is_used || details.contains_key(key)
            });
            write(cx, &record).await?;
        }
    }
    Ok(())
}

/// Writes a project's record if it differs.
pub(super) async fn write(cx: &Context, record: &ProjectSpec) -> Result<(), ApiError> {
    let is_written = |map: &MapView| map.project(&record.name).is_some_and(|it| it.spec == *record);
    if !is_written(&cx.map_view()) {
        let edits = vec![Edit::PutProject(record.clone())];
        cx.map.edit(edits).map_err(|error| ApiError::internal(error.to_string()))?;
        cx.until_map(is_written).await;
    }
    Ok(())
}
