//! Publishes a volume's placement in the map. Only the holder of the lease may do so.

use std::sync::Arc;

use flocker_base::{Epoch, StoreId, VolumeId};
use flocker_gossip::model::{Placement, VolumeSpec};
use flocker_tasks::spawn_blocking;

use super::reconcile::state_of;
use crate::context::Context;
use crate::context::error::StepError;

pub(crate) async fn announce(
    cx: &Arc<Context>,
    volume: &VolumeSpec,
    epoch: Epoch,
) -> Result<(), StepError> {
    publish_placement(cx, volume, epoch, |replicas| replicas).await?;
    tracing::info!(volume = %volume.name, %epoch, "announced as master");
    Ok(())
}

/// Tells the mesh where the volume is, with the copies that are made of the former ones.
pub async fn publish_placement(
    cx: &Arc<Context>,
    volume: &VolumeSpec,
    epoch: Epoch,
    change: impl FnOnce(Vec<StoreId>) -> Vec<StoreId>,
) -> Result<(), StepError> {
    let _exclusive = cx.volumes.locks.placing(volume.id).await;
    still_held(cx, volume.id, epoch)?;
    let former = cx.placement(volume.id);
    let mut replicas = change(
        former.as_ref().map_or_else(|| volume.birth.replicas.clone(), |p| p.replicas.clone()),
    );
    replicas.retain(|s| *s != cx.me);
    replicas.insert(0, cx.me);
    let sequence = match &former {
        Some(p) if p.epoch == epoch => p.sequence + 1,
        _ => 1,
    };
    let voters = cx
        .lease(volume.id)
        .map(|l| l.config)
        .or_else(|| former.map(|p| p.voters))
        .ok_or(StepError::LeaseEnded(volume.id))?;
    let head = cx.replicator.head(volume.id).map(|(head, _)| head).unwrap_or_default();
    let placement = Placement {
        volume: volume.id,
        epoch,
        sequence,
        holder: cx.me,
        voters,
        replicas,
        head,
        state: state_of(volume),
    };
    let map = cx.map.clone();
    // It waits for the disk.
    spawn_blocking(move || map.place(placement)).await??;
    Ok(())
}

pub(crate) fn still_held(cx: &Context, volume: VolumeId, epoch: Epoch) -> Result<(), StepError> {
    if cx.holds(volume) == Some(epoch) { Ok(()) } else { Err(StepError::LeaseEnded(volume)) }
}
