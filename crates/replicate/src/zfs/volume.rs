//! One volume: its datasets in ZFS, its record, and the way from a replica to a writable volume
//! and back.
//!
//! ```text
//!   POOL/DATASET/<volume>       never mounted, read-only for all that lies in it
//!   POOL/DATASET/<volume>/<n>   snapshots; one of them is mounted while a service may write
//!   <folder>/records/<volume>   the record (record.rs)
//!   <folder>/live/<volume>      what services see
//! ```
//!
//! Whoever changes a volume holds its work lock. Only a dataset that the record calls writable is
//! ever mounted for writing, and no command here destroys more than it names.

use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use flocker_base::sync::locked;
use flocker_base::{Epoch, Head, VolumeId, WallTime};

use super::datasets::Held;
use super::name;
use super::pool::Pool;
use super::program::{QUICK, Running};
use super::record::{Live, Record};
use super::stream::{self, RECORD};
use crate::error::{BackendError, Result};
use crate::model::{BranchInfo, Guid, Keep, SnapshotInfo};

/// The name of a snapshot that shows whether there is a tail, before it counts as one.
const PROBE: &str = "flocker-probe";
/// The name of the snapshot of a dataset that holds nothing yet.
pub(crate) const START: &str = "flocker-start";

/// One volume, opened.
#[derive(Debug)]
pub(crate) struct Volume {
    pub(crate) id: VolumeId,
    pub(crate) root: String,
    pub(crate) pool: Arc<Pool>,
    now: RwLock<Arc<Now>>,
    /// What is known of ZFS may not be so any more.
    stale: AtomicBool,
    /// Its dataset was not there any more.
    gone: AtomicBool,
    work: Mutex<()>,
    /// Held while a stream comes in.
    pub(crate) incoming: Mutex<()>,
    /// Held while an earlier snapshot or a branch comes in.
    pub(crate) history: Mutex<()>,
    /// The dataset that takes it, and is of no use to others meanwhile.
    pub(crate) history_dataset: Mutex<Option<u32>>,
}

/// The record and what ZFS holds, as they fit together.
#[derive(Clone, Debug)]
pub(crate) struct Now {
    pub(crate) record: Record,
    pub(crate) held: Held,
}

impl Now {
    pub(crate) fn line(&self) -> Vec<SnapshotInfo> {
        self.record.line(&self.held)
    }

    pub(crate) fn newest(&self) -> Option<SnapshotInfo> {
        self.line().pop()
    }

    /// A snapshot of the main line, with its dataset.
    pub(crate) fn on_line(&self, guid: &Guid) -> Result<(u32, SnapshotInfo)> {
        let found = self.anywhere(guid)?;
        match self.record.is_aside(guid) {
            true => Err(BackendError::NoSnapshot { volume: self.record.volume, guid: *guid }),
            false => Ok(found),
        }
    }

    /// Any snapshot, a branch's included, with its dataset.
    pub(crate) fn anywhere(&self, guid: &Guid) -> Result<(u32, SnapshotInfo)> {
        let found = self.held.find(guid).map(|(number, info)| (number, info.clone()));
        found.ok_or(BackendError::NoSnapshot { volume: self.record.volume, guid: *guid })
    }
}

/// How much a live folder holds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    pub(crate) bytes: u64,
    pub(crate) files: u64,
}

impl Size {
    /// What a snapshot of so much is said to be, taken on top of `base`.
    pub(crate) fn snapshot(
        self,
        volume: VolumeId,
        base: Option<&SnapshotInfo>,
        (epoch, guid): (Epoch, Guid),
        taken_at: WallTime,
    ) -> SnapshotInfo {
        SnapshotInfo {
            volume,
            head: Head::new(epoch, base.map_or(0, |base| base.head.seq.0) + 1),
            guid,
            parent: base.map(|base| base.guid),
            taken_at,
            bytes: self.bytes,
            files: self.files,
        }
    }
}

/// The right to change a volume.
pub(crate) type Work<'a> = MutexGuard<'a, ()>;

