//! Snapshots of what this node leads: one of a volume at a time, under its lease, and with its service
//! readied for it where its user wants that.

use std::sync::Arc;

use flocker_base::sync::locked;
use flocker_base::{Epoch, VolumeId};
use tokio::sync::oneshot;

use super::error::into_backend;
use super::schedule::Event;
use super::{Inner, ReplicateError, Replicator, Turn};
use crate::hooks::{Hooks, Quiesce};
use crate::model::SnapshotInfo;
use crate::session::blocking;

/// What came of a request for a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Taken {
    /// The snapshot that has the volume's state. No early snapshot supersedes one that was asked for, so use this and
    /// not whichever is the newest afterwards.
    pub present: Option<SnapshotInfo>,
    /// Whether it was taken now. If nothing had changed, it is an earlier one.
    pub is_new: bool,
}

impl Taken {
    /// The snapshot, if it was taken now.
    #[must_use]
    pub fn created(self) -> Option<SnapshotInfo> {
        self.present.filter(|_| self.is_new)
    }
}

/// Why a snapshot is taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// Someone asked for it, and may rely on it being kept.
    Request,
    /// The interval has passed.
    Interval,
    /// The volume was written to, and the interval has not passed.
    Write,
}

impl Replicator {
    /// Like [`Self::snapshot_now`], but `quiesce` freezes the writers, and the hooks always run. Returns the snapshot
    /// that has the volume's state, which is an earlier one if nothing has changed.
    ///
    /// # Errors
    /// As [`Self::snapshot_now`].
    pub async fn snapshot_with(
        &self,
        volume: VolumeId,
        quiesce: Arc<dyn Quiesce>,
    ) -> Result<Option<SnapshotInfo>, ReplicateError> {
        let taken = self.inner.snapshot(volume, Cause::Request, Some(quiesce)).await?;
        self.inner.tell(Event::Noticed(volume, taken.present.clone()));
        Ok(taken.present)
    }
}

impl Inner {
    fn quiesce(&self, volume: VolumeId, epoch: Epoch) -> Arc<dyn Quiesce> {
        let duties = self.duties.borrow();
        let duty = duties.get(&volume).filter(|duty| duty.epoch == epoch);
        duty.map_or_else(|| Arc::new(Unknown) as Arc<dyn Quiesce>, |duty| duty.quiesce.clone())
    }

    fn hooks(&self, volume: VolumeId) -> Option<Arc<dyn Hooks>> {
        let duties = self.duties.borrow();
        duties.get(&volume).map(|duty| duty.hooks.clone()).filter(|hooks| hooks.wanted())
    }

    /// Takes a snapshot if anything changed, of a service that was readied for it if that is wanted.
    /// `quiesce` replaces that of the volume's duty.
    pub(super) async fn snapshot(
        self: &Arc<Self>,
        volume: VolumeId,
        cause: Cause,
        quiesce: Option<Arc<dyn Quiesce>>,
    ) -> Result<Taken, ReplicateError> {
        let Some(hooks) = self.hooks(volume) else {
            return self.snapshot_as_is(volume, cause, quiesce).await;
        };
        self.tell(Event::Readying(volume));
        let turn = self.turn(volume, Turn::Hooks).lock_owned().await;
        if quiesce.is_none()
            && let Some(newest) = self.unchanged(volume).await?
        {
            return Ok(Taken { present: Some(newest), is_new: false });
        }
        let (reply, taken) = oneshot::channel();
        let inner = Arc::clone(self);
        // On a task of its own: a caller that gives up must not leave the service as it was readied.
        self.readied.spawn(async move {
            let _turn = turn;
            let result = match hooks.before().await {
                Ok(()) => inner.snapshot_as_is(volume, Cause::Request, quiesce).await,
                Err(why) => Err(ReplicateError::NotReadied { volume, why }),
            };
            // Who waits for the snapshot does not wait for what follows it.
            drop(reply.send(result));
            hooks.after().await;
        });
        let cut_short = |_ended| {
            let why = "its task ended early".to_owned();
            Err(ReplicateError::NotReadied { volume, why })
        };
        taken.await.unwrap_or_else(cut_short)
    }

    /// The newest snapshot, if it is of this epoch and surely all that there is.
    async fn unchanged(&self, volume: VolumeId) -> Result<Option<SnapshotInfo>, ReplicateError> {
        let epoch = self.fence.may_write(volume).ok_or(ReplicateError::NotMaster(volume))?;
        let newest = self.refresh(volume).await?.filter(|newest| newest.head.epoch == epoch);
        if newest.is_none() {
            return Ok(None);
        }
        let changed =
            blocking(&self.backend, move |backend| backend.may_have_changed(volume)).await;
        // What cannot be told the snapshot itself finds out.
        Ok(newest.filter(|_| changed.is_ok_and(|changed| !changed)))
    }

    /// Takes a snapshot if anything changed, whatever the service is doing.
    pub(super) async fn snapshot_as_is(
        &self,
        volume: VolumeId,
        cause: Cause,
        quiesce: Option<Arc<dyn Quiesce>>,
    ) -> Result<Taken, ReplicateError> {
        let turn = self.turn(volume, Turn::Snapshot);
        let _turn = turn.lock().await;
        let interim = locked(&self.interim).remove(&volume);
        let not_master = || ReplicateError::NotMaster(volume);
        let epoch = self.fence.may_write(volume).ok_or_else(not_master)?;
        if locked(&self.paused).contains(&volume) {
            return Ok(Taken { present: self.refresh(volume).await?, is_new: false });
        }
        let now = self.clock.wall();
        let guid = match interim.as_ref().filter(|_| cause == Cause::Write) {
            Some(previous) => self.guid_after(previous, epoch, now),
            None => self.guid(),
        };
        let quiesce = quiesce.unwrap_or_else(|| self.quiesce(volume, epoch));
        let shipping = Arc::clone(&self.shipping);
        let began = self.clock.boot();
        let taken = blocking(&self.backend, move |backend| {
            let take = || backend.snapshot(volume, epoch, now, guid, &*quiesce);
            shipping.around_snapshot(volume, began, take)
        })
        .await
        .map_err(into_backend)?;
        if let Some(interim) = taken.clone().or(interim).filter(|_| cause != Cause::Request) {
            locked(&self.interim).insert(volume, interim);
        }
        let newest = match &taken {
            Some(info) => {
                self.note(volume, Some(info));
                taken.clone()
            }
            None => self.refresh(volume).await?,
        };
        if self.fence.may_write(volume) != Some(epoch) {
            // It is on the line here, but it is sent to nobody: the next master's stream makes a
            // branch of it.
            tracing::warn!(%volume, %epoch, "the lease ended while a snapshot was being taken");
            return Err(not_master());
        }
        Ok(Taken { present: newest, is_new: taken.is_some() })
    }
}

/// The writers of a volume of which no duty tells: there may be some, and none can be stopped.
#[derive(Debug)]
struct Unknown;

impl Quiesce for Unknown {
    fn freeze(&self) -> bool {
        false
    }

    fn thaw(&self) {}
}
