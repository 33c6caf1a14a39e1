//! The `btrfs` backend: volumes as subvolumes of a btrfs file system, snapshots and streams by the
//! file system itself. Needs root.
//!
//! ```text
//!   live ──snapshot──► snapshots/<guid> ──send──►  ...  ──► receiving ──snapshot──► snapshots/<guid>
//! ```
//!
//! A snapshot is atomic: no service is frozen for one, and what is received becomes visible and
//! durable in the one commit that a snapshot costs. A stream is obeyed by this process, command by
//! command and beneath the volume's own subvolume (`apply`); the program `btrfs` is not used.
//!
//! Limits, plainly: a subvolume that a service makes within its volume is an ordinary directory
//! in a snapshot (`nested`); preallocated space is not sent; where the
//! file system keeps reading times (no `noatime`), reading a file counts as a change.
//!
//! One process at a time owns the folder, by a lock on it.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;

use flocker_base::{Epoch, Head, VolumeId, WallTime};

use crate::backend::Backend;
use crate::backend::history::Destination;
use crate::error::{BackendError, Result};
use crate::file_tree::{self, FolderTree, Pace, Sound, Tree};
use crate::fs::remains;
use crate::hooks::{Quiesce, Still};
use crate::model::{Ancestor, BranchInfo, Destroy, Guid, Keep, SnapshotInfo, StreamHeader, Usage};
use crate::retention::Retention;
use crate::space::{PoolSpace, VolumeSpace};
use crate::wal::Spool;
use crate::watch::{Place, Watcher};

mod apply;
mod census;
mod checkpoint;
mod extents;
mod flags;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
mod history;
mod incoming;
mod ioctl;
mod local_changes;
mod log;
mod nested;
mod outgoing;
mod pool;
mod prefetch;
mod presence;
mod record;
mod retention;
mod shipped;
mod snapshot;
mod space;
mod stream;
mod subvolume;
mod volume;

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write the files that users would")]
pub(crate) mod tests;

use flocker_base::sync::locked;
pub use pool::{Backing, POOL_MIN_BYTES, Pool, PoolError, Reservation, space as pool_space};
use record::Record;
use volume::Volume;

/// Volumes in one folder of a btrfs. See the module for what it can and cannot do.
#[derive(Debug)]
pub struct BtrfsBackend {
    folder: PathBuf,
    /// Where the logs of split volumes are kept.
    logs: PathBuf,
    /// The folder itself, held: it tells whether the path still leads there.
    held: File,
    /// Opened volumes. An entry's lock is held while one is opened, made or destroyed.
    volumes: Mutex<HashMap<VolumeId, Arc<Volume>>>,
    watcher: Watcher,
    _lock: crate::fs::lock::Lock,
}

impl BtrfsBackend {
    /// Opens the backend in this folder, made if need be, and removes what an interrupted creation or
    /// destruction left.
    ///
    /// # Errors
    /// [`BackendError::Io`]; also if the folder is on no btrfs, if this process is not root, or if
    /// another process uses the folder.
    pub fn open(folder: impl Into<PathBuf>) -> Result<Self> {
        let folder = folder.into();
        Self::open_with_logs(&folder, folder.join("logs"))
    }

