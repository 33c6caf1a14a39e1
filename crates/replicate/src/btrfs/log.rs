//! Keeps a database's log on the node's own file system, where a sync costs less (docs/adr/0055). The log is one
//! directory of a writable volume, as below, or InnoDB's files (`links`).
//!
//! ```text
//!   <logs>/<volume>-<suffix>             the log; it is mounted on the placeholder
//!   live/pg_wal                          the placeholder: immutable, and without a log in it
//!   live/pg_wal/stale-copy-do-not-use    the mirror, which each snapshot has as `pg_wal`
//! ```
//!
//! Invariants:
//! - The live subvolume has files at the log's path only while they are current.
//! - The outside copy is mounted only while the record says that it is the current one.
//! - A copy that is older than the log was is neither mounted nor mirrored (`age`).
//! - It is deleted only when the record says that it is not. A copy that no record names is never deleted.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use flocker_base::sync::locked;
use flocker_base::{VolumeId, durable};

use self::place::{Place, Usage};
use super::record::{Live, Record, Split};
use super::volume::{STAGED, Volume, Work};
use super::{BtrfsBackend, subvolume};
use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::fs::mirror::{self, Mirror, Source};
use crate::fs::scan::{self, SeenKind};
use crate::fs::{path, reserve, writers};
use crate::model::short_guid;

mod age;
mod capture;
mod links;
mod original;
mod place;
mod placeholder;
mod prefill;

pub(super) use age::Watch;
pub(super) use capture::reveal;
pub(super) use original::is_on_suitable_file_system;
pub(super) use prefill::remove_strays;

/// The most that is copied while a service waits to start.
const MAX_GIB: u64 = 2;
/// Begins the name of a copy that is being made or deleted, so that nobody takes it for the log.
const INCOMPLETE: &str = ".incomplete-";

impl Volume {
    /// The log's path in the volume, while it is split.
    pub(super) fn log_directory(&self) -> Result<Option<PathBuf>> {
        let record = self.record();
        let live = self.path("live");
        let found = record.split().map(|split| place::path(&live, split)).transpose();
        found.map_err(|error| BackendError::io("find the log in", live, error))
    }

    pub(super) fn split_log(&self, log: &Path) -> Result<bool> {
        self.parent_and_name(log)?;
        if self.stays_split(log)? {
            return self.mount_log().map(|()| true);
        }
        // A new master's first snapshot holds the work lock about now, and this does not need it.
        self.catch_up_prefilled(log);
        let mut work = self.work();
        self.join_log(&mut work)?;
        self.writable()?;
        let live = self.path("live");
        let Some(original) = self.find_original(&live, log)? else { return Ok(false) };
        self.check_suitable(&live, log, &original.all, MAX_GIB)?;
        let source = original.source();
        require_unused(&source)?;
        let info = subvolume::info(&live)?;
        let split = Split {
            id: format!("{}-{}-{}", self.id, short_guid(&info.uuid), info.generation),
            parent_inode: original.parent_inode,
            name: original.name.clone(),
            inode: original.all.first().map_or(0, |first| first.signature.ino),
            is_outside: false,
            files: original.files.clone(),
        };
        if subvolume::exists(&self.logs.join(&split.id))? {
            let exists = io::ErrorKind::AlreadyExists;
            return Err(BackendError::io("create", self.logs.join(&split.id), exists));
        }
        self.commit_log(&mut work, Some(split.clone()))?;
        if let Err(error) = self.move_outside(&mut work, &source, split) {
            if let Err(error) = self.finish_join(&mut work) {
                tracing::warn!(volume = %self.id, %error, "cannot undo the split of a log yet");
            }
            return Err(error);
        }
        self.mount_log().map(|()| true)
    }

    fn stays_split(&self, log: &Path) -> Result<bool> {
        let record = self.record();
        let Some(split) = record.split() else { return Ok(false) };
        // A log whose disk is full returns to the pool.
        let is_full = reserve::room(&self.logs).is_ok_and(|room| room == 0);
        let is_linked = split.files.is_empty() || self.log_usage(split)? == Usage::InUse;
        Ok(!is_full && is_linked && self.log_directory()?.as_deref() == Some(log))
    }

    fn log_usage(&self, split: &Split) -> Result<Usage> {
        self.at_place(split, "inspect the log in", |place| place.usage())
    }

