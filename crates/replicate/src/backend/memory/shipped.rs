//! A replica's shipped log, in real files beside the live directories.

use std::sync::Arc;

use flocker_base::VolumeId;
use flocker_base::sync::locked;

use super::MemoryBackend;
use super::line::{Kept, Memory};
use super::tree::{Opened, Tree, read_tree, write_tree};
use crate::error::{BackendError, Result};
use crate::model::Guid;
use crate::wal::{Held, Occasion, Spool, Unmerged};

impl MemoryBackend {
    pub(super) fn spool(&self, volume: VolumeId) -> Arc<Spool> {
        let create = || Arc::new(Spool::new(self.folder(volume).with_extension("shipped")));
        Arc::clone(locked(&self.spools).entry(volume).or_insert_with(create))
    }

    /// Adds the shipped log to the live directory of a replica that is being promoted.
    pub(super) fn add_shipped(&self, volume: VolumeId, memory: &mut Memory) -> Result<()> {
        let newest = memory.line.last().map(|kept| kept.info.ancestor());
        let Some(newest) = newest.filter(|_| !memory.writable) else { return Ok(()) };
        self.review_shipped(volume, memory, Occasion::Promotion)?;
        let spool = self.spool(volume);
        spool.apply(newest.guid, &self.folder(volume))?;
        spool.clear(newest.head.epoch);
        Ok(())
    }

    /// See [`Spool::review`].
    pub(super) fn review_shipped(
        &self,
        volume: VolumeId,
        memory: &mut Memory,
        occasion: Occasion<'_>,
    ) -> Result<Option<Guid>> {
        let spool = self.spool(volume);
        if !spool.is_used() {
            return Ok(None);
        }
        let before = memory.clone();
        let Some(newest) = before.line.last() else { return Ok(None) };
        let branches = before.branches.iter().flat_map(|branch| &branch.snapshots);
        let held = Held {
            newest: &newest.info,
            tree: &Opened(newest.tree.clone()),
            lineage: &before.lineage,
            all: before.line.iter().chain(branches).map(|kept| &kept.info).collect(),
        };
        spool.review(held, occasion, |Unmerged { base, name, snapshot }| {
            let kept = before.find(&base).ok_or(BackendError::NoSnapshot { volume, guid: base })?;
            let copy =
                tempfile::tempdir().map_err(|e| BackendError::io("create", "temporary", e))?;
            write_tree(copy.path(), &kept.tree)?;
            spool.apply(base, copy.path())?;
            let mut tree = Tree::new();
            read_tree(copy.path(), copy.path(), &mut tree)?;
            let kept_at = snapshot.taken_at;
            memory.set_aside(&name, Some(base), kept_at, vec![Kept { info: snapshot, tree }]);
            Ok(())
        })
    }
}
