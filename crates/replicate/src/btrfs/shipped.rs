//! A replica's shipped log. It is kept outside the pool, so that storing it never waits for a snapshot's commit.

use std::fs;
use std::path::{Path, PathBuf};

use flocker_base::VolumeId;

use super::record::Record;
use super::volume::{Volume, Work};
use super::{pool, subvolume};
use crate::error::{BackendError, Result};
use crate::file_tree::FolderTree;
use crate::model::Guid;
use crate::wal::{Held, Occasion, Spool, Unmerged};

/// Shipped logs are in a directory beside that of split logs, with this extension.
const SHIPPED: &str = "shipped";
/// In the directory of snapshots. The record does not name it, so one that is left behind is removed as a stray.
const BRANCHING: &str = "branching";
/// What a promotion needs of the pool, apart from the log. A full btrfs can still report about 40 MiB as free.
const PROMOTION_BYTES: u64 = 64 << 20;

pub(super) fn directory(logs: &Path, volume: VolumeId) -> PathBuf {
    logs.with_extension(SHIPPED).join(volume.to_string())
}

/// Removes the shipped logs of volumes that are gone. They are of no use without a snapshot.
pub(super) fn remove_orphans(logs: &Path, volumes: &Path) -> Result<()> {
    for entry in fs::read_dir(logs.with_extension(SHIPPED)).into_iter().flatten().flatten() {
        if !subvolume::exists(&volumes.join(entry.file_name()))? {
            Spool::new(entry.path()).destroy()?;
        }
    }
    Ok(())
}

impl Volume {
    /// Adds the log that continues a snapshot to the new live subvolume, and returns its length. `None` if the pool has
    /// no room for it: the service then starts without it, and it becomes a branch when there is room.
    pub(super) fn add_shipped(&self, base: Guid, live: &Path) -> Result<Option<u64>> {
        let bytes = self.shipped.length(base)?;
        if bytes == 0 {
            return Ok(Some(0));
        }
        if pool::space(self.folder())?.free_bytes < bytes + PROMOTION_BYTES {
            tracing::error!(
                volume = %self.id, bytes,
                "the pool has no room for the shipped log: the volume goes back to its newest snapshot"
            );
            return Ok(None);
        }
        if let Err(error) = self.apply_shipped(base, live) {
            // The part that was written may have filled the pool, which other volumes need.
            return self.clear_live().and(Err(error));
        }
        Ok(Some(bytes))
    }

    fn apply_shipped(&self, base: Guid, copy: &Path) -> Result<()> {
        if self.record().limit_bytes.is_some() {
            // It may have inherited the limit.
            subvolume::limit(copy, None)?;
        }
        self.shipped.apply(base, copy)
    }

    /// See [`Spool::review`].
    pub(super) fn review_shipped(
        &self,
        work: &mut Work,
        occasion: Occasion<'_>,
    ) -> Result<Option<Guid>> {
        let record = self.record();
        let Some(newest) = record.newest().filter(|_| self.shipped.is_used()) else {
            return Ok(None);
        };
        let held = Held {
            newest,
            tree: &FolderTree::new(&self.snapshot_path(&newest.guid))?,
            lineage: &record.lineage,
            all: record.everything().collect(),
        };
        self.shipped.review(held, occasion, |unmerged| self.keep_unmerged(work, unmerged))
    }

    fn keep_unmerged(&self, work: &mut Work, unmerged: Unmerged) -> Result<()> {
        let Unmerged { base, name, snapshot } = unmerged;
        let copy = self.path("snapshots").join(BRANCHING);
        if pool::space(self.folder())?.room_for_replicas() < self.shipped.length(base)? {
            return Err(BackendError::Full { action: "write more to", path: copy });
        }
        subvolume::destroy(&copy)?;
        subvolume::snapshot(&self.snapshot_path(&base), &copy, false)?;
        if let Err(error) = self.apply_shipped(base, &copy) {
            return subvolume::destroy(&copy).and(Err(error));
        }
        self.keep_as(&copy, &snapshot.guid)?;
        let mut record = Record::clone(&self.record());
        record.set_aside(&name, Some(base), snapshot.taken_at, vec![snapshot]);
        self.commit(work, record)?;
        subvolume::destroy(&copy)
    }
}
