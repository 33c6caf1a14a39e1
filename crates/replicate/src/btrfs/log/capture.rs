//! Snapshots of a split volume. They hold an ordinary directory, which the live subvolume never does.
//!
//! ```text
//!   log ──mirror──► live ──snapshot──► staged ──put the mirror in place, snapshot──► snapshots/<guid>
//!       └── writers are frozen ────┘
//! ```

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use flocker_base::sync::locked;

use super::placeholder::Place;
use crate::btrfs::record::Split;
use crate::btrfs::snapshot::once_created;
use crate::btrfs::volume::{STAGED, Volume, Work};
use crate::btrfs::{ioctl, subvolume};
use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::fs::mirror::{Freshness, Mirror, Target};
use crate::fs::path::vanished;
use crate::hooks::{Frozen, Quiesce, Still};
use crate::model::Guid;

/// The log is mirrored at most so often before the freeze, until a pass writes less than [`SHORT_PASS_BYTES`].
const MAX_PASSES: usize = 3;
const SHORT_PASS_BYTES: u64 = 1024 * 1024;
/// The most that is read while a service is frozen, apart from the largest file: 16 of PostgreSQL's segments.
const MAX_FROZEN_BYTES: u64 = 256 << 20;

/// Both copies of a log.
pub(super) struct Log {
    pub(super) outside: Root,
    mirror: Root,
}

impl Volume {
    /// `None` if the log or its placeholder is gone.
    pub(super) fn find_log(&self, split: &Split) -> Result<Option<Log>> {
        let path = self.logs.join(&split.id);
        let opened = Root::open(&path).and_then(|outside| {
            Ok(Log { outside, mirror: Place::find(&self.path("live"), split)?.mirror()? })
        });
        match opened {
            Err(error) if vanished(&error) => Ok(None),
            other => other.map(Some).map_err(|error| BackendError::io("open the log", path, error)),
        }
    }

    pub(super) fn open_log(&self, split: &Split) -> Result<Log> {
        self.find_log(split)?.ok_or_else(|| {
            let why = "it is missing, or its place in the volume was changed by hand: put it back, or \
                       roll the volume back to a snapshot";
            let error = io::Error::new(io::ErrorKind::NotFound, why);
            BackendError::io("use the log directory", self.logs.join(&split.id), error)
        })
    }

    /// See [`Self::beyond_limit`] for `raised`.
    pub(super) fn update_mirror(
        &self,
        work: &mut Work,
        log: &Log,
        raised: Option<u64>,
    ) -> Result<u64> {
        let flush = |file: File| ioctl::settle(&[file.into()]);
        let target = Target { root: &log.mirror, sparse: true, flush };
        self.beyond_limit(raised, || work.mirror.update(&log.outside, &target))
    }

    /// Repeats a write that failed for lack of space, with a higher size limit or none. The service has already
    /// committed to its log, so the limit must not keep that from replicas.
    pub(super) fn beyond_limit<T>(
        &self,
        raised: Option<u64>,
        mut write: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        match (write(), self.record().limit_bytes) {
            (Err(BackendError::Full { .. }), Some(limit)) => {
                let live = self.path("live");
                subvolume::limit(&live, raised)?;
                let written = write();
                subvolume::limit(&live, Some(limit))?;
                written
            }
            (written, _) => written,
        }
    }

    /// Whether the log may hold something that the live subvolume lacks.
    pub(in crate::btrfs) fn log_may_have_changed(&self, work: &mut Work) -> bool {
        let record = self.record();
        let Some(split) = record.split() else { return false };
        let Ok(outside) = Root::open(&self.logs.join(&split.id)) else { return true };
        match work.mirror.freshness(&outside) {
            Ok(Freshness::Current) => false,
            // Otherwise a hook that writes before each snapshot would cause the next one.
            Ok(Freshness::Unsettled) => !self.catch_up_log(work).unwrap_or(false),
            Ok(Freshness::Changed) | Err(_) => true,
        }
    }

    /// Brings the mirror up to date, if there is one. Returns `false` if the log is missing.
    pub(in crate::btrfs) fn catch_up_log(&self, work: &mut Work) -> Result<bool> {
        let record = self.record();
        let Some(split) = record.split() else { return Ok(true) };
        let Some(log) = self.find_log(split)? else { return Ok(false) };
        self.update_mirror(work, &log, None).map(|_written| true)
    }

