//! A master that has lost its copy of a volume says so in the map, so that the replicas take over although it is up. Pure.

use flocker_base::{Epoch, StoreId, VolumeId, WallTime};
use flocker_gossip::map::MapView;
use serde::{Deserialize, Serialize};

use crate::annotations::LOST_COPY;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostCopy {
    /// The last epoch in which the node was the master.
    pub epoch: Epoch,
    /// What is wrong with the copy.
    pub reason: String,
    /// When the newest snapshot that it still has was taken.
    pub snapshot: Option<WallTime>,
}

/// The node that has lost the volume, unless a later master than that is known. `newest` is the newest known epoch.
pub fn of(view: &MapView, volume: VolumeId, newest: Epoch) -> Option<(StoreId, LostCopy)> {
    let all = LOST_COPY.under(view, &volume);
    all.filter_map(|(node, lost)| Some((node, lost?))).find(|(_, lost)| lost.epoch >= newest)
}
