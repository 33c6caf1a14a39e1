//! The `dir` backend: volumes as plain folders on any file system, without root.
//!
//! Files are cut into content-defined chunks (FastCDC 2020) named by BLAKE3 hash, so that a
//! snapshot stores, and a stream carries, only what changed. The live folder is a copy besides
//! the chunks: a volume takes its size twice.
//!
//! Where the file system can share content between files (btrfs, XFS), a large file that changes all the
//! time holds the service up no longer than a small one.
//!
//! Limits, plainly: a snapshot is not atomic under writes unless the service is frozen meanwhile,
//! which the backend does where it can; a size limit is recorded and reported, not enforced; sockets are
//! not kept, and owners, devices and privileged attributes only where root runs it; a file is at most
//! half a tebibyte.
//!
//! One process at a time owns the folder, by a lock on it.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{self, AtomicBool};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Waker;
use std::time::Duration;

use flocker_base::{Clock, Epoch, Head, SystemClock, VolumeId, WallTime, durable};

use crate::backend::Backend;
use crate::backend::history::Destination;
use crate::error::{BackendError, Result};
use crate::file_tree::{self as looks, Pace, Sound, Tree};
use crate::fs::lock::{Lock, is_there, lock, probe};
use crate::fs::remains;
use crate::fs::scan;
use crate::hooks::{Quiesce, Still};
use crate::model::{Ancestor, BranchInfo, Destroy, Guid, Keep, SnapshotInfo, StreamHeader, Usage};
use crate::retention::Retention;
use crate::space::{PoolSpace, VolumeSpace};
use crate::watch::{Place, Watcher};

mod apply;
mod browse;
mod capture;
mod chunk;
mod extent_index;
mod frame_reader;
mod free_space;
mod history;
mod incoming;
mod local_changes;
mod manifest;
mod outgoing;
mod pack;
mod pages;
mod presence;
mod reachable;
mod reading;
mod repair;
mod retention;
mod slots;
mod snapshot;
mod special;
mod state;
mod store;
pub(crate) mod tree;
mod verify;
mod volume;

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write the files that users would")]
pub(crate) mod tests;

use self::slots::Slots;
use flocker_base::sync::locked;
use state::{Kept, State};
use volume::Volume;

/// Snapshots taken at once.
const SNAPSHOTS: usize = 4;

/// Volumes in one folder. See the module for what it can and cannot do.
#[derive(Debug)]
pub struct DirBackend {
    folder: PathBuf,
    /// The folder itself, held: it tells whether the path still leads there.
    held: File,
    /// Opened volumes. An entry's lock is held while one is opened, made or destroyed.
    volumes: Mutex<HashMap<VolumeId, Arc<Volume>>>,
    /// Snapshots being taken.
    snapshots: Slots,
    clock: Arc<dyn Clock>,
    /// Whether the links and attributes of special files are recorded.
    current_format: Arc<AtomicBool>,
    watcher: Watcher,
    _lock: Lock,
}

/// Removes a folder with all that is in it, folders too that their owner may not write to.
fn remove_tree(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            scan::unlock_all(&crate::fs::beneath::Root::open(path)?);
            open_up(path)?;
            fs::remove_dir_all(path)
        }
        removed => removed,
    }
}

fn open_up(folder: &Path) -> io::Result<()> {
    fs::set_permissions(folder, fs::Permissions::from_mode(0o700))?;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            open_up(&entry.path())?;
        }
    }
    Ok(())
}

impl DirBackend {
    /// Opens the backend in this folder, made if need be, and removes what an interrupted
    /// creation or destruction left.
    ///
    /// # Errors
    /// [`BackendError::Io`]; also if another process uses the folder.
    pub fn open(folder: impl Into<PathBuf>) -> Result<Self> {
        let folder = folder.into();
        fs::create_dir_all(&folder).map_err(|e| BackendError::io("create", &folder, e))?;
        let held = File::open(&folder).map_err(|e| BackendError::io("open", &folder, e))?;
        let lock = lock(&folder)?;
        let volumes = folder.join("volumes");
        fs::create_dir_all(&volumes).map_err(|e| BackendError::io("create", &volumes, e))?;
        for entry in fs::read_dir(&volumes).map_err(|e| BackendError::io("list", &volumes, e))? {
            let path = entry.map_err(|e| BackendError::io("list", &volumes, e))?.path();
            let extension = path.extension().and_then(|extension| extension.to_str());
            if matches!(extension, Some("new" | "gone"))
                && let Err(error) = remove_tree(&path)
            {
                // It takes room, and no volume is the worse for it.
                tracing::warn!(
                    path = %path.display(), %error, "cannot remove the leftover files of a volume"
                );
            }
        }
        Ok(Self {
            folder,
            held,
            volumes: Mutex::new(HashMap::new()),
            snapshots: Slots::new(SNAPSHOTS),
            clock: Arc::new(SystemClock),
            current_format: Arc::default(),
            watcher: Watcher::default(),
            _lock: lock,
        })
    }

