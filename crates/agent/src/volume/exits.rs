//! Takes the snapshot that adds to a restore point what a service saves when a release stops it.

use flocker_base::clock::millis;
use flocker_base::{ServiceId, VolumeId, WallTime};
use flocker_engine::Instance;
use flocker_records::updates::{history, is_snapshot_due};
use flocker_releases_core::restore_points::exits::Due;
use flocker_replicate::Guid;

use crate::context::Context;
use crate::context::error::StepError;
use crate::service::updates;

/// `Some` if the result of this stop may belong to a restore point. The service is still serving, so a volume that
/// has changed adds nothing to its downtime.
pub(super) async fn due(cx: &Context, instance: &Instance) -> Option<Due> {
    let now = cx.clock.wall();
    let age = millis(cx.now().saturating_since(instance.started));
    let started = WallTime::from_millis(now.as_millis().saturating_sub(age));
    let due = Due::read(&cx.map_view(), instance.volume, instance.service, (started, now));
    if_unchanged(cx, instance.volume, due).await
}

/// The same, unless the volume has changed since the point.
pub(super) async fn if_unchanged(cx: &Context, volume: VolumeId, due: Option<Due>) -> Option<Due> {
    let due = due?;
    let present = updates::snapshot_present(cx, volume).await.ok()??;
    (present == due.unchanged_since()).then_some(due)
}

/// The service has exited. A failure leaves the point as it was taken.
pub(super) async fn record(cx: &Context, volume: VolumeId, service: ServiceId, due: Due) {
    let recorded = async {
        if let Some(snapshot) = snapshot(cx, volume, service).await? {
            cx.map.edit_annotated(&[], &due.store(&cx.map_view(), snapshot))?;
            updates::keep_snapshots(cx, &cx.map_view());
        }
        Ok::<_, StepError>(())
    };
    if let Err(error) = recorded.await {
        tracing::warn!(%service, %error, "the restore point lacks what the service saved on exit");
    }
}

/// An update needs the same snapshot for the previous revision, so it is taken only once.
async fn snapshot(
    cx: &Context,
    volume: VolumeId,
    service: ServiceId,
) -> Result<Option<Guid>, StepError> {
    let view = cx.map_view();
    let Some(updated) = view.service(&service).filter(|next| is_snapshot_due(&view, next)) else {
        return updates::snapshot_present(cx, volume).await;
    };
    updates::snapshot_if_due(cx, updated).await?;
    Ok(history(&cx.map_view(), service).last().and_then(|revision| revision.snapshot.id()))
}
