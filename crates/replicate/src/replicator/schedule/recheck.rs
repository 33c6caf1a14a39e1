//! Whether replicas still have what they acknowledged: a person may have moved a copy away, or a node came back
//! with another disk. The newest snapshot is offered again, which costs nothing where it is still held. Pure.

use std::time::Duration;

use flocker_base::{BootTime, StoreId, VolumeId};

use super::Schedule;
use super::master::Master;

impl Master {
    /// Has those asked that have acknowledged nothing for so long.
    pub(super) fn doubt(&mut self, now: BootTime, after: Duration) {
        for target in self.targets.values_mut() {
            target.doubted |= now.saturating_since(target.progress.acked_at) > after;
        }
    }
}

impl Schedule {
    /// Has a node that is back asked for each of its copies, without the back-off from its absence.
    pub(super) fn returned(&mut self, now: BootTime, store: StoreId) {
        let mut volumes: Vec<VolumeId> = Vec::new();
        for (volume, master) in &mut self.masters {
            if let Some(target) = master.targets.get_mut(&store) {
                target.doubted = true;
                // A wait that follows no failure is a deferral, which stands.
                if std::mem::take(&mut target.failures) > 0 {
                    target.retry_at = None;
                }
                volumes.push(*volume);
            }
        }
        volumes.into_iter().for_each(|volume| self.offer(now, volume));
    }
}
