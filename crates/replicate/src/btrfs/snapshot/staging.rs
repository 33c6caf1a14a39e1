//! Snapshots of a volume that is more than its live subvolume: its log is split off, or it has nested subvolumes.
//! They hold ordinary directories in those places.
//!
//! ```text
//!   log ──mirror──► live ──snapshot──► staged ──put the mirror and the parts in place, snapshot──► snapshots/<guid>
//!   nested subvolumes ─────snapshot──► parts
//!       └── writers are frozen ────┘
//! ```

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use flocker_base::sync::locked;

use super::once_created;
use crate::btrfs::nested::{self, Parts};
use crate::btrfs::volume::{STAGED, Volume, Work};
use crate::btrfs::{ioctl, subvolume};
use crate::error::{BackendError, Result};
use crate::hooks::{Frozen, Quiesce, Still};
use crate::model::Guid;

/// In the directory of snapshots. The record does not name it, so one that is left behind is removed as a stray.
const STAGING: &str = "staging";

/// A writable snapshot of the live subvolume, and those of its nested subvolumes.
pub(super) struct Stage {
    pub(super) path: PathBuf,
    pub(super) parts: Parts,
}

impl Volume {
    pub(super) fn needs_staging(&self) -> Result<bool> {
        Ok(self.record().split().is_some() || subvolume::has_inner(&self.path("live"))?)
    }

    /// Captures all of the volume at one instant. Freezes exactly once.
    pub(super) fn stage(&self, work: &mut Work, quiesce: &dyn Quiesce) -> Result<Stage> {
        let log = self.record().split().map(|split| self.open_log(split)).transpose()?;
        let live = self.path("live");
        let snapshots = self.path("snapshots");
        let path = snapshots.join(STAGING);
        subvolume::destroy(&path)?;
        let early = nested::prepare(&live, &snapshots)?;
        // Most is written out while the writers still run.
        if let Some(log) = &log {
            self.mirror_most(work, log)?;
        } else {
            subvolume::info_by_now(&live)?;
        }
        let frozen = Frozen::new(quiesce);
        let is_stopped = frozen.holds() || quiesce.is_idle();
        if let Some(log) = &log {
            self.mirror_rest(work, log)?;
        }
        let parts = early.map_or_else(|| Parts::take(&live, &snapshots), Ok)?;
        // A freeze can fail or be cut short, and a writer can start during it. So the log itself is checked.
        let verify = || {
            let unchanged =
                log.as_ref().map_or(Ok(()), |log| log.require_mirrored(work, is_stopped));
            drop(frozen);
            unchanged
        };
        let take = || subvolume::snapshot(&live, &path, false);
        let (taken, unchanged) = File::open(&snapshots)
            .and_then(|directory| once_created(&directory, take, verify))
            .map_err(|error| BackendError::io("watch", &snapshots, error))?;
        taken.and(unchanged)?;
        if quiesce.has_expired() {
            return Err(BackendError::io("take a snapshot of", live, io::ErrorKind::TimedOut));
        }
        Ok(Stage { path, parts })
    }

    /// Makes a snapshot with ordinary directories from the result of [`Self::stage`].
    pub(super) fn complete(&self, work: &mut Work, stage: &Stage, guid: &Guid) -> Result<PathBuf> {
        let staged = self.path(STAGED);
        subvolume::destroy(&staged)?;
        subvolume::rename(&stage.path, &staged)?;
        let record = self.record();
        if record.limit_bytes.is_some() {
            // It has inherited the limit, which it may exceed.
            subvolume::limit(&staged, None)?;
        }
        if let Some(split) = record.split() {
            crate::btrfs::log::reveal(&staged, split)?;
        }
        stage.parts.copy_into(&staged, &self.path("live"))?;
        let info = subvolume::info(&staged)?;
        let mut stages = locked(&self.stages);
        stages.retain(|guid, _| record.anywhere(guid).is_ok());
        stages.insert(*guid, info);
        drop(stages);
        let path = self.keep_as(&staged, guid)?;
        work.nested = stage.parts.captured_in(*guid);
        Ok(path)
    }

    /// Snapshots the live subvolume, to which nothing writes, for a branch. If its log is lost, the branch has the
    /// placeholder.
    pub(super) fn keep_stopped(&self, work: &mut Work, guid: &Guid) -> Result<PathBuf> {
        if self.catch_up_log(work)? && self.needs_staging()? {
            let stage = self.stage(work, &Still)?;
            return self.complete(work, &stage, guid);
        }
        self.keep_with_nested(&self.path("live"), guid)
    }

    /// Snapshots a subvolume, to which nothing writes, with the files of those that are nested in it.
    pub(in crate::btrfs) fn keep_with_nested(&self, source: &Path, guid: &Guid) -> Result<PathBuf> {
        if !subvolume::has_inner(source)? {
            return self.keep_as(source, guid);
        }
        let snapshots = self.path("snapshots");
        let staging = snapshots.join(STAGING);
        subvolume::destroy(&staging)?;
        let parts = Parts::take(source, &snapshots)?;
        subvolume::snapshot(source, &staging, false)?;
        if self.record().limit_bytes.is_some() {
            subvolume::limit(&staging, None)?;
        }
        parts.copy_into(&staging, source)?;
        let path = self.keep_as(&staging, guid)?;
        subvolume::destroy(&staging)?;
        Ok(path)
    }

    /// Describes a snapshot as if it had been taken of the live subvolume directly, if this process staged it.
    /// That lets a scan skip what two snapshots share.
    pub(in crate::btrfs) fn origin(&self, guid: &Guid, snapshot: &File) -> io::Result<ioctl::Info> {
        let info = ioctl::info(snapshot)?;
        let stage = locked(&self.stages).get(guid).copied();
        Ok(stage.filter(|stage| stage.uuid == info.parent).unwrap_or(info))
    }
}