impl Volume {
    pub(crate) fn open(pool: Arc<Pool>, id: VolumeId) -> Result<Self> {
        let root = pool.root(id);
        let held = list(&pool, &root, id)?.ok_or(BackendError::NoVolume(id))?;
        let mut record = Record::load(&record_path(&pool, id), id)?;
        record.arrived(&held);
        Ok(Self {
            id,
            root,
            pool,
            now: RwLock::new(Arc::new(Now { record, held })),
            stale: AtomicBool::new(false),
            gone: AtomicBool::new(false),
            work: Mutex::new(()),
            incoming: Mutex::new(()),
            history: Mutex::new(()),
            history_dataset: Mutex::new(None),
        })
    }

    /// Waits for its turn to work on the volume.
    pub(crate) fn work(&self) -> Work<'_> {
        locked(&self.work)
    }

    /// The volume as it is.
    pub(crate) fn now(&self) -> Result<Arc<Now>> {
        if self.stale.load(Ordering::Acquire) {
            return self.look(&mut self.work());
        }
        Ok(self.now.read().unwrap_or_else(PoisonError::into_inner).clone())
    }

    /// The same, for whoever works on it.
    pub(crate) fn look(&self, _work: &mut Work<'_>) -> Result<Arc<Now>> {
        let known = self.now.read().unwrap_or_else(PoisonError::into_inner).clone();
        if !self.stale.load(Ordering::Acquire) {
            return Ok(known);
        }
        let Some(held) = list(&self.pool, &self.root, self.id)? else {
            self.gone.store(true, Ordering::Release);
            return Err(BackendError::NoVolume(self.id));
        };
        let mut record = known.record.clone();
        // What a person destroyed meanwhile is still an ancestor.
        record.remember(&known.line());
        record.arrived(&held);
        let now = Arc::new(Now { record, held });
        *self.now.write().unwrap_or_else(PoisonError::into_inner) = now.clone();
        self.stale.store(false, Ordering::Release);
        Ok(now)
    }

    /// Whether someone took its dataset away: what comes in its place has to be opened anew.
    pub(crate) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Acquire)
    }

    /// Lets the next look ask ZFS again.
    pub(crate) fn forget(&self) {
        self.stale.store(true, Ordering::Release);
    }

    /// Runs a command on ZFS. After one that fails, what was known may be wrong.
    pub(crate) fn zfs(&self, doing: &'static str, args: &[&str]) -> Result<String> {
        self.pool.programs.zfs(doing, args).inspect_err(|_| self.forget())
    }

    /// The same for a property that is a number.
    pub(crate) fn number(&self, name: &str, property: &'static str) -> Result<u64> {
        self.pool.number(name, property).inspect_err(|_| self.forget())
    }

    /// Replaces the record, durably.
    pub(crate) fn commit(&self, work: &mut Work<'_>, record: Record) -> Result<()> {
        record.save(&record_path(&self.pool, self.id))?;
        self.assume(work, |now| now.record = record);
        Ok(())
    }

    /// Takes note of what was just done.
    pub(crate) fn assume(&self, _work: &mut Work<'_>, change: impl FnOnce(&mut Now)) {
        let mut shared = self.now.write().unwrap_or_else(PoisonError::into_inner);
        let mut now = Now::clone(&shared);
        change(&mut now);
        *shared = Arc::new(now);
    }

    pub(crate) fn dataset(&self, number: u32) -> String {
        format!("{}/{number}", self.root)
    }

    pub(crate) fn full_name(&self, number: u32, info: &SnapshotInfo) -> String {
        format!("{}@{}", self.dataset(number), name::of_snapshot(info))
    }

    pub(crate) fn path(&self) -> PathBuf {
        live_path(&self.pool, self.id)
    }

    /// Makes the volume writable at its newest snapshot.
    pub(crate) fn promote(&self) -> Result<PathBuf> {
        let mut work = self.work();
        let now = self.look(&mut work)?;
        let newest = now.newest();
        if let Live::Writable { dataset } = now.record.live {
            let base = now.record.base_of(&now.held, &self.root, dataset).map(|info| info.guid);
            if base != newest.as_ref().map(|info| info.guid) {
                return Err(self.superseded(newest.as_ref()));
            }
            return self.mount(&mut work, dataset);
        }
        let dataset = match newest {
            Some(newest) => self.ground_untouched(&mut work, &newest)?,
            None => self.empty_dataset(&mut work)?,
        };
        let record = self.look(&mut work)?.record.clone();
        self.open_to_writers(&mut work, record, dataset)
    }

    /// Mounts this dataset as the live folder, from now on written to, which the record will say.
    pub(crate) fn open_to_writers(
        &self,
        work: &mut Work<'_>,
        mut record: Record,
        dataset: u32,
    ) -> Result<PathBuf> {
        record.live = Live::Writable { dataset };
        if record.limit_bytes.is_some() {
            self.enforce(dataset, record.limit_bytes);
        }
        self.commit(work, record)?;
        self.mount(work, dataset)
    }

    /// The live directory, if the volume is writable. It waits for other work only if it has to mount.
    pub(crate) fn live(&self) -> Result<Option<PathBuf>> {
        if self.now()?.record.live == Live::Standing {
            return Ok(None);
        }
        if is_mounted(&self.path())? {
            return Ok(Some(self.path()));
        }
        let mut work = self.work();
        match self.look(&mut work)?.record.live {
            Live::Writable { dataset } => self.mount(&mut work, dataset).map(Some),
            Live::Standing => Ok(None),
        }
    }

    /// Mounts the writable dataset, unless it is mounted, and returns its directory. It needs the lock, because setting
    /// the mount point would undo another thread's mount, and leave that thread's service an empty directory.
    pub(crate) fn mount(&self, _work: &mut Work<'_>, dataset: u32) -> Result<PathBuf> {
        let path = self.path();
        if !is_mounted(&path)? {
            let (name, mountpoint) =
                (self.dataset(dataset), format!("mountpoint={}", path.display()));
            self.pool.set(&name, &["canmount=noauto", "readonly=off", &mountpoint])?;
            // One that a person had mounted elsewhere is here already.
            if !is_mounted(&path)? {
                self.mount_with_key(&name, &name)?;
            }
        }
        Ok(path)
    }

    pub(crate) fn unmount(&self, dataset: u32) -> Result<()> {
        if is_mounted(&self.path())? {
            self.zfs("unmount", &["unmount", &self.dataset(dataset)])?;
        }
        Ok(())
    }

    pub(crate) fn superseded(&self, newest: Option<&SnapshotInfo>) -> BackendError {
        let newest = newest.map_or(Head::NONE, |info| info.head);
        BackendError::Superseded { volume: self.id, newest }
    }

    /// A dataset that holds nothing.
    fn empty_dataset(&self, work: &mut Work<'_>) -> Result<u32> {
        let number = self.look(work)?.held.unused();
        self.zfs("create", &["create", "-o", "canmount=noauto", &self.dataset(number)])?;
        self.forget();
        self.zfs("snapshot", &["snapshot", &format!("{}@{START}", self.dataset(number))])?;
        Ok(number)
    }

    /// A dataset whose newest snapshot is this one, and whose content equals it. If others follow
    /// there, a clone is made, and takes over the snapshots up to this one; the others stay where
    /// they are.
    pub(crate) fn ground(&self, work: &mut Work<'_>, guid: &Guid) -> Result<u32> {
        let now = self.look(work)?;
        let (number, info) = now.anywhere(guid)?;
        let writable = now.record.live == Live::Writable { dataset: number };
        let is_taken = *locked(&self.history_dataset) == Some(number);
        if !writable && !is_taken && now.held.is_tip(number, guid) {
            if now.record.arriving.as_ref().is_some_and(|arriving| arriving.dataset == number) {
                self.clear_remains(number, &info)?;
            }
            return Ok(number);
        }
        let (from, to) = (self.full_name(number, &info), now.held.unused());
        self.zfs("clone", &["clone", "-o", "canmount=noauto", &from, &self.dataset(to)])?;
        self.forget();
        self.take_over(to)?;
        Ok(to)
    }

    /// Removes what a stream left in a standing dataset that did not come to its end. Nobody can have
    /// written there, unless they made it writable by hand: then it is left as it is.
    fn clear_remains(&self, number: u32, tip: &SnapshotInfo) -> Result<()> {
        self.discard(number)?;
        let asked = ["get", "-H", "-o", "source", "readonly", &self.dataset(number)];
        if self.zfs("inspect", &asked)?.trim() != "local" {
            self.zfs("roll back", &["rollback", &self.full_name(number, tip)])?;
        }
        Ok(())
    }

    /// Moves the snapshots that a clone rests on into the clone.
    pub(crate) fn take_over(&self, clone: u32) -> Result<()> {
        self.zfs("promote", &["promote", &self.dataset(clone)])?;
        self.forget();
        Ok(())
    }

    /// What the live folder holds, as the storage accounts for it.
    pub(crate) fn measure(&self) -> Result<Size> {
        let path = self.path();
        let room = rustix::fs::statvfs(&path).map_err(|e| BackendError::io("inspect", path, e))?;
        Ok(Size {
            bytes: room.f_blocks.saturating_sub(room.f_bfree).saturating_mul(room.f_frsize).max(1),
            files: room.f_files.saturating_sub(room.f_ffree).max(1),
        })
    }

    /// Whether nothing changed between a snapshot and a later one of the same dataset, given by
    /// their full names: whether the stream from one to the other is empty.
    pub(crate) fn is_same(&self, older: &str, newer: &str) -> Result<bool> {
        let mut sending = self.pool.programs.sending(&["-i", older, newer])?;
        match first_change(&mut sending) {
            Ok(Some(change)) => {
                sending.kill();
                Ok(!change)
            }
            Ok(None) => Err(BackendError::io(
                "compare",
                newer,
                io::Error::other("its stream has an unknown format"),
            )),
            // The program says best why its stream ended.
            Err(error) => match sending.finish(QUICK) {
                Err(error) => Err(error),
                Ok(_) => Err(BackendError::io("compare", newer, error)),
            },
        }
        .inspect_err(|_| self.forget())
    }

    /// Keeps what a dataset holds beyond its last snapshot as a branch: `always`, or if there is
    /// anything.
    pub(crate) fn keep(
        &self,
        work: &mut Work<'_>,
        dataset: u32,
        keep: &Keep,
        size: Size,
        always: bool,
    ) -> Result<Option<BranchInfo>> {
        let now = self.look(work)?;
        let (probe, changed) = self.probe(&now, dataset)?;
        if !changed && !always {
            self.zfs("destroy", &["destroy", &probe])?;
            return Ok(None);
        }
        let base = now.held.base_of(&self.root, dataset);
        let info = size.snapshot(self.id, base, (keep.epoch, keep.guid), keep.now);
        // Recorded first: what ZFS holds and no branch names would be on the main line.
        let mut record = now.record.clone();
        let name = record.keep_tail(keep, info.parent);
        self.commit(work, record)?;
        self.zfs("rename", &["rename", &probe, &self.full_name(dataset, &info)])?;
        self.assume(work, |now| now.held.push(dataset, info));
        let now = self.look(work)?;
        let branches = now.record.branches(&now.held);
        Ok(branches.into_iter().find(|branch| branch.name == name))
    }

    /// Takes a snapshot that does not count yet, and answers its full name and whether it shows
    /// anything beyond the last that does.
    pub(crate) fn probe(&self, now: &Now, dataset: u32) -> Result<(String, bool)> {
        let probe = format!("{}@{PROBE}", self.dataset(dataset));
        if self.pool.programs.zfs("inspect", &["list", "-H", "-o", "name", &probe]).is_ok() {
            // One that a crash left.
            self.zfs("destroy", &["destroy", &probe])?;
        }
        let base = match now.held.base_of(&self.root, dataset) {
            Some(base) => {
                let (number, base) = now.anywhere(&base.guid)?;
                self.full_name(number, &base)
            }
            None => format!("{}@{START}", self.dataset(dataset)),
        };
        self.pool.gather.snapshot(probe.clone())?;
        let changed = !self.is_same(&base, &probe)?;
        Ok((probe, changed))
    }

    /// Makes the volume standing. What the live folder holds beyond its last snapshot is kept.
    pub(crate) fn demote(&self, keep: &Keep) -> Result<Option<BranchInfo>> {
        let mut work = self.work();
        let now = self.look(&mut work)?;
        let Live::Writable { dataset } = now.record.live else { return Ok(None) };
        self.mount(&mut work, dataset)?;
        let size = self.measure()?;
        // Nobody can write between the look at what is there and its end.
        self.unmount(dataset)?;
        let kept = self.keep(&mut work, dataset, keep, size, false)?;
        self.close_to_writers(dataset)?;
        let mut record = self.look(&mut work)?.record.clone();
        record.live = Live::Standing;
        self.commit(&mut work, record)?;
        Ok(kept)
    }

    /// Keeps what the live folder holds beyond its last snapshot as a branch.
    pub(crate) fn branch(&self, keep: &Keep) -> Result<Option<BranchInfo>> {
        let mut work = self.work();
        let Live::Writable { dataset } = self.look(&mut work)?.record.live else { return Ok(None) };
        self.mount(&mut work, dataset)?;
        let size = self.measure()?;
        self.keep(&mut work, dataset, keep, size, false)
    }

    /// Lets an unmounted dataset be read-only and mounted nowhere, equal to its last snapshot.
    pub(crate) fn close_to_writers(&self, dataset: u32) -> Result<()> {
        let name = self.dataset(dataset);
        self.pool.inherit(&name, &["mountpoint", "readonly"])?;
        self.enforce(dataset, None);
        self.forget();
        let held = list(&self.pool, &self.root, self.id)?.unwrap_or_default();
        let tip = held.datasets.get(&dataset).and_then(|dataset| dataset.snapshots.last());
        if let Some(tip) = tip {
            // Its content is in a snapshot: only what mounting itself changed goes.
            self.zfs("roll back", &["rollback", &format!("{name}@{}", tip.name)])?;
        }
        Ok(())
    }
}

