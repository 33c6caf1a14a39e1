//! Deploys, lists and takes down Compose projects. [`project::resolve`] decides; this module reads the
//! map, inspects images and writes.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_base::Name;
use flocker_gossip::map::{Edit, MapView};
use flocker_gossip::model::{ProjectSpec, ServiceSpec};
use futures_util::{StreamExt as _, stream};
use tokio::time::{Instant, timeout_at};

use super::{AgentOperations, apply, existing, forget, services};
use crate::agent::context::Context;
use crate::agent::context::lookup::require_member;
use crate::agent::context::nodes::old_node;
use crate::agent::deploy::project::{self, ImageVolumes, Mesh, Resolved, endpoints, unit};
use crate::agent::node::image_store::is_name;
use crate::agent::routing::networks::Networks;
use crate::agent::service::images;
use crate::agent::snapshot::trash;
use crate::api::{
    ApiError, Change, ChangeKind, ChangedRecord, DeployReply, DownRequest, ErrorCode,
    PlannedChange, ProjectList, ProjectOutcome, ProjectReply, ProjectRequest, RouteStatus, Status,
};

/// Time to fetch and inspect all images of a deployment: half of what the API allows a request.
const FETCH_DEADLINE: Duration = Duration::from_secs(30);
/// Time to inspect the images that are here.
const INSPECT_DEADLINE: Duration = Duration::from_secs(3);
/// Images that are fetched at the same time.
const MAX_FETCHES: usize = 4;
/// How long `down --volumes` keeps volumes in the trash.
const TRASH_TIME: Duration = Duration::from_secs(7 * 86_400);

pub(super) fn list(cx: &Context) -> ProjectList {
    let mut projects: Vec<_> = cx.map_view().projects().map(|it| it.spec.clone()).collect();
    projects.sort_by(|a, b| a.name.cmp(&b.name));
    ProjectList { projects }
}

fn mesh(cx: &Context) -> Mesh {
    let secrets = cx.map_view().secrets().map(|it| it.spec.name.clone()).collect();
    Mesh { existing: existing(cx), secrets, projects: list(cx).projects, old_node: old_node(cx) }
}

pub(super) async fn deploy(
    ops: &AgentOperations,
    request: ProjectRequest,
) -> Result<ProjectReply, ApiError> {
    let cx = &ops.cx;
    require_member(cx)?;
    let mut images = inspect(cx, &request, false).await;
    if !request.plan {
        // A project that is refused fetches nothing.
        let trial = project::resolve(&request, &mesh(cx), &images)?;
        services::plan(cx, &trial.deployment)?;
        let fetched = inspect(cx, &request, true).await;
        images = fetched.into_iter().chain(images).collect();
    }
    let _turn = if request.plan { None } else { Some(ops.project_edits.lock().await) };
    let mesh = mesh(cx);
    let Resolved { record, deployment, orphans, warnings } =
        project::resolve(&request, &mesh, &images)?;
    let removed: Vec<&Name> = orphans.iter().map(unit).collect();
    let ports = endpoints::port_changes(&mesh, &record, &removed);
    let mut networks = endpoints::network_changes(&mesh, &record);
    let mut services = record.services.clone();
    services.retain(|_, name| deployment.services.iter().any(|it| it.name == *name));
    if request.plan {
        let mut reply = services::plan(cx, &deployment)?;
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
        return Ok(ProjectReply { services, outcome: ProjectOutcome::Planned(reply) });
    }
    let mut reply = apply(cx, &deployment, Some(&record)).await?;
    for change in reply.changes.iter_mut().filter(|it| it.record == ChangedRecord::Service) {
        if networks.contains_key(&change.name) {
            change.change = ChangeKind::Changed;
        }
    }
    reply.changes.extend(ports.into_iter().map(made));
    reply.warnings.extend(warnings);
    if !orphans.is_empty() {
        remove_services(cx, record, &orphans, &mut reply).await?;
    }
    Ok(ProjectReply { services, outcome: ProjectOutcome::Deployed(reply) })
}

/// The `VOLUME` paths of the project's images. Without `fetch`, only of those that are here.
async fn inspect(cx: &Context, request: &ProjectRequest, fetch: bool) -> ImageVolumes {
    let containers = request.project.deployment.services.iter();
    let wanted: BTreeSet<String> =
        containers.filter_map(|it| Some(it.engine.container()?.image.clone())).collect();
    let until = Instant::now() + if fetch { FETCH_DEADLINE } else { INSPECT_DEADLINE };
    let mut looks = Vec::new();
    for image in wanted {
        looks.push(Box::pin(async move {
            let found = timeout_at(until, volumes_of(cx, &image, fetch)).await;
            (image, found.unwrap_or_else(|_late| Err("it is not on this node yet".to_owned())))
        }));
    }
    let mut all: ImageVolumes = stream::iter(looks).buffer_unordered(MAX_FETCHES).collect().await;
    all.retain(|_, found| fetch || found.is_ok());
    all
}

async fn volumes_of(cx: &Context, image: &str, fetch: bool) -> Result<Vec<String>, String> {
    if !is_name(image) {
        return Err("that is not an image name".to_owned());
    }
    if fetch {
        Box::pin(images::have(cx, None, image)).await?;
    }
    cx.images.local.volumes_of(image).await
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
            .hint("deploy it first, or name another with -p")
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
    let volumes: Vec<Name> = record.volumes.values().cloned().collect();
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
            record.volumes.retain(|key, name| key != name || Some(key) != volume);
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
