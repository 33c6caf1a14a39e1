//! Publishes a volume's placement in the map. Only the holder of the lease may do so.

use std::sync::Arc;

use flocker_base::{Epoch, StoreId, VolumeId};
use flocker_gossip::model::{Placement, VolumeSpec};

use super::reconcile::state_of;
use crate::agent::context::Parts;
use crate::agent::context::error::StepError;

pub(crate) async fn announce(
    parts: &Arc<Parts>,
    volume: &VolumeSpec,
    epoch: Epoch,
) -> Result<(), StepError> {
    place(parts, volume, epoch, |replicas| replicas).await?;
    tracing::info!(volume = %volume.name, %epoch, "announced as master");
    Ok(())
}

/// Tells the mesh where the volume is, with the copies that are made of the former ones.
pub(crate) async fn place(
    parts: &Arc<Parts>,
    volume: &VolumeSpec,
    epoch: Epoch,
    change: impl FnOnce(Vec<StoreId>) -> Vec<StoreId>,
) -> Result<(), StepError> {
    let _alone = parts.hands.placing(volume.id).await;
    still_held(parts, volume.id, epoch)?;
    let former = parts.placement(volume.id);
    let mut replicas = change(
        former.as_ref().map_or_else(|| volume.birth.replicas.clone(), |p| p.replicas.clone()),
    );
    replicas.retain(|s| *s != parts.me);
    replicas.insert(0, parts.me);
    let sequence = match &former {
        Some(p) if p.epoch == epoch => p.sequence + 1,
        _ => 1,
    };
    let voters = parts
        .lease(volume.id)
        .map(|l| l.config)
        .or_else(|| former.map(|p| p.voters))
        .ok_or(StepError::LeaseEnded(volume.id))?;
    let head = parts.replicator.head(volume.id).map(|(head, _)| head).unwrap_or_default();
    let placement = Placement {
        volume: volume.id,
        epoch,
        sequence,
        holder: parts.me,
        voters,
        replicas,
        head,
        state: state_of(volume),
    };
    let map = parts.map.clone();
    // It waits for the disk.
    tokio::task::spawn_blocking(move || map.place(placement)).await??;
    Ok(())
}

pub(crate) fn still_held(parts: &Parts, volume: VolumeId, epoch: Epoch) -> Result<(), StepError> {
    if parts.holds(volume) == Some(epoch) { Ok(()) } else { Err(StepError::LeaseEnded(volume)) }
}