    fn move_outside(&self, work: &mut Work, source: &Source<'_>, split: Split) -> Result<()> {
        if source.files.is_empty() {
            scan::unlock_all(source.root);
        }
        let mut prefilled = locked(&self.prefilled);
        let mut copied = std::mem::take(&mut *prefilled);
        self.fill(&mut copied, source)?;
        let path = prefill::path(&self.logs, self.id);
        let outside = Root::open(&path).map_err(|error| BackendError::io("open", &path, error))?;
        each(&Source::new(&outside, &[]), SeenKind::Folder, "sync", File::sync_all)?;
        fs::rename(&path, self.logs.join(&split.id))
            .map_err(|error| BackendError::io("rename", &path, error))?;
        drop(prefilled);
        durable::sync_parent(&path)?;
        durable::sync_parent(&self.logs)?;
        require_unused(source)?;
        capture::require_unchanged(&copied, source, true)?;
        self.at_place(&split, "set aside the log in", |place| place.hide())?;
        subvolume::flush(self.folder())?;
        work.mirror = Mirror::of_equal(&Source::new(&outside, source.files))?;
        self.commit_log(work, Some(Split { is_outside: true, ..split }))
    }

    /// Ends the split if the service has made a new log in the pool, as InnoDB does to resize or upgrade it.
    pub(super) fn join_replaced_log(&self, work: &mut Work) {
        let record = self.record();
        let Some(split) = record.split().filter(|split| !split.files.is_empty()) else { return };
        if self.log_usage(split).is_ok_and(|usage| usage == Usage::Replaced)
            && let Err(error) = self.join_log(work)
        {
            tracing::debug!(volume = %self.id, %error, "cannot remove a replaced log yet");
        }
    }

    pub(super) fn join_log(&self, work: &mut Work) -> Result<()> {
        let record = self.record();
        if let Some(split) = record.split() {
            let log = self.open_log(split)?;
            require_unused(&log.source())?;
            // The original is about to be deleted, so every byte is compared.
            work.mirror = Mirror::default();
            self.update_mirror(work, &log, None)?;
            subvolume::flush(self.folder())?;
            require_unused(&log.source())?;
            capture::require_unchanged(&work.mirror, &log.source(), true)?;
            // A commit that fails may still reach the disk, so the outside copy is given up first.
            let mut joined = Record::clone(&record);
            joined.log = Some(Split { is_outside: false, ..split.clone() });
            self.show(work, joined);
        }
        self.finish_join(work)
    }

    /// Completes a join, or undoes an unfinished split. Does nothing in any other state.
    pub(super) fn finish_join(&self, work: &mut Work) -> Result<()> {
        let record = self.record();
        let Some(split) = record.joining() else { return Ok(()) };
        self.unmount_log(split)?;
        if matches!(record.live, Live::Writable { .. }) {
            self.commit_log(work, Some(split.clone()))?;
            self.beyond_limit(None, || {
                self.at_place(split, "put back the log in", |place| place.reveal())
            })?;
            subvolume::flush(self.folder())?;
        }
        subvolume::destroy(&self.path(STAGED))?;
        self.remove_prefilled()?;
        if record.live == Live::Standing {
            self.keep_as_prefilled(&self.logs.join(&split.id))?;
        }
        remove(&self.logs, split)?;
        self.commit_log(work, None)
    }

    /// Repairs what a crash may have left: a raised size limit, or an unfinished split or join.
    pub(super) fn recover_log(&self, work: &mut Work) -> Result<()> {
        let record = self.record();
        let is_writable = matches!(record.live, Live::Writable { .. });
        if is_writable && record.log.is_some() && record.limit_bytes.is_some() {
            subvolume::limit(&self.path("live"), record.limit_bytes)?;
        }
        self.finish_join(work)
    }

    /// Ends the split in a record that gives up the live subvolume, whose content a snapshot has by now.
    /// Call [`Self::finish_join`] after the commit.
    pub(super) fn release_log(&self, record: &mut Record) -> Result<()> {
        let Some(split) = record.split().cloned() else { return Ok(()) };
        if let Ok(log) = self.find_log(&split)? {
            require_unused(&log.source())?;
            record.log = Some(Split { is_outside: false, ..split });
        } else {
            tracing::error!(
                volume = %self.id, log = %self.logs.join(&split.id).display(),
                "the volume's log is lost: its other files are kept as a branch"
            );
            self.unmount_log(&split)?;
            subvolume::destroy(&self.path(STAGED))?;
            record.log = None;
        }
        Ok(())
    }

    /// Mounts the log of a split volume, unless it is mounted. Does not wait for the work lock.
    pub(super) fn mount_log(&self) -> Result<()> {
        let _mounting = locked(&self.mounting);
        let record = self.record();
        let Some(split) = record.split() else { return Ok(()) };
        let outside = self.logs.join(&split.id);
        if place::find(&self.path("live"), split).is_ok_and(|place| place.shows(&outside)) {
            return Ok(());
        }
        self.open_log(split)?;
        self.at_place(split, "mount the log in", |place| place.mount(&outside))
    }