/// What ZFS holds of a volume; `None` if nothing.
fn list(pool: &Pool, root: &str, id: VolumeId) -> Result<Option<Held>> {
    let encryption = if pool.abilities.raw { Held::ENCRYPTION } else { "" };
    let columns = format!("{}{encryption}", Held::COLUMNS);
    let args = ["list", "-H", "-r", "-t", "filesystem,snapshot", "-o", &columns, root];
    let listing = match pool.programs.zfs("list", &args) {
        Ok(listing) => listing,
        Err(BackendError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            // The pool itself may be gone, which is no word about the volume.
            pool.programs.zfs("list", &["list", "-H", "-o", "name", &pool.dataset])?;
            return Ok(None);
        }
        Err(error) => return Err(error),
    };
    let odd = |why| BackendError::io("list", root, io::Error::other(why));
    Held::read(root, id, &listing).map(Some).map_err(odd)
}

pub(crate) fn record_path(pool: &Pool, id: VolumeId) -> PathBuf {
    pool.folder.join("records").join(id.to_string())
}

pub(crate) fn live_path(pool: &Pool, id: VolumeId) -> PathBuf {
    pool.folder.join("live").join(id.to_string())
}

/// Whether another file system begins at this folder.
pub(crate) fn is_mounted(path: &Path) -> Result<bool> {
    let device = |path: &Path| match fs::metadata(path) {
        Ok(found) => Ok(Some(found.dev())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(BackendError::io("inspect", path, error)),
    };
    let Some(own) = device(path)? else { return Ok(false) };
    Ok(Some(own) != device(path.parent().unwrap_or(path))?)
}

/// Whether the stream changes anything; `None` if it can't be read.
fn first_change(sending: &mut Running) -> io::Result<Option<bool>> {
    let mut head = [0; RECORD];
    loop {
        sending.read_exact(&mut head)?;
        match stream::read(&head) {
            Some(stream::Record::Begin(begin)) => {
                let mut payload = vec![0; begin.payload as usize];
                sending.read_exact(&mut payload)?;
            }
            Some(stream::Record::End) => return Ok(Some(false)),
            Some(stream::Record::Change) => return Ok(Some(true)),
            None => return Ok(None),
        }
    }
}
