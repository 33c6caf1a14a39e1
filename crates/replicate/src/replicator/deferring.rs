//! Streams of the schedule that leave the network to one that clients wait for.

use std::sync::Arc;
use std::time::Duration;

use flocker_base::{BootTime, VolumeId};

use super::schedule::Event;
use super::{Inner, Replicator};

/// While this lives, and its time is not over, the schedule begins no stream to a volume's replicas at rest.
#[derive(Debug)]
pub struct Deferred(Arc<Inner>, VolumeId, BootTime);

impl Drop for Deferred {
    fn drop(&mut self) {
        self.0.tell(Event::Resumed(self.1, self.2));
    }
}

impl Replicator {
    /// Has the volume's replicas wait for what is new, for so long at most. What is asked for by
    /// [`Self::bring_up_to_date`] is sent, and streams that run go on.
    #[must_use]
    pub fn defer(&self, volume: VolumeId, longest: Duration) -> Deferred {
        let until = self.inner.clock.boot() + longest;
        self.inner.tell(Event::Deferred(volume, until));
        Deferred(Arc::clone(&self.inner), volume, until)
    }
}