    /// As [`Self::open`], with a directory on another file system for [`Backend::split_log`]. It is created when needed.
    /// It holds data that is nowhere else, so give the same one each time.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_with_logs(folder: impl Into<PathBuf>, logs: impl Into<PathBuf>) -> Result<Self> {
        let folder = folder.into();
        let logs = logs.into();
        fs::create_dir_all(&folder).map_err(|e| BackendError::io("create", &folder, e))?;
        let held = File::open(&folder).map_err(|e| BackendError::io("open", &folder, e))?;
        ioctl::info(&held)
            .map_err(|e| BackendError::io("use the non-btrfs directory", &folder, e))?;
        let lock = crate::fs::lock::lock(&folder)?;
        let volumes = folder.join("volumes");
        fs::create_dir_all(&volumes).map_err(|e| BackendError::io("create", &volumes, e))?;
        for entry in fs::read_dir(&volumes).map_err(|e| BackendError::io("list", &volumes, e))? {
            let path = entry.map_err(|e| BackendError::io("list", &volumes, e))?.path();
            let extension = path.extension().and_then(|extension| extension.to_str());
            if matches!(extension, Some("new" | "gone")) {
                log::destroy(&path, &logs)?;
                volume::remove(&path)?;
            }
        }
        log::remove_strays(&logs, &volumes);
        shipped::remove_orphans(&logs, &volumes)?;
        // What a process before this one wrote last shows in the subvolumes' generations from now on.
        subvolume::flush(&folder)?;
        Ok(Self {
            folder,
            logs,
            held,
            volumes: Mutex::new(HashMap::new()),
            watcher: Watcher::default(),
            _lock: lock,
        })
    }

    fn path(&self, volume: VolumeId) -> PathBuf {
        self.folder.join("volumes").join(volume.to_string())
    }

    fn is_mounted(&self) -> Result<()> {
        crate::fs::lock::is_there(&self.folder, &self.held)
    }

    fn opened(&self) -> Result<MutexGuard<'_, HashMap<VolumeId, Arc<Volume>>>> {
        self.is_mounted()?;
        Ok(locked(&self.volumes))
    }

    fn volume(&self, id: VolumeId) -> Result<Arc<Volume>> {
        let mut opened = self.opened()?;
        if let Some(volume) = opened.get(&id) {
            if self.path(id).try_exists().unwrap_or(true) {
                return Ok(volume.clone());
            }
            // Someone moved it away: it may come anew.
            opened.remove(&id);
        }
        let volume = Arc::new(Volume::open(self.path(id), self.logs.clone(), id)?);
        opened.insert(id, volume.clone());
        Ok(volume)
    }

    fn tree(&self, volume: VolumeId, snapshot: &Guid) -> Result<FolderTree> {
        let volume = self.volume(volume)?;
        volume.record().anywhere(snapshot)?;
        FolderTree::new(&volume.snapshot_path(snapshot))
    }
}

