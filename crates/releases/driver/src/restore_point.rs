//! Takes a restore point, and records it.
//!
//! | module | responsibility |
//! |---|---|
//! | `coordinator` | runs rounds with the volumes' masters |
//! | `participant` | a master's side of a round, which `state/restore_points/round` (pure) decides |
//! | `pause` | freezes one volume's writers in step with the round, and checks that they stayed frozen |
//! | `set_back`, `replication` | return volumes to a point, and confirm that replicas have that |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::catalog::inventory;
use flocker_agent::context::Context;
use flocker_agent::context::barrier::catch_up;
use flocker_agent::context::error::of_map;
use flocker_agent::diagnosis::examination;
use flocker_agent::rpc::Capture;
use flocker_agent::service::updates::keep_snapshots;
use flocker_api::{ApiError, ServiceState};
use flocker_base::sync::locked;
use flocker_base::{Name, ServiceId, VolumeId, WallTime};
use flocker_releases_core::ran::Ran;
use flocker_releases_core::restore_points::{self, Cause, PointVolume, RestorePoint};
use flocker_releases_core::unfinished;
use futures_util::future::join_all;

mod coordinator;
pub mod local;
pub mod participant;
pub mod pause;
pub mod replication;
pub mod requests;
pub mod round;
pub mod set_back;

use crate::context::ReleaseContext;
use crate::service_rollback;

/// How long a move or a failover is waited for. A release may be the repair, so it waits less.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
const RELEASE_RETRY_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_FAULT_CHARS: usize = 200;

/// Takes a point of those volumes that have ever had a master. If there are none, nothing is recorded.
pub async fn take(
    cx: &Arc<ReleaseContext>,
    project: &Name,
    volumes: &[VolumeId],
    cause: Cause,
    by: &str,
) -> Result<RestorePoint, ApiError> {
    Box::pin(take_as(cx, project, volumes, cause, by, None)).await
}

/// The same with a user's name, which the caller has checked.
pub(crate) async fn take_as(
    cx: &Arc<ReleaseContext>,
    project: &Name,
    volumes: &[VolumeId],
    cause: Cause,
    by: &str,
    name: Option<String>,
) -> Result<RestorePoint, ApiError> {
    unfinished::require_none(&cx.map_view(), project)?;
    let mut volumes = volumes.to_vec();
    volumes.retain(|id| {
        cx.holds(*id).is_some()
            || cx.volumes.masters.of(*id).is_some()
            || cx.placement(*id).is_some()
    });
    let patience = if cause == Cause::Release { RELEASE_RETRY_TIMEOUT } else { RETRY_TIMEOUT };
    let coordinator::Outcome { captures, taken, view } =
        coordinator::run(cx, &volumes, patience).await;
    let pause_us = captures.values().map(|capture| capture.pause_us).max().unwrap_or(0);
    let each = captures.into_iter().map(|(id, capture)| describe(cx, id, capture, taken));
    let mut volumes: Vec<_> = join_all(each).await.into_iter().flatten().collect();
    volumes.sort_by(|one, other| one.name.cmp(&other.name));
    let mut ran = Ran::now(&view, project);
    if let Some(ran) = ran.as_mut().filter(|ran| !ran.never_ready.is_empty()) {
        let running = Box::pin(running_now(cx)).await;
        ran.never_ready.retain(|name| running.values().all(|other| other != name));
    }
    let point = RestorePoint {
        taken,
        by: by.to_owned(),
        cause,
        release: flocker_releases_core::running(&view, project),
        ran,
        pause_us,
        volumes,
        ..RestorePoint::default()
    };
    let point = record(cx, project, point, name)?;
    catch_up(cx).await;
    Ok(point)
}

/// The services that are ready. The map learns that a moment later, and never from a node of 0.4.0.
pub async fn running_now(cx: &Arc<Context>) -> BTreeMap<ServiceId, Name> {
    let all = examination::current_status(cx).await.services.into_iter();
    all.filter(|it| it.state == ServiceState::Running).map(|it| (it.id, it.name)).collect()
}

/// A volume whose master gave no snapshot gets the newest that a live node has.
async fn describe(
    cx: &Arc<Context>,
    id: VolumeId,
    capture: Capture,
    taken: WallTime,
) -> Option<PointVolume> {
    let mut volume = PointVolume {
        id,
        name: cx.map_view().volume(&id)?.spec.name.clone(),
        snapshot: capture.snapshot,
        after_exit: None,
        taken,
        is_fresh: capture.snapshot.is_some(),
        fault: capture
            .fault
            .map(|text| cx.with_names(&text).chars().take(MAX_FAULT_CHARS).collect()),
    };
    if let Some(service) = service_rollback::half_done(&cx.map_view(), id) {
        volume.fault = Some(format!("the rollback of service {service} was half done"));
    }
    if !volume.is_fresh {
        let newest = inventory::gather(cx, id).await.0.line.pop();
        volume.snapshot = newest.as_ref().map(|known| known.info.guid);
        volume.taken = newest.map(|known| known.info.taken_at).unwrap_or_default();
    }
    Some(volume)
}

/// Gives the point its number and name, and stores it.
fn record(
    cx: &ReleaseContext,
    project: &Name,
    mut point: RestorePoint,
    name: Option<String>,
) -> Result<RestorePoint, ApiError> {
    let only = locked(&cx.restore_points.recording);
    let view = cx.map_view();
    let last = restore_points::all(&view, project).first().map_or(0, |last| last.number);
    point.number = last.saturating_add(1);
    point.name = name.unwrap_or_else(|| restore_points::generated_name(point.number, cx.guid()));
    if point.volumes.is_empty() {
        return Ok(point);
    }
    let changes = restore_points::add(&view, project, &point, cx.me, cx.replicator.proven_time());
    cx.map.edit_annotated(&[], &changes).map_err(|error| of_map(&error))?;
    drop(only);
    keep_snapshots(cx, &cx.map_view());
    Ok(point)
}