    /// Takes a writable snapshot whose mirror and other files are of one instant. Freezes exactly once.
    pub(in crate::btrfs) fn stage(
        &self,
        work: &mut Work,
        split: &Split,
        quiesce: &dyn Quiesce,
    ) -> Result<PathBuf> {
        let log = self.open_log(split)?;
        let live = self.path("live");
        let snapshots = self.path("snapshots");
        // The record does not name it, so one that is left behind is removed as a stray.
        let staging = snapshots.join("staging");
        subvolume::destroy(&staging)?;
        // A log that grows without end must not fill the pools of all replicas.
        let raised = self.record().limit_bytes.map(|limit| limit.saturating_mul(2));
        for _ in 0..MAX_PASSES {
            let written = self.update_mirror(work, &log, raised)?;
            subvolume::info_by_now(&live)?;
            if written < SHORT_PASS_BYTES {
                break;
            }
        }
        let frozen = Frozen::new(quiesce);
        let is_stopped = frozen.holds() || quiesce.is_idle();
        if !quiesce.is_idle() {
            require_short_freeze(&work.mirror, &log.outside)?;
        }
        self.update_mirror(work, &log, raised)?;
        // A freeze can fail or be cut short, and a writer can start during it. So the log itself is checked.
        let verify = || {
            let unchanged = require_unchanged(&work.mirror, &log.outside, is_stopped);
            drop(frozen);
            unchanged
        };
        let take = || subvolume::snapshot(&live, &staging, false);
        let (taken, unchanged) = File::open(&snapshots)
            .and_then(|directory| once_created(&directory, take, verify))
            .map_err(|error| BackendError::io("watch", &snapshots, error))?;
        taken.and(unchanged)?;
        if quiesce.has_expired() {
            return Err(BackendError::io("take a snapshot of", live, io::ErrorKind::TimedOut));
        }
        Ok(staging)
    }

    /// Makes a snapshot with an ordinary log directory from the result of [`Self::stage`].
    pub(in crate::btrfs) fn complete(
        &self,
        split: &Split,
        staging: &Path,
        guid: &Guid,
    ) -> Result<PathBuf> {
        let staged = self.path(STAGED);
        subvolume::destroy(&staged)?;
        subvolume::rename(staging, &staged)?;
        if self.record().limit_bytes.is_some() {
            // It has inherited the limit, which it may exceed.
            subvolume::limit(&staged, None)?;
        }
        let revealed = Place::find(&staged, split).and_then(|place| {
            place.reveal()?;
            if place.is_revealed()? { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
        });
        revealed.map_err(|error| BackendError::io("put back the log in", &staged, error))?;
        let stage = subvolume::info(&staged)?;
        let record = self.record();
        let mut stages = locked(&self.stages);
        stages.retain(|guid, _| record.anywhere(guid).is_ok());
        stages.insert(*guid, stage);
        drop(stages);
        self.keep_as(&staged, guid)
    }

    /// Snapshots the live subvolume, to which nothing writes, for a branch. If its log is missing, the branch has the
    /// placeholder.
    pub(in crate::btrfs) fn keep_stopped(&self, work: &mut Work, guid: &Guid) -> Result<PathBuf> {
        match self.record().split() {
            Some(split) if self.catch_up_log(work)? => {
                let staging = self.stage(work, split, &Still)?;
                self.complete(split, &staging, guid)
            }
            _ => self.keep_as(&self.path("live"), guid),
        }
    }

    /// Describes a snapshot as if it had been taken of the live subvolume directly, if this process staged it.
    /// That lets a scan skip what two snapshots share.
    pub(in crate::btrfs) fn origin(&self, guid: &Guid, snapshot: &File) -> io::Result<ioctl::Info> {
        let info = ioctl::info(snapshot)?;
        let stage = locked(&self.stages).get(guid).copied();
        Ok(stage.filter(|stage| stage.uuid == info.parent).unwrap_or(info))
    }
}

/// Fails if a running service would have to wait long for the mirror.
fn require_short_freeze(mirror: &Mirror, log: &Root) -> Result<()> {
    let sizes = mirror.pending(log)?;
    let largest = sizes.iter().copied().max().unwrap_or(0);
    if sizes.into_iter().fold(0, u64::saturating_add) - largest <= MAX_FROZEN_BYTES {
        return Ok(());
    }
    let error =
        io::Error::new(io::ErrorKind::ResourceBusy, "it is written faster than it can be copied");
    Err(BackendError::io("copy the log", log.display(b""), error))
}

/// Fails if the log was written to since the last update. Unless its writers are stopped, that must be certain.
pub(super) fn require_unchanged(mirror: &Mirror, log: &Root, is_stopped: bool) -> Result<()> {
    match mirror.freshness(log)? {
        Freshness::Current => Ok(()),
        Freshness::Unsettled if is_stopped => Ok(()),
        _ => {
            let why = "a process that could not be paused is writing to it";
            let error = io::Error::new(io::ErrorKind::ResourceBusy, why);
            Err(BackendError::io("copy the log", log.display(b""), error))
        }
    }
}