impl Backend for BtrfsBackend {
    fn name(&self) -> &'static str {
        "btrfs"
    }

    fn volumes(&self) -> Result<Vec<VolumeId>> {
        self.is_mounted()?;
        let folder = self.folder.join("volumes");
        let io = |e| BackendError::io("list", &folder, e);
        let mut volumes = Vec::new();
        for entry in fs::read_dir(&folder).map_err(io)? {
            let name = entry.map_err(io)?.file_name();
            volumes.extend(name.to_str().and_then(|name| name.parse::<VolumeId>().ok()));
        }
        volumes.sort_unstable();
        Ok(volumes)
    }

    fn create(&self, volume: VolumeId) -> Result<()> {
        let _opened = self.opened()?;
        Volume::create(&self.path(volume), &Record::empty(volume), |_snapshots| Ok(()))
    }

    fn exists(&self, volume: VolumeId) -> Result<bool> {
        self.is_mounted()?;
        subvolume::exists(&self.path(volume))
    }

    fn snapshot(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        now: WallTime,
        guid: Guid,
        quiesce: &dyn Quiesce,
    ) -> Result<Option<SnapshotInfo>> {
        self.volume(volume)?.snapshot(epoch, now, guid, quiesce, None)
    }

    fn snapshot_after(&self, volume: VolumeId, after: Head, keep: &Keep) -> Result<SnapshotInfo> {
        let taken =
            self.volume(volume)?.snapshot(keep.epoch, keep.now, keep.guid, &Still, Some(after))?;
        taken.ok_or(BackendError::NotWritable(volume))
    }

    fn changed(&self, volumes: &[VolumeId]) -> Result<BTreeSet<VolumeId>> {
        self.is_mounted()?;
        let may = |id: &VolumeId| self.volume(*id).map_or(true, |volume| volume.may_have_changed());
        Ok(volumes.iter().copied().filter(may).collect())
    }

    fn watch(&self, id: VolumeId, waker: Waker) -> Result<()> {
        let volume = self.volume(id)?;
        let live = volume.path("live");
        let mut places = vec![if self.watcher.covers_pool(&self.folder) {
            Place::Subvolume(subvolume::info(&live)?.id)
        } else {
            Place::Tree(live)
        }];
        places.extend(volume.record().split().map(|log| Place::Tree(self.logs.join(&log.id))));
        self.watcher.watch(id, &places, waker)
    }

    fn list(&self, volume: VolumeId) -> Result<Vec<SnapshotInfo>> {
        Ok(self.volume(volume)?.record().line.clone())
    }

    fn lineage(&self, volume: VolumeId) -> Result<Vec<Ancestor>> {
        Ok(self.volume(volume)?.record().lineage.clone())
    }

    fn plan(&self, volume: VolumeId, base: Option<Guid>, to: Guid) -> Result<StreamHeader> {
        self.volume(volume)?.plan(base, to)
    }

    fn send(&self, header: &StreamHeader, offset: u64, out: &mut dyn Write) -> Result<()> {
        self.volume(header.snapshot.volume)?.send(header, offset, out)
    }

    fn partial(&self, volume: VolumeId) -> Result<Option<StreamHeader>> {
        match self.volume(volume) {
            Ok(volume) => Ok(volume.partial()),
            Err(BackendError::NoVolume(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn received(&self, header: &StreamHeader) -> Result<u64> {
        match self.volume(header.snapshot.volume) {
            Ok(volume) => volume.received(header),
            Err(BackendError::NoVolume(_)) => Ok(0),
            Err(error) => Err(error),
        }
    }

    fn receive(
        &self,
        header: &StreamHeader,
        offset: u64,
        input: &mut dyn Read,
    ) -> Result<SnapshotInfo> {
        let id = header.snapshot.volume;
        if let Some(why) = header.fault() {
            return Err(BackendError::BadStream { volume: id, why: why.to_owned() });
        }
        match self.create(id) {
            Ok(()) | Err(BackendError::Exists(_)) => {}
            Err(error) => return Err(error),
        }
        self.volume(id)?.receive(header, offset, input)
    }

    fn plan_history(&self, volume: VolumeId, bases: &[Guid], to: Guid) -> Result<StreamHeader> {
        self.volume(volume)?.plan_history(bases, to)
    }

    fn receive_history(
        &self,
        header: &StreamHeader,
        to: &Destination,
        input: &mut dyn Read,
    ) -> Result<()> {
        self.volume(header.snapshot.volume)?.receive_history(header, to, input)
    }

    fn settle(&self, volume: VolumeId) -> Result<()> {
        self.volume(volume)?.settle()
    }

    fn promote(&self, volume: VolumeId) -> Result<PathBuf> {
        self.volume(volume)?.promote()
    }

    fn live(&self, volume: VolumeId) -> Result<Option<PathBuf>> {
        self.volume(volume)?.live()
    }

    fn can_split_log(&self, _volume: VolumeId) -> bool {
        log::is_on_suitable_file_system(&self.logs)
    }

    fn prefill_log(&self, volume: VolumeId, log: Option<&Path>) -> Result<()> {
        match self.volume(volume) {
            Err(BackendError::NoVolume(_)) if log.is_none() => Ok(()),
            opened => opened?.prefill_log(log),
        }
    }

    fn split_log(&self, volume: VolumeId, directory: &Path) -> Result<bool> {
        self.volume(volume)?.split_log(directory)
    }

    fn join_log(&self, volume: VolumeId) -> Result<()> {
        let volume = self.volume(volume)?;
        if volume.record().log.is_none() {
            return Ok(());
        }
        volume.join_log(&mut volume.work())
    }

    fn log_directory(&self, volume: VolumeId) -> Result<Option<PathBuf>> {
        self.volume(volume)?.log_directory()
    }

    fn shipped_log(&self, volume: VolumeId) -> Result<Option<Arc<Spool>>> {
        Ok(Some(Arc::clone(&self.volume(volume)?.shipped)))
    }

    fn demote(&self, volume: VolumeId, keep: &Keep) -> Result<Option<BranchInfo>> {
        self.volume(volume)?.demote(keep)
    }

    fn branch(&self, volume: VolumeId, keep: &Keep) -> Result<Option<BranchInfo>> {
        let volume = self.volume(volume)?;
        let mut work = volume.work();
        volume.branch(&mut work, keep)
    }

    fn branches(&self, volume: VolumeId) -> Result<Vec<BranchInfo>> {
        Ok(self.volume(volume)?.record().branches.clone())
    }

    fn drop_branch(&self, volume: VolumeId, name: &str) -> Result<()> {
        self.volume(volume)?.drop_branch(name)
    }

    fn rollback(
        &self,
        volume: VolumeId,
        to: Guid,
        guid: Guid,
        keep: &Keep,
    ) -> Result<SnapshotInfo> {
        self.volume(volume)?.rollback(to, guid, keep)
    }

    fn clone_volume(
        &self,
        from: VolumeId,
        snapshot: Guid,
        to: VolumeId,
        now: WallTime,
        guid: Guid,
    ) -> Result<SnapshotInfo> {
        let source = self.volume(from)?;
        // No snapshot goes while this is held.
        let _work = source.work();
        let info = SnapshotInfo {
            volume: to,
            head: Head::new(Epoch::ZERO, 1),
            guid,
            parent: None,
            taken_at: now,
            ..source.record().anywhere(&snapshot)?.clone()
        };
        let mut record = Record::empty(to);
        record.push(info.clone());
        Volume::create(&self.path(to), &record, |snapshots| {
            let copy = volume::snapshot_in(snapshots, &guid);
            subvolume::snapshot(&source.snapshot_path(&snapshot), &copy, true)
        })?;
        Ok(info)
    }

    fn export(&self, volume: VolumeId, snapshot: Guid, into: &Path) -> Result<()> {
        let volume = self.volume(volume)?;
        volume.record().anywhere(&snapshot)?;
        fs::create_dir(into).map_err(|e| BackendError::io("create", into, e))?;
        crate::fs::copy::archive(&volume.snapshot_path(&snapshot), into)
    }

    fn open(&self, volume: VolumeId, snapshot: Guid) -> Result<Box<dyn Tree>> {
        Ok(Box::new(self.tree(volume, &snapshot)?))
    }

    fn check(&self, volume: VolumeId, snapshot: Guid, pace: Pace<'_>) -> Result<Sound> {
        let print = file_tree::print(&self.tree(volume, &snapshot)?.uncached(), pace)?;
        Ok(Sound { print, mended: 0 })
    }

    fn prune(&self, volume: VolumeId, retention: &Retention) -> Result<usize> {
        self.volume(volume)?.prune(retention)
    }

    fn destroy(&self, id: VolumeId, mode: &Destroy) -> Result<()> {
        let volume = self.volume(id)?;
        if let Some(what) = volume.unique(mode)? {
            return Err(BackendError::Unique { volume: id, what });
        }
        let mut opened = self.opened()?;
        opened.remove(&id);
        Volume::destroy(&self.path(id), &self.logs)?;
        volume.shipped.destroy()
    }

    fn usage(&self, volume: VolumeId) -> Result<Usage> {
        Ok(self.volume(volume)?.usage())
    }

    fn volume_space(&self, volume: VolumeId) -> Result<VolumeSpace> {
        self.volume(volume)?.space()
    }

    fn pool_space(&self) -> Result<Option<PoolSpace>> {
        self.is_mounted()?;
        pool::space(&self.folder).map(Some)
    }

    fn reclaim(&self) -> Result<()> {
        space::reclaim(&self.held).map_err(|e| BackendError::io("free space in", &self.folder, e))
    }

    fn not_replicated(&self) -> &'static [&'static str] {
        &["preallocated space"]
    }

    fn limit(&self, volume: VolumeId, bytes: Option<u64>) -> Result<()> {
        self.volume(volume)?.limit(bytes)
    }

    fn write_stamp(&self, stamp: &str) -> Result<()> {
        crate::fs::lock::write_stamp(&self.folder, &self.held, stamp)
    }

    fn read_stamp(&self, _volume: VolumeId) -> Result<String> {
        crate::fs::lock::read_stamp(&self.folder, &self.held)
    }

    fn probe(&self) -> Result<()> {
        crate::fs::lock::probe(&self.folder, &self.held)
    }

    fn check_presence(&self, volume: VolumeId) -> Result<Option<Head>> {
        self.volume(volume)?.check_presence()
    }

    fn reset_lost_live(&self, volume: VolumeId, keep: &Keep) -> Result<()> {
        self.volume(volume)?.reset_lost_live(&self.folder, keep)
    }

    fn set_aside(&self, volume: VolumeId, keep: &Keep) -> Result<()> {
        let mut opened = self.opened()?;
        opened.remove(&volume);
        remains::keep(&self.folder, &self.path(volume), volume, keep)
    }

    fn trouble(&self) -> Result<Option<String>> {
        let mut left = Vec::new();
        let volumes = self.volumes()?;
        for volume in &volumes {
            left.extend(nested::left(&self.path(*volume))?);
        }
        let damaged = || remains::complaint(&self.folder);
        Ok(nested::complaint(&left).or_else(damaged).or_else(|| self.orphaned_logs(&volumes)))
    }
}

/// Whether the folder is on a btrfs.
#[must_use]
pub fn is_btrfs(folder: &Path) -> bool {
    File::open(folder).and_then(ioctl::info).is_ok()
}
