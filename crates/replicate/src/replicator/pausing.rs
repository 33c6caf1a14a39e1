//! Keeps a volume's half-written state out of its snapshots.

use std::sync::Arc;

use flocker_base::VolumeId;
use flocker_base::sync::locked;

use super::{Inner, Replicator, Turn};

/// While this lives, the volume counts as unchanged since its newest snapshot.
#[derive(Debug)]
pub struct SnapshotPause(Arc<Inner>, VolumeId);

impl Drop for SnapshotPause {
    fn drop(&mut self) {
        locked(&self.0.paused).remove(&self.1);
    }
}

impl Replicator {
    /// Waits for a snapshot in progress, and takes no more. Only one caller at a time may pause a volume,
    /// and no service may run on it meanwhile: its writes would not be replicated.
    pub async fn pause_snapshots(&self, volume: VolumeId) -> SnapshotPause {
        let _turn = self.inner.turn(volume, Turn::Snapshot).lock_owned().await;
        locked(&self.inner.paused).insert(volume);
        SnapshotPause(Arc::clone(&self.inner), volume)
    }
}
