//! Takes a restore point, and records it.
//!
//! | module | responsibility |
//! |---|---|
//! | `coordinator` | runs rounds with the volumes' masters |
//! | `participant` | a master's side of a round, which `state/restore_points/round` (pure) decides |
//! | `pause` | freezes one volume's writers in step with the round, and checks that they stayed frozen |

use std::sync::Arc;
use std::time::Duration;

use flocker_agent::catalog::inventory;
use flocker_agent::context::Context;
use flocker_agent::context::barrier::catch_up;
use flocker_agent::context::error::of_map;
use flocker_agent::rpc::Capture;
use flocker_agent::service::updates::keep_snapshots;
use flocker_api::ApiError;
use flocker_base::sync::locked;
use flocker_base::{Name, VolumeId, WallTime};
use flocker_releases_core::restore_points::{self, Cause, PointVolume, RestorePoint};
use futures_util::future::join_all;

mod coordinator;
pub mod local;
pub mod participant;
pub mod pause;
pub mod requests;
pub mod round;

use crate::context::ReleaseContext;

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
    let point = RestorePoint {
        taken,
        by: by.to_owned(),
        cause,
        release: flocker_releases_core::running(&view, project),
        pause_us,
        volumes,
        ..RestorePoint::default()
    };
    let point = record(cx, project, point, name)?;
    catch_up(cx).await;
    Ok(point)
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
        taken,
        is_fresh: capture.snapshot.is_some(),
        fault: capture
            .fault
            .map(|text| cx.with_names(&text).chars().take(MAX_FAULT_CHARS).collect()),
    };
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
