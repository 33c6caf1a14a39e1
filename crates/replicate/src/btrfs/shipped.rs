//! A replica's shipped log. It is kept outside the pool, so that storing it never waits for a snapshot's commit.

use std::fs;
use std::path::{Path, PathBuf};

use flocker_base::{Epoch, VolumeId};

use super::record::Record;
use super::subvolume;
use super::volume::{Volume, Work};
use crate::error::Result;
use crate::file_tree::FolderTree;
use crate::wal::{Held, Spool, Unmerged};

/// Shipped logs are in a directory beside that of split logs, with this extension.
const SHIPPED: &str = "shipped";
/// In the directory of snapshots. The record does not name it, so one that is left behind is removed as a stray.
const BRANCHING: &str = "branching";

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
    /// See [`Spool::review`].
    pub(super) fn review_shipped(
        &self,
        work: &mut Work,
        has_ended: impl Fn(Epoch) -> bool,
    ) -> Result<()> {
        let record = self.record();
        let Some(newest) = record.newest().filter(|_| self.shipped.is_used()) else {
            return Ok(());
        };
        let held = Held {
            newest: newest.guid,
            tree: &FolderTree::new(&self.snapshot_path(&newest.guid))?,
            lineage: &record.lineage,
            all: record.everything().collect(),
        };
        self.shipped.review(held, has_ended, |unmerged| self.keep_unmerged(work, unmerged))
    }

    fn keep_unmerged(&self, work: &mut Work, unmerged: Unmerged) -> Result<()> {
        let Unmerged { base, name, snapshot } = unmerged;
        let copy = self.path("snapshots").join(BRANCHING);
        subvolume::destroy(&copy)?;
        subvolume::snapshot(&self.snapshot_path(&base), &copy, false)?;
        if let Err(error) = self.shipped.apply(base, &copy) {
            return subvolume::destroy(&copy).and(Err(error));
        }
        self.keep_as(&copy, &snapshot.guid)?;
        let mut record = Record::clone(&self.record());
        record.set_aside(&name, Some(base), snapshot.taken_at, vec![snapshot]);
        self.commit(work, record)?;
        subvolume::destroy(&copy)
    }
}