    fn unmount_log(&self, split: &Split) -> Result<()> {
        let _mounting = locked(&self.mounting);
        unmount(self.folder(), split)
    }

    fn commit_log(&self, work: &mut Work, log: Option<Split>) -> Result<()> {
        let mut record = Record::clone(&self.record());
        record.log = log;
        self.commit(work, record)
    }

    fn at_place<T>(
        &self,
        split: &Split,
        action: &'static str,
        work: impl FnOnce(&dyn Place) -> io::Result<T>,
    ) -> Result<T> {
        let live = self.path("live");
        place::find(&live, split)
            .and_then(|place| work(&*place))
            .map_err(|error| BackendError::io(action, &live, error))
    }
}

impl BtrfsBackend {
    /// Tells the operator of logs that no record names.
    pub(super) fn orphaned_logs(&self, volumes: &[VolumeId]) -> Option<String> {
        let is_owned = |name: &str| {
            let owner = volumes.iter().find(|id| name.starts_with(&id.to_string()));
            owner.is_some_and(|id| match self.volume(*id) {
                Ok(volume) => volume.record().log.as_ref().is_some_and(|log| log.id == name),
                Err(_) => true,
            })
        };
        let orphan = fs::read_dir(&self.logs).ok()?.flatten().find(|entry| {
            let name = entry.file_name().to_string_lossy().into_owned();
            // A join may have removed it since it was listed.
            !name.starts_with(INCOMPLETE)
                && name != "lost+found"
                && !is_owned(&name)
                && entry.path().exists()
        })?;
        Some(format!(
            "the log directory {} belongs to no volume, and may hold commits that were never \
             replicated: copy out what you need, then remove it",
            orphan.path().display()
        ))
    }
}

/// Removes the log of a volume that is being destroyed.
pub(super) fn destroy(folder: &Path, logs: &Path) -> Result<()> {
    // The record may be gone already, but then so is the log.
    let Ok(Some(record)) = Record::load(folder) else { return Ok(()) };
    prefill::remove(logs, record.volume)?;
    let Some(split) = record.log else { return Ok(()) };
    unmount(folder, &split)?;
    remove(logs, &split)
}

fn unmount(folder: &Path, split: &Split) -> Result<()> {
    let live = folder.join("live");
    match place::find(&live, split).and_then(|place| place.unmount()) {
        Err(error) if !path::vanished(&error) => {
            Err(BackendError::io("unmount the log in", live, error))
        }
        _ => Ok(()),
    }
}

fn incomplete(logs: &Path, split: &Split) -> PathBuf {
    logs.join(format!("{INCOMPLETE}{}", split.id))
}

fn remove(logs: &Path, split: &Split) -> Result<()> {
    let outside = logs.join(&split.id);
    let doomed = incomplete(logs, split);
    set_aside(&outside, &doomed)?;
    if subvolume::exists(&doomed)? {
        fs::remove_dir_all(&doomed).map_err(|error| BackendError::io("remove", &outside, error))?;
        durable::sync_parent(&doomed)?;
    }
    Ok(())
}

/// Durably gives the outside copy, if there is one, a name that begins with [`INCOMPLETE`].
fn set_aside(outside: &Path, to: &Path) -> Result<()> {
    if subvolume::exists(outside)? {
        let failed = |error| BackendError::io("remove", outside, error);
        scan::unlock_all(&Root::open(outside).map_err(failed)?);
        fs::rename(outside, to).map_err(failed)?;
        durable::sync_parent(to)?;
    }
    Ok(())
}

/// A process that has a file open would go on writing to the copy that is given up.
fn require_unused(log: &Source<'_>) -> Result<()> {
    each(log, SeenKind::File, "move", |file| {
        if writers::exist(file) {
            let why = "a process has it open for writing: stop that process first";
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, why));
        }
        Ok(())
    })
}

/// Visits the regular files, or the directories.
fn each(
    log: &Source<'_>,
    kind: SeenKind,
    action: &'static str,
    visit: fn(&File) -> io::Result<()>,
) -> Result<()> {
    for seen in log.walk()?.iter().filter(|seen| seen.kind == kind) {
        mirror::open(log.root, &seen.path)
            .and_then(|file| visit(&file))
            .map_err(|error| BackendError::io(action, log.root.display(&seen.path), error))?;
    }
    Ok(())
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}
