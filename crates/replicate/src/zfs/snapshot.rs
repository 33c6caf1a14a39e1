//! New snapshots of a writable volume, and the way back to an older one.

use flocker_base::{Epoch, Head, WallTime};

use super::record::Live;
use super::volume::{Volume, Work};
use crate::error::{BackendError, Result};
use crate::hooks::{Frozen, Quiesce};
use crate::model::{Guid, Keep, SnapshotInfo};

impl Volume {
    /// Takes a snapshot if anything changed since the last, or the epoch is a new one.
    pub(crate) fn snapshot(
        &self,
        epoch: Epoch,
        taken_at: WallTime,
        guid: Guid,
        quiesce: &dyn Quiesce,
        after: Option<Head>,
    ) -> Result<Option<SnapshotInfo>> {
        let mut work = self.work();
        let now = self.look(&mut work)?;
        let Live::Writable { dataset } = now.record.live else {
            return Err(BackendError::NotWritable(self.id));
        };
        let newest = now.newest();
        let base = now.record.base_of(&now.held, &self.root, dataset);
        if base.map(|info| info.guid) != newest.as_ref().map(|info| info.guid) {
            return Err(self.superseded(newest.as_ref()));
        }
        if let Some(newest) = newest.as_ref().filter(|newest| newest.head.epoch > epoch) {
            let newest = newest.head.epoch;
            return Err(BackendError::StaleEpoch { volume: self.id, epoch, newest });
        }
        self.mount(&mut work, dataset)?;
        let mut info = self.measure()?.snapshot(self.id, base, (epoch, guid), taken_at);
        // A place in the history is never given twice, whatever was destroyed by hand.
        if let Some(last) = now.record.lineage(&now.line()).last() {
            info.head = Head::new(epoch, info.head.seq.0.max(last.head.seq.0 + 1));
        }
        info.head = Head::new(epoch, info.head.seq.0.max(after.map_or(0, |it| it.seq.0 + 1)));
        let full = self.full_name(dataset, &info);
        let frozen = quiesce.is_coordinated().then(|| Frozen::new(quiesce));
        self.pool.gather.snapshot(full.clone()).inspect_err(|_| self.forget())?;
        drop(frozen);
        if let Some(newest) = newest.filter(|newest| newest.head.epoch == epoch && after.is_none())
        {
            let (number, newest) = now.anywhere(&newest.guid)?;
            let same = self.is_same(&self.full_name(number, &newest), &full);
            // After an error too: someone may have destroyed the one that this would go on from.
            if !matches!(same, Ok(false)) {
                self.zfs("destroy", &["destroy", &full])?;
                return same.map(|_same| None);
            }
        }
        self.assume(&mut work, |now| now.held.push(dataset, info.clone()));
        Ok(Some(info))
    }

    /// Goes back to an older snapshot. The state before stays in its dataset, as a branch; a clone
    /// of the snapshot takes its place in the live folder. One write of the record decides: whatever
    /// fails before leaves the volume as it was, and writable.
    pub(crate) fn rollback(&self, to: Guid, guid: Guid, keep: &Keep) -> Result<SnapshotInfo> {
        let mut work = self.work();
        let now = self.look(&mut work)?;
        let Live::Writable { dataset } = now.record.live else {
            return Err(BackendError::NotWritable(self.id));
        };
        let (_, target) = now.anywhere(&to)?;
        let newest = now.newest();
        self.mount(&mut work, dataset)?;
        let size = self.measure()?;
        self.unmount(dataset)?;
        self.keep(&mut work, dataset, keep, size, true)?;
        let info = SnapshotInfo {
            parent: newest.as_ref().map(|newest| newest.guid),
            guid,
            taken_at: keep.now,
            head: Head::new(keep.epoch, newest.map_or(0, |newest| newest.head.seq.0) + 1),
            ..target
        };
        // It must not be the line's newest before its dataset is the live folder.
        let mut record = self.look(&mut work)?.record.clone();
        let name = format!("{}-unfinished", keep.name);
        let name = record.set_aside(&name, Some(to), keep.now, vec![guid]);
        self.commit(&mut work, record)?;
        let clone = self.clone_at(&mut work, &to, &info)?;
        let mut record = self.look(&mut work)?.record.clone();
        record.branches.retain(|branch| branch.name != name);
        self.open_to_writers(&mut work, record, clone)?;
        if let Err(error) = self.close_to_writers(dataset) {
            tracing::warn!(
                volume = %self.id, dataset, %error, "cannot make the previous dataset read-only"
            );
        }
        tracing::info!(volume = %self.id, to = %info.head, "rolled back");
        Ok(info)
    }

    /// Makes a dataset that goes on from this snapshot, with `first` as its own first one.
    fn clone_at(&self, work: &mut Work<'_>, from: &Guid, first: &SnapshotInfo) -> Result<u32> {
        let now = self.look(work)?;
        let (number, info) = now.anywhere(from)?;
        let (origin, clone) = (self.full_name(number, &info), now.held.unused());
        self.zfs("clone", &["clone", "-o", "canmount=noauto", &origin, &self.dataset(clone)])?;
        self.forget();
        self.zfs("snapshot", &["snapshot", &self.full_name(clone, first)])?;
        self.take_over(clone)?;
        Ok(clone)
    }
}
