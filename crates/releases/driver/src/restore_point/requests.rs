//! Creates, lists and removes a project's restore points.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flocker_agent::catalog::inventory;
use flocker_agent::context::Context;
use flocker_agent::context::operation::{self, Operation};
use flocker_agent::state::operation_records::{Kind, Subject};
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Name, ServiceId, VolumeId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_protocol::restore_points::{PointEntry, PointRequest};
use flocker_records::ensembles;
use flocker_releases_core::restore_points::{self, Cause, RestorePoint};
use flocker_replicate::Guid;
use flocker_snapshots::naming;
use futures_util::future::join_all;

use super::set_back::present;
use crate::context::ReleaseContext;
use crate::deployment::release;
use crate::restore_point;

/// The most named points of one project.
const MAX_NAMED: usize = 100;

pub async fn run(cx: &Arc<ReleaseContext>, request: PointRequest) -> Result<PointEntry, ApiError> {
    let (PointRequest::Create { project, .. } | PointRequest::Remove { project, .. }) = &request;
    let command = format!("flocker snapshot create --all -p {project}");
    let op = operation::begin(cx, Subject::Project(project.clone()), Kind::RestorePoint, command)
        .await?;
    let result = match request {
        PointRequest::Create { project, name } => Box::pin(create(cx, &op, &project, name)).await,
        PointRequest::Remove { project, name, dry_run } => remove(cx, &project, &name, dry_run),
    };
    let point = op.end(result).await?;
    Ok(entry(&point, |_, _| true))
}

pub async fn create(
    cx: &Arc<ReleaseContext>,
    op: &Operation,
    project: &Name,
    name: Option<String>,
) -> Result<RestorePoint, ApiError> {
    let volumes = restore_points::volumes_of(&cx.map_view(), project);
    if let Some(name) = &name {
        check_name(cx, project, &volumes, name).await?;
    }
    op.step("snapshot").await?;
    release::record_present(cx, project)?;
    let point =
        restore_point::take_as(cx, project, &volumes, Cause::Manual, &op.by(), name).await?;
    if point.volumes.is_empty() {
        return Err(ApiError::not_found(format!("project {project} has no volume with data")));
    }
    keep_if_complete(cx, project, point)
}

/// No rollback accepts a point that lacks a volume, so it is removed and its name is free again.
pub fn keep_if_complete(
    cx: &Context,
    project: &Name,
    point: RestorePoint,
) -> Result<RestorePoint, ApiError> {
    let Some(volume) = point.volumes.iter().find(|volume| volume.snapshot.is_none()) else {
        return Ok(point);
    };
    remove(cx, project, &point.name, false)?;
    let why = volume.fault.as_deref().unwrap_or("no live node has one");
    let text = format!("cannot get a snapshot of volume {}: {why}", volume.name);
    Err(ApiError::new(ErrorCode::Busy, text)
        .hint("no restore point was created: see 'flocker status'"))
}

async fn check_name(
    cx: &Arc<Context>,
    project: &Name,
    volumes: &[VolumeId],
    name: &str,
) -> Result<(), ApiError> {
    let view = cx.map_view();
    let points = restore_points::all(&view, project);
    if restore_points::is_generated(name) || points.iter().any(|point| point.name == name) {
        let text = format!("the name {name} is taken, or reserved for automatic restore points");
        return Err(ApiError::new(ErrorCode::Usage, text).hint("choose another name"));
    }
    if points.iter().filter(|point| point.is_named()).count() >= MAX_NAMED {
        let text =
            format!("project {project} has {MAX_NAMED} named restore points, which is the limit");
        return Err(ApiError::new(ErrorCode::Usage, text)
            .hint("remove one: flocker snapshot rm --all NAME"));
    }
    let catalogs = join_all(volumes.iter().map(|id| inventory::gather(cx, *id))).await;
    for (id, (catalog, _)) in volumes.iter().zip(catalogs) {
        if let Some(volume) = view.volume(id) {
            naming::check(name, &volume.spec.name, &catalog)?;
        }
    }
    Ok(())
}

pub fn remove(
    cx: &Context,
    project: &Name,
    name: &str,
    dry_run: bool,
) -> Result<RestorePoint, ApiError> {
    let view = cx.map_view();
    let point = restore_points::find(&view, project, name).ok_or_else(|| {
        let shown = name.escape_debug().to_string();
        ApiError::not_found(format!("project {project} has no restore point {shown:.64}"))
            .hint("list them: flocker history")
    })?;
    if !dry_run {
        naming::store(
            cx,
            restore_points::remove_if(&view, |owner, own| owner == project && *own == point),
        )?;
    }
    Ok(point)
}

/// A project's points, newest first, with what the live nodes still have of each.
pub async fn entries(cx: &Arc<Context>, project: &Name) -> Vec<PointEntry> {
    let points = restore_points::all(&cx.map_view(), project);
    let volumes: BTreeSet<_> =
        points.iter().flat_map(|point| &point.volumes).map(|volume| volume.id).collect();
    let held = join_all(volumes.iter().map(|id| held_snapshots(cx, *id))).await;
    let held: BTreeMap<_, _> = volumes.into_iter().zip(held).collect();
    let may_be_held = |volume: VolumeId, snapshot: Guid| {
        held[&volume].as_ref().is_none_or(|held| held.contains(&snapshot))
    };
    points.iter().map(|point| entry(point, may_be_held)).collect()
}

/// What the live nodes have of a volume. `None` if one of them has not answered.
pub(crate) async fn held_snapshots(cx: &Arc<Context>, volume: VolumeId) -> Option<BTreeSet<Guid>> {
    if present(&cx.map_view(), volume).is_none() {
        return Some(BTreeSet::new());
    }
    let (catalog, _) = inventory::gather(cx, volume).await;
    let tips = catalog.branches.iter().map(|(_, branch)| branch.tip.guid);
    let all = catalog.line.iter().map(|known| known.info.guid).chain(tips);
    catalog.late.is_empty().then(|| all.collect())
}

fn entry(point: &RestorePoint, is_held: impl Fn(VolumeId, Guid) -> bool) -> PointEntry {
    let missing =
        point.volumes.iter().filter(|volume| !volume.snapshots().any(|id| is_held(volume.id, id)));
    PointEntry {
        name: point.name.clone(),
        taken_unix_ms: point.taken.as_millis(),
        by: point.by.clone(),
        cause: point.cause.as_str().to_owned(),
        release: point.release,
        consistent: point.is_consistent(),
        reason: point.reason().as_deref().map(flocker_engine::stored_failure),
        pause_us: point.pause_us,
        volumes: point.volumes.iter().map(|volume| volume.name.clone()).collect(),
        missing: missing.map(|volume| volume.name.clone()).collect(),
    }
}

/// The members of databases that must start after their siblings.
pub(crate) fn late_services(view: &MapView, point: &RestorePoint) -> Vec<ServiceId> {
    let state = |service: &ServiceSpec| {
        let volume = point.volume(service.volume_id()?)?;
        Some((service.id, volume.fault.is_none(), volume.taken))
    };
    let is_late = |service: &&ServiceSpec| {
        let members: Vec<_> =
            ensembles::siblings(view, service).into_iter().filter_map(state).collect();
        restore_points::late_members(&members).contains(&service.id)
    };
    let services = point.volumes.iter().flat_map(|volume| view.services_with(volume.id));
    services.map(|listed| &listed.spec).filter(is_late).map(|service| service.id).collect()
}
