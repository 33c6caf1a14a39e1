//! The copy of a log that is to become the outside copy. A replica fills it from its snapshots, so that little is
//! left to copy when it takes over. A former master begins with the log that it had.
//!
//! It is only a cache, and may be deleted at any time. A split compares it with the live log before it is used.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use flocker_base::VolumeId;
use flocker_base::sync::locked;
use rustix::fs::{AtFlags, StatxAttributes, StatxFlags, statx};

use super::original::bytes_of;
use super::{INCOMPLETE, each, set_aside};
use crate::btrfs::extents;
use crate::btrfs::volume::Volume;
use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::fs::mirror::{Mirror, Source, Target};
use crate::fs::page_cache;
use crate::fs::scan::{self, SeenKind};

/// The most that is copied in advance at once.
const MAX_GIB: u64 = 16;

pub(super) fn path(logs: &Path, volume: VolumeId) -> PathBuf {
    logs.join(format!("{INCOMPLETE}{volume}"))
}

pub(super) fn remove(logs: &Path, volume: VolumeId) -> Result<()> {
    let path = path(logs, volume);
    match fs::remove_dir_all(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(BackendError::io("remove", path, error))
        }
        _ => Ok(()),
    }
}

/// Removes the copies of volumes that are gone.
pub(in crate::btrfs) fn remove_strays(logs: &Path, volumes: &Path) {
    for entry in fs::read_dir(logs).into_iter().flatten().flatten() {
        let name = entry.file_name();
        if let Some(id) = name.to_str().and_then(|name| name.strip_prefix(INCOMPLETE))
            && let Ok(volume) = id.parse()
            && !volumes.join(id).exists()
            && let Err(error) = remove(logs, volume)
        {
            tracing::warn!(%volume, %error, "cannot remove an unused copy of a log");
        }
    }
}

impl Volume {
    /// Takes neither the work lock nor that of incoming streams.
    pub(in crate::btrfs) fn prefill_log(&self, log: Option<&Path>) -> Result<()> {
        let Some(log) = log else { return self.remove_prefilled() };
        let mut copied = locked(&self.prefilled);
        if self.record().log.is_some() {
            return Ok(());
        }
        let filled = self.fill_from_snapshot(&mut copied, log);
        drop(copied);
        if matches!(filled, Err(BackendError::Full { .. } | BackendError::Unsupported { .. })) {
            // The node's own services need the room more.
            self.remove_prefilled()?;
        }
        filled
    }

    pub(super) fn remove_prefilled(&self) -> Result<()> {
        let mut copied = locked(&self.prefilled);
        *copied = Mirror::default();
        remove(&self.logs, self.id)
    }

    /// Turns a former master's log into the copy, which it would otherwise write again as a replica.
    pub(super) fn keep_as_prefilled(&self, outside: &Path) -> Result<()> {
        let Ok(root) = Root::open(outside) else { return Ok(()) };
        // After a failed write, the page cache may hold what the disk has lost.
        each(&Source::new(&root, &[]), SeenKind::File, "open", |file| {
            page_cache::forget(file);
            Ok(())
        })?;
        set_aside(outside, &path(&self.logs, self.id))
    }

    pub(super) fn prefilled_bytes(&self) -> u64 {
        let root = Root::open(&path(&self.logs, self.id));
        root.ok().and_then(|root| scan::walk(&root).ok()).map_or(0, |all| bytes_of(&all))
    }

    /// Brings a copy that exists up to the newest snapshot, which the live log usually equals. Only a snapshot tells
    /// which pieces have changed.
    pub(super) fn catch_up_prefilled(&self, log: &Path) {
        if self.prefilled_bytes() > 0
            && let Err(error) = self.prefill_log(Some(log))
        {
            tracing::debug!(volume = %self.id, %error, "cannot copy the log from a snapshot");
        }
    }

    fn fill_from_snapshot(&self, copied: &mut Mirror, log: &Path) -> Result<()> {
        let newest = self.record().newest().map(|info| self.snapshot_path(&info.guid));
        let Some(snapshot) = newest else { return Ok(()) };
        let Some(original) = self.find_original(&snapshot, log)? else { return Ok(()) };
        self.check_suitable(&snapshot, log, &original.all, MAX_GIB)?;
        self.fill(
            copied,
            &Source { fingerprints: Some(extents::fingerprints), ..original.source() },
        )
    }

    /// Makes the copy equal to this log, durably, apart from its directories.
    pub(super) fn fill(&self, copied: &mut Mirror, source: &Source<'_>) -> Result<()> {
        let path = path(&self.logs, self.id);
        let root = fs::create_dir_all(&path)
            .and_then(|()| Root::open(&path))
            .map_err(|error| BackendError::io("create", &path, error))?;
        // A write into a hole would make each sync commit the file system's journal.
        let target = Target { root: &root, prefix: b"", sparse: false, flush: |file| sync(&file) };
        copied.update(source, &target).map(drop)
    }
}

fn sync(file: &File) -> io::Result<()> {
    // MariaDB would write such a log through a mapping, which leaves no trace in the file's times.
    let found = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::empty())?;
    if found.stx_attributes.contains(StatxAttributes::DAX) {
        return Err(io::Error::new(io::ErrorKind::Unsupported, "it is on persistent memory"));
    }
    file.sync_all()
}
