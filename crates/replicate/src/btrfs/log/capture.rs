//! Keeps the mirror of a split log up to date, for the snapshots that `snapshot::staging` takes. A log that is lost
//! is never mirrored.

use std::fs::File;
use std::io;
use std::path::Path;

use super::place::{self, Usage};
use crate::btrfs::record::Split;
use crate::btrfs::volume::{Volume, Work};
use crate::btrfs::{ioctl, subvolume};
use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::fs::mirror::{Freshness, Mirror, Source, Target};
use crate::fs::path::vanished;
use crate::fs::remains;

/// The log is mirrored at most so often before the freeze, until a pass writes less than [`SHORT_PASS_BYTES`].
const MAX_PASSES: usize = 3;
const SHORT_PASS_BYTES: u64 = 1024 * 1024;

/// Both copies of a log.
pub(in crate::btrfs) struct Log {
    pub(in crate::btrfs) outside: Root,
    files: Vec<Vec<u8>>,
    mirror: Root,
    mirror_prefix: Vec<u8>,
}

impl Log {
    pub(super) fn source(&self) -> Source<'_> {
        Source::new(&self.outside, &self.files)
    }

    /// See [`require_unchanged`].
    pub(in crate::btrfs) fn require_mirrored(&self, work: &Work, is_stopped: bool) -> Result<()> {
        require_unchanged(&work.mirror, &self.source(), is_stopped)
    }
}

/// Why a split log cannot be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Lost {
    #[error("it is missing, or its place in the volume was changed by hand")]
    Missing,
    #[error("it was replaced while it was in use")]
    Replaced,
    #[error("it is not the log that was last written, but an older copy or another directory")]
    Outdated,
}

impl Volume {
    pub(super) fn find_log(&self, split: &Split) -> Result<std::result::Result<Log, Lost>> {
        let path = self.logs.join(&split.id);
        let opened = Root::open(&path).and_then(|outside| {
            let place = place::find(&self.path("live"), split)?;
            let is_replaced = place.shows_another(&outside)?;
            let (mirror, mirror_prefix) = place.mirror()?;
            let log = Log { outside, files: split.files.clone(), mirror, mirror_prefix };
            Ok((log, is_replaced))
        });
        let is_data_deleted = || self.is_data_deleted(split);
        match opened {
            Err(error) if vanished(&error) => Ok(Err(Lost::Missing)),
            Err(error) => Err(BackendError::io("open the log", path, error)),
            Ok((_, true)) => Ok(Err(Lost::Replaced)),
            Ok((log, _)) if self.is_log_current(split, &log.outside, is_data_deleted)? => {
                Ok(Ok(log))
            }
            Ok(_) => Ok(Err(Lost::Outdated)),
        }
    }

    /// Whether the files beside the log are gone. A log that never had any, such as Redis's, is all the data.
    fn is_data_deleted(&self, split: &Split) -> bool {
        let usage = |subvolume: &Path| place::find(subvolume, split).ok()?.usage().ok();
        let newest = self.record().newest().map(|info| self.snapshot_path(&info.guid));
        usage(&self.path("live")) == Some(Usage::Cleared)
            && newest.and_then(|path| usage(&path)) == Some(Usage::InUse)
    }

    pub(in crate::btrfs) fn open_log(&self, split: &Split) -> Result<Log> {
        self.find_log(split)?.map_err(|lost| {
            let error = io::Error::new(io::ErrorKind::NotFound, lost);
            BackendError::io("use the log directory", self.logs.join(&split.id), error)
        })
    }

    /// The error that says why the volume's log is lost, if it is.
    pub(in crate::btrfs) fn lost_log(&self) -> Result<Option<BackendError>> {
        let record = self.record();
        let Some(split) = record.split() else { return Ok(None) };
        let log = match self.find_log(split)? {
            Ok(log) => log,
            Err(lost) => {
                return Ok(Some(remains::lost(&self.logs.join(&split.id), &lost.to_string())));
            }
        };
        // A full pool must not stop the service.
        if let Err(error) = self.save_log_age(&log.outside) {
            tracing::debug!(volume = %self.id, %error, "cannot record the age of the log");
        }
        Ok(None)
    }

    /// See [`Self::beyond_limit`] for `raised`.
    pub(super) fn update_mirror(
        &self,
        work: &mut Work,
        log: &Log,
        raised: Option<u64>,
    ) -> Result<u64> {
        let flush = |file: File| ioctl::settle(&[file.into()]);
        let target = Target { root: &log.mirror, prefix: &log.mirror_prefix, sparse: true, flush };
        self.beyond_limit(raised, || work.mirror.update(&log.source(), &target))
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
        match work.mirror.freshness(&Source::new(&outside, &split.files)) {
            Ok(Freshness::Current) => false,
            // Otherwise a hook that writes before each snapshot would cause the next one.
            Ok(Freshness::Unsettled) => !self.catch_up_log(work).unwrap_or(false),
            Ok(Freshness::Changed) | Err(_) => true,
        }
    }

    /// Brings the mirror up to date, if there is one. Returns `false` if the log is lost.
    pub(in crate::btrfs) fn catch_up_log(&self, work: &mut Work) -> Result<bool> {
        let record = self.record();
        let Some(split) = record.split() else { return Ok(true) };
        let Ok(log) = self.find_log(split)? else { return Ok(false) };
        self.update_mirror(work, &log, None).map(|_written| true)
    }

    /// Mirrors the log while its service runs, until little is left.
    pub(in crate::btrfs) fn mirror_most(&self, work: &mut Work, log: &Log) -> Result<()> {
        for _ in 0..MAX_PASSES {
            let written = self.update_mirror(work, log, self.raised_limit())?;
            subvolume::info_by_now(&self.path("live"))?;
            if written < SHORT_PASS_BYTES {
                break;
            }
        }
        Ok(())
    }

    /// Mirrors what is left while its service is frozen. That is what it has written since the last pass began, so a
    /// service that writes faster than the pool can follow is slowed to that rate.
    pub(in crate::btrfs) fn mirror_rest(&self, work: &mut Work, log: &Log) -> Result<()> {
        self.update_mirror(work, log, self.raised_limit()).map(drop)
    }

    /// A log that grows without end must not fill the pools of all replicas.
    fn raised_limit(&self) -> Option<u64> {
        self.record().limit_bytes.map(|limit| limit.saturating_mul(2))
    }
}

/// Puts the mirror in the log's place, in a writable snapshot of the live subvolume.
pub(in crate::btrfs) fn reveal(staged: &Path, split: &Split) -> Result<()> {
    let revealed = place::find(staged, split).and_then(|place| {
        place.reveal()?;
        if place.is_revealed()? { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
    });
    revealed.map_err(|error| BackendError::io("put back the log in", staged, error))
}

/// Fails if the log was written to since the last update. Unless its writers are stopped, that must be certain.
pub(super) fn require_unchanged(mirror: &Mirror, log: &Source<'_>, is_stopped: bool) -> Result<()> {
    match mirror.freshness(log)? {
        Freshness::Current => Ok(()),
        Freshness::Unsettled if is_stopped => Ok(()),
        _ => {
            let why = "a process that could not be paused is writing to it";
            let error = io::Error::new(io::ErrorKind::ResourceBusy, why);
            Err(BackendError::io("copy the log", log.root.display(b""), error))
        }
    }
}
