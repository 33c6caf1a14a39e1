//! Takes snapshots of a live directory, and takes it back to one.

use flocker_base::{Epoch, Head, VolumeId, WallTime};

use super::line::{Kept, info};
use super::tree::write_tree;
use super::{MemoryBackend, Operation};
use crate::error::{BackendError, Result};
use crate::hooks::{Frozen, Quiesce};
use crate::model::{Guid, Keep, SnapshotInfo};

impl MemoryBackend {
    pub(super) fn take_snapshot(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        now: WallTime,
        guid: Guid,
        quiesce: &dyn Quiesce,
    ) -> Result<Option<SnapshotInfo>> {
        self.may(Operation::Snapshot)?;
        let _frozen = Frozen::new(quiesce);
        self.with(volume, |memory| {
            if !memory.writable {
                return Err(BackendError::NotWritable(volume));
            }
            let newest = memory.line.last();
            let head = newest.map_or(Head::NONE, |kept| kept.info.head);
            if memory.base != memory.newest() {
                return Err(BackendError::Superseded { volume, newest: head });
            }
            if head.epoch > epoch {
                return Err(BackendError::StaleEpoch { volume, epoch, newest: head.epoch });
            }
            self.require_log(volume, memory)?;
            let tree = self.capture(volume)?;
            if newest.is_some_and(|kept| kept.tree == tree && head.epoch == epoch) {
                return Ok(None);
            }
            let head = Head::new(epoch, head.seq.0 + 1);
            let info = info(volume, head, guid, memory.newest(), now, &tree);
            memory.push(Kept { info: info.clone(), tree });
            memory.base = Some(guid);
            Ok(Some(info))
        })
    }

    pub(super) fn roll_back(
        &self,
        volume: VolumeId,
        to: Guid,
        guid: Guid,
        keep: &Keep,
    ) -> Result<SnapshotInfo> {
        self.may(Operation::Rollback)?;
        self.with(volume, |memory| {
            if !memory.writable {
                return Err(BackendError::NotWritable(volume));
            }
            let no = || BackendError::NoSnapshot { volume, guid: to };
            let tree = memory.find(&to).ok_or_else(no)?.tree.clone();
            let before = self.capture(volume)?;
            let newest = memory.line.last().map_or(Head::NONE, |kept| kept.info.head);
            let head = Head::new(keep.epoch, newest.seq.0 + 1);
            let parent = memory.newest();
            let kept = Kept {
                info: info(volume, head, keep.guid, parent, keep.now, &before),
                tree: before,
            };
            memory.set_aside(&keep.name, parent, keep.now, vec![kept]);
            let info = info(volume, head, guid, parent, keep.now, &tree);
            memory.log = None;
            write_tree(&self.folder(volume), &tree)?;
            memory.push(Kept { info: info.clone(), tree });
            memory.base = Some(guid);
            Ok(info)
        })
    }
}
