//! Connects the backend's reports of writes to the schedule and to log shipping, and marks the early snapshots that follow.

use std::sync::Arc;
use std::task::Wake;
use std::time::Duration;

use flocker_base::{Epoch, VolumeId, WallTime};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::schedule::Event;
use super::{Inner, Replicator};
use crate::model::{Guid, SnapshotInfo};
use crate::retention::interim;
use crate::session::blocking;

impl Replicator {
    /// Takes no early snapshots of the volume for so long, or until its epoch ends. One that is needed at once then
    /// does not wait behind them.
    pub fn suspend_early_snapshots(&self, volume: VolumeId, span: Duration) {
        self.inner.tell(Event::EarlySuspended(volume, self.inner.clock.boot() + span));
    }
}

struct OnWrite {
    events: mpsc::Sender<Event>,
    volume: VolumeId,
    written: CancellationToken,
}

impl Wake for OnWrite {
    fn wake(self: Arc<Self>) {
        let _left_to_the_poll = self.events.try_send(Event::Written(self.volume));
        self.written.cancel();
    }
}

impl Inner {
    /// Has the volume's next write reported, if it may have early snapshots. This precedes each scheduled snapshot,
    /// so a watch that is lost, as by a rollback, returns with the next change that a poll finds.
    pub(super) async fn watch(&self, volume: VolumeId) {
        if !self.duties.borrow().get(&volume).is_some_and(|duty| duty.early) {
            return;
        }
        let written = CancellationToken::new();
        let on_write = OnWrite { events: self.events.clone(), volume, written: written.clone() };
        let waker = Arc::new(on_write).into();
        let watched = blocking(&self.backend, move |backend| backend.watch(volume, waker)).await;
        if let Err(error) = watched {
            tracing::debug!(%volume, %error, "cannot watch a volume for writes");
            written.cancel();
        }
        self.shipping.watched(volume, written);
    }

    /// The guid of an early snapshot, which may supersede the previous one if no other has come between them.
    pub(super) fn guid_after(&self, previous: &SnapshotInfo, epoch: Epoch, now: WallTime) -> Guid {
        let newest = self.heads.borrow().get(&previous.volume).map(|(head, _)| *head);
        let interval = self.duties.borrow().get(&previous.volume).map(|duty| duty.interval);
        match interval.filter(|_| newest == Some(previous.head) && previous.head.epoch == epoch) {
            Some(interval) => interim::guid_after(previous, now, interval, self.guid()),
            None => self.guid(),
        }
    }
}
