//! Keeps one directory of a writable volume, a database's log, on the node's own file system, where a sync costs
//! less (docs/adr/0055).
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
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use flocker_base::sync::locked;
use flocker_base::{VolumeId, durable};

use self::placeholder::Place;
use super::record::{Live, Record, Split};
use super::volume::{STAGED, Volume, Work};
use super::{BtrfsBackend, subvolume};
use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::fs::mirror::{self, Mirror, Target};
use crate::fs::scan::{self, Seen, SeenKind};
use crate::fs::{page_cache, path, reserve, writers};
use crate::model::short_guid;

mod age;
mod capture;
mod placeholder;

pub(super) use age::Watch;
pub(super) use capture::reveal;

/// A service waits while its log is copied.
const MAX_GIB: u64 = 2;
const MAX_FILES: usize = 10_000;
/// A log needs this much room to grow, or a tenth of its disk. It is PostgreSQL's default `max_wal_size`.
const GROWTH_BYTES: u64 = 1 << 30;
/// Begins the name of a copy that is being made or deleted, so that nobody takes it for the log.
const INCOMPLETE: &str = ".incomplete-";
/// ext4, XFS, tmpfs and overlayfs, for which [`writers::wait`] holds. On btrfs there is nothing to gain.
const FILE_SYSTEMS: [u32; 4] = [0xEF53, 0x5846_5342, 0x0102_1994, 0x794C_7630];

impl Volume {
    /// The log's path in the volume, while it is split.
    pub(super) fn log_directory(&self) -> Result<Option<PathBuf>> {
        let record = self.record();
        let Some(split) = record.split() else { return Ok(None) };
        Ok(Some(self.at_place(split, "find the log in", |place| Ok(place.path()))?))
    }