    fn path(&self, volume: VolumeId) -> PathBuf {
        self.folder.join("volumes").join(volume.to_string())
    }

    fn opened(&self) -> Result<MutexGuard<'_, HashMap<VolumeId, Arc<Volume>>>> {
        is_there(&self.folder, &self.held)?;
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
        let format = Arc::clone(&self.current_format);
        let volume = Arc::new(Volume::open(self.path(id), id, self.clock.clone(), format)?);
        opened.insert(id, volume.clone());
        Ok(volume)
    }
}

impl Backend for DirBackend {
    fn name(&self) -> &'static str {
        "dir"
    }

    fn volumes(&self) -> Result<Vec<VolumeId>> {
        is_there(&self.folder, &self.held)?;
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
        Volume::create(&self.path(volume), &State::empty(volume), |_packs| Ok(()))
    }

    fn exists(&self, volume: VolumeId) -> Result<bool> {
        is_there(&self.folder, &self.held)?;
        let path = self.path(volume);
        path.try_exists().map_err(|e| BackendError::io("inspect", path, e))
    }

    fn snapshot(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        now: WallTime,
        guid: Guid,
        quiesce: &dyn Quiesce,
    ) -> Result<Option<SnapshotInfo>> {
        let volume = self.volume(volume)?;
        let _turn = (!quiesce.is_coordinated()).then(|| self.snapshots.wait());
        volume.snapshot(epoch, now, guid, quiesce, None)
    }

    fn snapshot_after(&self, volume: VolumeId, after: Head, keep: &Keep) -> Result<SnapshotInfo> {
        let taken =
            self.volume(volume)?.snapshot(keep.epoch, keep.now, keep.guid, &Still, Some(after))?;
        taken.ok_or(BackendError::NotWritable(volume))
    }

    fn changed(&self, volumes: &[VolumeId]) -> Result<BTreeSet<VolumeId>> {
        let may_have = |id: &&VolumeId| {
            // What is wrong with one volume is for its own snapshot to say.
            let volume = self.volume(**id);
            volume.and_then(|volume| volume.may_have_changed(snapshot::LOOK_AGAIN)).unwrap_or(true)
        };
        Ok(volumes.iter().filter(may_have).copied().collect())
    }

    fn may_have_changed(&self, volume: VolumeId) -> Result<bool> {
        self.volume(volume)?.may_have_changed(u64::MAX)
    }

    fn watch(&self, volume: VolumeId, waker: Waker) -> Result<()> {
        self.watcher.watch(volume, &[Place::Tree(self.volume(volume)?.path("live"))], waker)
    }

    fn look_took(&self, volume: VolumeId) -> Duration {
        self.volume(volume).map_or(Duration::ZERO, |volume| volume.walk_took())
    }

    fn list(&self, volume: VolumeId) -> Result<Vec<SnapshotInfo>> {
        let state = self.volume(volume)?.state();
        Ok(state.line.iter().map(|kept| kept.info.clone()).collect())
    }

    fn lineage(&self, volume: VolumeId) -> Result<Vec<Ancestor>> {
        Ok(self.volume(volume)?.state().lineage.clone())
    }

    fn plan(&self, volume: VolumeId, base: Option<Guid>, to: Guid) -> Result<StreamHeader> {
        self.volume(volume)?.plan(base, to)
    }

    fn send(&self, header: &StreamHeader, offset: u64, out: &mut dyn Write) -> Result<()> {
        self.volume(header.snapshot.volume)?.send(header, offset, out)
    }

    fn partial(&self, volume: VolumeId) -> Result<Option<StreamHeader>> {
        match self.volume(volume) {
            Ok(volume) => volume.partial(),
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
        incoming::check_header(header)?;
        let id = header.snapshot.volume;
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
        self.volume(volume)?.follow()
    }

    fn promote(&self, volume: VolumeId) -> Result<PathBuf> {
        self.volume(volume)?.promote()
    }

    fn live(&self, volume: VolumeId) -> Result<Option<PathBuf>> {
        self.volume(volume)?.live()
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
        Ok(self.volume(volume)?.state().branches.iter().map(state::Branch::info).collect())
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
        // Packs are immutable, so both volumes may share them; none goes while this is held.
        let work = source.work();
        let kept = source.state().anywhere(&snapshot)?.clone();
        let info = SnapshotInfo {
            volume: to,
            head: Head::new(Epoch::ZERO, 1),
            guid,
            parent: None,
            taken_at: now,
            ..kept.info
        };
        let mut state = State::empty(to);
        state.push(Kept { info: info.clone(), root: kept.root });
        Volume::create(&self.path(to), &state, |packs| work.store.link_into(packs))?;
        drop(work);
        if let Err(error) = self.volume(to).and_then(|clone| clone.shed()) {
            // It costs room until its snapshots are pruned, and the clone is there.
            tracing::warn!(volume = %to, %error, "cannot free a clone's unused space");
        }
        Ok(info)
    }

    fn export(&self, volume: VolumeId, snapshot: Guid, into: &Path) -> Result<()> {
        // Page by page: snapshots and a promotion do not wait for it.
        let written = looks::write_out(&*self.open(volume, snapshot)?, b"", into)?;
        if written.left_out > 0 {
            tracing::warn!(%volume, into = %into.display(), left_out = written.left_out, "devices are not exported");
        }
        File::open(into)
            .and_then(|folder| Ok(rustix::fs::syncfs(folder)?))
            .map_err(|e| BackendError::io("sync", into, e))
    }

    fn open(&self, volume: VolumeId, snapshot: Guid) -> Result<Box<dyn Tree>> {
        Ok(Box::new(browse::SnapshotTree::open(self.volume(volume)?, snapshot)?))
    }

    fn check(&self, volume: VolumeId, snapshot: Guid, pace: Pace<'_>) -> Result<Sound> {
        self.volume(volume)?.work().store.forget_cached();
        let print = looks::print(&*self.open(volume, snapshot)?, &mut *pace)?;
        let volume = self.volume(volume)?;
        volume.work().store.check()?;
        Ok(Sound { print, mended: volume.mend_live(pace)? })
    }

    fn mend(
        &self,
        volume: VolumeId,
        snapshot: Guid,
        good: &dyn Fn() -> Result<Box<dyn Tree>>,
        pace: Pace<'_>,
    ) -> Result<Option<u64>> {
        self.volume(volume)?.mend(&snapshot, good, pace)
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
        let (path, gone) = (self.path(id), self.path(id).with_extension("gone"));
        fs::rename(&path, &gone).map_err(|e| BackendError::io("remove", &path, e))?;
        opened.remove(&id);
        durable::sync_parent(&path)?;
        remove_tree(&gone).map_err(|e| BackendError::io("remove", &gone, e))
    }

    fn usage(&self, volume: VolumeId) -> Result<Usage> {
        Ok(self.volume(volume)?.usage())
    }

    fn volume_space(&self, volume: VolumeId) -> Result<VolumeSpace> {
        self.volume(volume)?.space()
    }

    fn newest_snapshot_bytes(&self, volume: VolumeId) -> Result<u64> {
        self.volume(volume)?.newest_snapshot_bytes()
    }

    fn pool_space(&self) -> Result<Option<PoolSpace>> {
        is_there(&self.folder, &self.held)?;
        crate::fs::reserve::pool_space(&self.folder).map(Some)
    }

    fn not_replicated(&self) -> &'static [&'static str] {
        const ALL: &[&str] = &[
            "file flags (chattr)",
            "preallocated space",
            "sockets",
            "hard links and attributes of special files (until all nodes are upgraded)",
        ];
        if self.current_format.load(atomic::Ordering::Relaxed) { &ALL[..3] } else { ALL }
    }

    fn enable_current_format(&self) {
        if self.current_format.swap(true, atomic::Ordering::Relaxed) {
            return;
        }
        let opened: Vec<_> = locked(&self.volumes).values().cloned().collect();
        for volume in opened {
            for cached in volume.work().cache.iter_mut().flatten() {
                cached.settled &= !special::is_special(&cached.entry.kind);
            }
        }
    }

    fn limit(&self, volume: VolumeId, bytes: Option<u64>) -> Result<()> {
        self.volume(volume)?.limit(bytes)
    }

    fn check_presence(&self, volume: VolumeId) -> Result<Option<Head>> {
        self.volume(volume)?.check_presence()
    }

    fn reset_lost_live(&self, volume: VolumeId, keep: &Keep) -> Result<()> {
        self.volume(volume)?.reset_lost_live(keep)
    }

    fn set_aside(&self, volume: VolumeId, keep: &Keep) -> Result<()> {
        let mut opened = self.opened()?;
        opened.remove(&volume);
        remains::keep(&self.folder, &self.path(volume), volume, keep)
    }

    fn write_stamp(&self, stamp: &str) -> Result<()> {
        crate::fs::lock::write_stamp(&self.folder, &self.held, stamp)
    }

    fn read_stamp(&self, _volume: VolumeId) -> Result<String> {
        crate::fs::lock::read_stamp(&self.folder, &self.held)
    }

    fn probe(&self) -> Result<()> {
        probe(&self.folder, &self.held)
    }

    fn trouble(&self) -> Result<Option<String>> {
        let volumes = locked(&self.volumes);
        let mut told: Vec<String> = volumes.values().filter_map(|it| it.trouble()).collect();
        drop(volumes);
        told.sort_unstable();
        told.extend(remains::complaint(&self.folder));
        Ok((!told.is_empty()).then(|| told.join("; ")))
    }
}