    pub(super) fn split_log(&self, directory: &Path) -> Result<bool> {
        let bytes = directory.as_os_str().as_bytes();
        let (parent, name) = path::check_path(bytes)
            .and_then(|()| path::split(bytes).ok_or("the path is empty"))
            .map_err(|why| self.unsuitable(directory, why))?;
        // A log whose disk is full returns to the pool.
        let is_full = reserve::room(&self.logs).is_ok_and(|room| room == 0);
        if !is_full && self.log_directory()?.as_deref() == Some(directory) {
            return self.mount_log().map(|()| true);
        }
        let mut work = self.work();
        self.join_log(&mut work)?;
        self.writable()?;
        let live = self.path("live");
        let failed = |error| BackendError::io("open", live.join(directory), error);
        let top = Root::open(&live).map_err(failed)?;
        let source = match top.folder(bytes) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(error) if path::vanished(&error) => {
                return Err(self.unsuitable(directory, "its path has a file or a symbolic link"));
            }
            opened => Root::new(opened.map_err(failed)?, live.join(directory)),
        };
        let all = scan::walk(&source)?;
        // A program that initialises its directory may refuse a mount point.
        let [root, _, ..] = all.as_slice() else { return Ok(false) };
        self.check_suitable(directory, &all)?;
        require_unused(&source)?;
        let info = subvolume::info(&live)?;
        let parent = top.folder(parent).and_then(|parent| File::from(parent).metadata());
        let split = Split {
            id: format!("{}-{}-{}", self.id, short_guid(&info.uuid), info.generation),
            parent_inode: parent.map_err(failed)?.ino(),
            name: name.to_vec(),
            inode: root.signature.ino,
            is_outside: false,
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

    fn unsuitable(&self, directory: &Path, why: &str) -> BackendError {
        let what = format!("{} cannot be its log directory: {why}", directory.display());
        BackendError::Unsupported { volume: self.id, what }
    }

    fn check_suitable(&self, directory: &Path, all: &[Seen]) -> Result<()> {
        let failed = |error| BackendError::io("create", &self.logs, error);
        DirBuilder::new().recursive(true).mode(0o700).create(&self.logs).map_err(failed)?;
        let kind = rustix::fs::statfs(&self.logs).map_err(|errno| failed(errno.into()))?.f_type;
        let live = self.path("live");
        let device = fs::metadata(&live).map_err(|e| BackendError::io("inspect", &live, e))?.dev();
        let bytes = all.iter().map(|seen| seen.signature.size).fold(0, u64::saturating_add);
        let why = if !u32::try_from(kind).is_ok_and(|kind| FILE_SYSTEMS.contains(&kind)) {
            format!("{} is not on ext4 or XFS", self.logs.display())
        } else if all.iter().any(|seen| seen.signature.dev != device) {
            "it involves another subvolume or mount".to_owned()
        } else if all.iter().any(|seen| seen.kind == SeenKind::File && seen.signature.links > 1) {
            "it contains hard links".to_owned()
        } else if bytes > MAX_GIB << 30 || all.len() > MAX_FILES {
            format!("it holds more than {MAX_GIB} GiB or {MAX_FILES} files")
        } else {
            let disk = reserve::pool_space(&self.logs)?;
            let growth = GROWTH_BYTES.min((disk.used_bytes + disk.free_bytes) / 10);
            return reserve::has_room(&self.logs, bytes + growth);
        };
        Err(self.unsuitable(directory, &why))
    }

    fn move_outside(&self, work: &mut Work, source: &Root, split: Split) -> Result<()> {
        let path = incomplete(&self.logs, &split);
        let outside = fs::create_dir(&path)
            .and_then(|()| Root::open(&path))
            .map_err(|error| BackendError::io("create", &path, error))?;
        scan::unlock_all(source);
        let flush = |file: File| {
            page_cache::begin_writing(file);
            Ok(())
        };
        // A write into a hole would make each sync commit the file system's journal.
        let target = Target { root: &outside, sparse: false, flush };
        let mut copied = Mirror::default();
        copied.update(source, &target)?;
        each_file(&outside, "sync", File::sync_all)?;
        fs::rename(&path, self.logs.join(&split.id))
            .map_err(|error| BackendError::io("rename", &path, error))?;
        durable::sync_parent(&path)?;
        durable::sync_parent(&self.logs)?;
        require_unused(source)?;
        capture::require_unchanged(&copied, source, true)?;
        self.at_place(&split, "set aside the log in", |place| place.hide())?;
        subvolume::flush(self.folder())?;
        work.mirror = Mirror::default();
        self.commit_log(work, Some(Split { is_outside: true, ..split }))
    }

    pub(super) fn join_log(&self, work: &mut Work) -> Result<()> {
        let record = self.record();
        if let Some(split) = record.split() {
            let log = self.open_log(split)?;
            require_unused(&log.outside)?;
            // The original is about to be deleted, so every byte is compared.
            work.mirror = Mirror::default();
            self.update_mirror(work, &log, None)?;
            subvolume::flush(self.folder())?;
            require_unused(&log.outside)?;
            capture::require_unchanged(&work.mirror, &log.outside, true)?;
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
            require_unused(&log.outside)?;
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
        if Place::find(&self.path("live"), split).is_ok_and(|place| place.shows(&outside)) {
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
        work: impl FnOnce(&Place<'_>) -> io::Result<T>,
    ) -> Result<T> {
        let live = self.path("live");
        Place::find(&live, split)
            .and_then(|place| work(&place))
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
    let Some(split) = Record::load(folder).ok().flatten().and_then(|record| record.log) else {
        return Ok(());
    };
    unmount(folder, &split)?;
    remove(logs, &split)
}

fn unmount(folder: &Path, split: &Split) -> Result<()> {
    let live = folder.join("live");
    match Place::find(&live, split).and_then(|place| place.unmount()) {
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
    let failed = |error| BackendError::io("remove", &outside, error);
    if subvolume::exists(&outside)? {
        scan::unlock_all(&Root::open(&outside).map_err(failed)?);
        fs::rename(&outside, &doomed).map_err(failed)?;
        durable::sync_parent(&doomed)?;
    }
    if subvolume::exists(&doomed)? {
        fs::remove_dir_all(&doomed).map_err(failed)?;
        durable::sync_parent(&doomed)?;
    }
    Ok(())
}

/// A process that has a file open would go on writing to the copy that is given up.
fn require_unused(log: &Root) -> Result<()> {
    each_file(log, "move", |file| {
        if writers::exist(file) {
            let why = "a process has it open for writing: stop that process first";
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, why));
        }
        Ok(())
    })
}

/// Visits regular files and directories.
fn each_file(root: &Root, action: &'static str, visit: fn(&File) -> io::Result<()>) -> Result<()> {
    for seen in scan::walk(root)? {
        if matches!(seen.kind, SeenKind::File | SeenKind::Folder) {
            mirror::open(root, &seen.path)
                .and_then(|file| visit(&file))
                .map_err(|error| BackendError::io(action, root.display(&seen.path), error))?;
        }
    }
    Ok(())
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}
