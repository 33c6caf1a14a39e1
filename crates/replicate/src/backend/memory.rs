//! A backend in memory that fails when a test asks it to. Its live folders are real, so that the
//! same tests can write to them; nothing else of it outlives the process, and it must never be
//! used outside tests.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::task::Waker;

use flocker_base::{Epoch, Head, VolumeId, WallTime};
use rustix::io::Errno;

use crate::backend::Backend;
use crate::backend::history::{Destination, first_base};
use crate::error::{BackendError, Result};
use crate::hooks::Quiesce;
use crate::model::{
    Ancestor, BranchInfo, Destroy, Guid, Keep, SnapshotInfo, StreamHeader, Usage, short_guid,
};
use crate::retention::Retention;
use crate::space::PoolSpace;
use crate::wal::{Occasion, Spool};

mod failures;
mod gate;
mod history;
mod line;
mod live;
mod losses;
mod shipped;
mod snapshots;
mod tree;

pub use failures::Operation;
use flocker_base::sync::locked;
pub use gate::Held;
use line::{Kept, Memory, acceptable, info};
#[doc(hidden)]
pub use losses::DiskImage;
use tree::{Tree, encoded, write_tree};

/// Volumes in memory.
#[derive(Debug)]
pub struct MemoryBackend {
    live: tempfile::TempDir,
    volumes: Mutex<BTreeMap<VolumeId, Memory>>,
    failures: Mutex<BTreeMap<Operation, u32>>,
    gates: Mutex<BTreeMap<Operation, tokio::sync::mpsc::Sender<Held>>>,
    space: Mutex<Option<PoolSpace>>,
    stamp: Mutex<String>,
    spools: Mutex<BTreeMap<VolumeId, Arc<Spool>>>,
    wakers: Mutex<BTreeMap<VolumeId, Waker>>,
}

impl MemoryBackend {
    /// An empty backend, its live folders in a new temporary folder.
    ///
    /// # Errors
    /// If that folder cannot be made.
    pub fn new() -> Result<Self> {
        let live = tempfile::tempdir().map_err(|e| BackendError::io("create", "temporary", e))?;
        Ok(Self {
            live,
            volumes: Mutex::default(),
            failures: Mutex::default(),
            gates: Mutex::default(),
            space: Mutex::default(),
            stamp: Mutex::default(),
            spools: Mutex::default(),
            wakers: Mutex::default(),
        })
    }

    /// Sets the space that it reports.
    pub fn set_space(&self, space: PoolSpace) {
        *locked(&self.space) = Some(space);
    }

    fn folder(&self, volume: VolumeId) -> PathBuf {
        self.live.path().join(volume.to_string())
    }

    fn with<T>(&self, volume: VolumeId, work: impl FnOnce(&mut Memory) -> Result<T>) -> Result<T> {
        let mut volumes = locked(&self.volumes);
        work(volumes.get_mut(&volume).ok_or(BackendError::NoVolume(volume))?)
    }
}

impl Backend for MemoryBackend {
    fn name(&self) -> &'static str {
        "memory"
    }

    fn volumes(&self) -> Result<Vec<VolumeId>> {
        Ok(locked(&self.volumes).keys().copied().collect())
    }

    fn create(&self, volume: VolumeId) -> Result<()> {
        let mut volumes = locked(&self.volumes);
        if volumes.contains_key(&volume) {
            return Err(BackendError::Exists(volume));
        }
        let folder = self.folder(volume);
        fs::create_dir_all(&folder).map_err(|e| BackendError::io("create", folder, e))?;
        volumes.insert(volume, Memory::default());
        Ok(())
    }

    fn exists(&self, volume: VolumeId) -> Result<bool> {
        Ok(locked(&self.volumes).contains_key(&volume))
    }

    fn snapshot(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        now: WallTime,
        guid: Guid,
        quiesce: &dyn Quiesce,
    ) -> Result<Option<SnapshotInfo>> {
        self.take_snapshot(volume, epoch, now, guid, quiesce)
    }

    fn snapshot_after(&self, volume: VolumeId, after: Head, keep: &Keep) -> Result<SnapshotInfo> {
        self.may(Operation::Snapshot)?;
        self.with(volume, |memory| {
            let tree = self.capture(volume)?;
            let own = memory.line.last().map_or(0, |kept| kept.info.head.seq.0);
            let head = Head::new(keep.epoch, own.max(after.seq.0) + 1);
            let info = info(volume, head, keep.guid, memory.newest(), keep.now, &tree);
            memory.push(Kept { info: info.clone(), tree });
            memory.base = Some(keep.guid);
            Ok(info)
        })
    }

    fn pool_space(&self) -> Result<Option<PoolSpace>> {
        Ok(*locked(&self.space))
    }

    fn changed(&self, volumes: &[VolumeId]) -> Result<BTreeSet<VolumeId>> {
        let may_have = |volume: &&VolumeId| {
            let same = self.with(**volume, |memory| {
                let newest = memory.line.last().map(|kept| &kept.tree);
                Ok(newest == Some(&self.capture(**volume)?))
            });
            !same.unwrap_or(false)
        };
        Ok(volumes.iter().filter(may_have).copied().collect())
    }

    fn watch(&self, volume: VolumeId, waker: Waker) -> Result<()> {
        locked(&self.wakers).insert(volume, waker);
        Ok(())
    }

    fn list(&self, volume: VolumeId) -> Result<Vec<SnapshotInfo>> {
        self.with(volume, |memory| Ok(memory.infos()))
    }

    fn lineage(&self, volume: VolumeId) -> Result<Vec<Ancestor>> {
        self.with(volume, |memory| Ok(memory.lineage.clone()))
    }

    fn plan(&self, volume: VolumeId, base: Option<Guid>, to: Guid) -> Result<StreamHeader> {
        self.with(volume, |memory| {
            let on_line = |guid: Guid| {
                memory
                    .line
                    .iter()
                    .find(|kept| kept.info.guid == guid)
                    .ok_or(BackendError::NoSnapshot { volume, guid })
            };
            let kept = on_line(to)?;
            base.map(on_line).transpose()?;
            memory.header(kept, base)
        })
    }

    fn plan_history(&self, volume: VolumeId, bases: &[Guid], to: Guid) -> Result<StreamHeader> {
        self.with(volume, |memory| {
            let kept = memory.find(&to).ok_or(BackendError::NoSnapshot { volume, guid: to })?;
            memory.header(kept, first_base(bases, &memory.infos(), to))
        })
    }

    fn receive_history(
        &self,
        header: &StreamHeader,
        to: &Destination,
        input: &mut dyn Read,
    ) -> Result<()> {
        let kept = history::read(header, input)?;
        self.may(Operation::Receive)?;
        self.with(header.snapshot.volume, |memory| memory.add_history(header, to, kept))
    }

    fn send(&self, header: &StreamHeader, offset: u64, out: &mut dyn Write) -> Result<()> {
        self.may(Operation::Send)?;
        let volume = header.snapshot.volume;
        let bytes = self.with(volume, |memory| {
            let guid = header.snapshot.guid;
            let kept = memory.find(&guid).ok_or(BackendError::NoSnapshot { volume, guid })?;
            encoded(volume, &kept.tree)
        })?;
        let offset = usize::try_from(offset).unwrap_or(usize::MAX).min(bytes.len());
        out.write_all(&bytes[offset..])
            .and_then(|()| out.flush())
            .map_err(|source| BackendError::Output { volume, source })
    }

    fn partial(&self, volume: VolumeId) -> Result<Option<StreamHeader>> {
        let volumes = locked(&self.volumes);
        let partial = volumes.get(&volume).and_then(|memory| memory.partial.as_ref());
        Ok(partial.map(|(header, _)| header.clone()))
    }

    fn received(&self, header: &StreamHeader) -> Result<u64> {
        let volumes = locked(&self.volumes);
        let partial =
            volumes.get(&header.snapshot.volume).and_then(|memory| memory.partial.as_ref());
        Ok(match partial {
            Some((known, bytes)) if known == header => bytes.len() as u64,
            _ => 0,
        })
    }

    fn receive(
        &self,
        header: &StreamHeader,
        offset: u64,
        input: &mut dyn Read,
    ) -> Result<SnapshotInfo> {
        let volume = header.snapshot.volume;
        let bad = |why: &str| BackendError::BadStream { volume, why: why.to_owned() };
        match self.create(volume) {
            Ok(()) | Err(BackendError::Exists(_)) => {}
            Err(error) => return Err(error),
        }
        let mut bytes = self.with(volume, |memory| {
            acceptable(volume, memory, header)?;
            match memory.partial.take() {
                Some((known, bytes)) if known == *header && bytes.len() as u64 == offset => {
                    Ok(bytes)
                }
                _ if offset == 0 => Ok(Vec::new()),
                _ => Err(BackendError::Busy(volume)),
            }
        })?;
        let mut rest = Vec::new();
        let read = input.take(header.length + 1).read_to_end(&mut rest);
        bytes.append(&mut rest);
        let short = (bytes.len() as u64) < header.length;
        let cut = match read {
            Err(error) if error.kind() == std::io::ErrorKind::InvalidData => {
                return Err(bad(&error.to_string()));
            }
            Err(error) => Some(error),
            Ok(_) if short => Some(std::io::ErrorKind::UnexpectedEof.into()),
            Ok(_) => None,
        };
        if let Some(source) = cut {
            let at = bytes.len() as u64;
            self.with(volume, |memory| {
                memory.partial = Some((header.clone(), bytes));
                Ok(())
            })?;
            return Err(BackendError::Cut { volume, at, source });
        }
        if bytes.len() as u64 > header.length {
            return Err(bad("it exceeds its declared length"));
        }
        if blake3::hash(&bytes).as_bytes().as_slice() != header.detail {
            return Err(bad("it does not match its checksum"));
        }
        self.may(Operation::Receive)?;
        let tree: Tree =
            postcard::from_bytes(&bytes).map_err(|_cause| bad("it is not a valid tree"))?;
        self.with(volume, |memory| {
            acceptable(volume, memory, header)?;
            let known = |kept: &Kept| header.descends_from(&kept.info);
            let keep = memory.line.iter().rposition(known).map_or(0, |at| at + 1);
            let extra = memory.line.split_off(keep);
            if let Some(last) = extra.last().map(|kept| kept.info.clone()) {
                let name = format!("diverged-{}-{}", last.head.epoch, short_guid(&last.guid));
                memory.set_aside(&name, memory.newest(), last.taken_at, extra);
            }
            memory.line.push(Kept { info: header.snapshot.clone(), tree });
            memory.lineage.clone_from(&header.lineage);
            Ok(header.snapshot.clone())
        })
    }

    fn settle(&self, volume: VolumeId) -> Result<()> {
        self.may(Operation::Settle)?;
        self.with(volume, |memory| {
            self.review_shipped(volume, memory, Occasion::Routine)?;
            self.bring(volume, memory)
        })
    }

    fn shipped_log(&self, volume: VolumeId) -> Result<Option<Arc<Spool>>> {
        self.with(volume, |_| Ok(Some(self.spool(volume))))
    }

    fn promote(&self, volume: VolumeId) -> Result<PathBuf> {
        self.with(volume, |memory| {
            self.bring(volume, memory)?;
            if memory.base != memory.newest() {
                let newest = memory.line.last().map_or(Head::NONE, |kept| kept.info.head);
                return Err(BackendError::Superseded { volume, newest });
            }
            self.add_shipped(volume, memory)?;
            memory.writable = true;
            Ok(self.folder(volume))
        })
    }

    fn live(&self, volume: VolumeId) -> Result<Option<PathBuf>> {
        self.with(volume, |memory| Ok(memory.writable.then(|| self.folder(volume))))
    }

    fn check_presence(&self, volume: VolumeId) -> Result<Option<Head>> {
        self.with(volume, |memory| match self.folder(volume) {
            live if !live.exists() => Err(crate::fs::remains::lost(&live, "it is missing")),
            _ => self
                .require_log(volume, memory)
                .map(|()| memory.line.last().map(|kept| kept.info.head)),
        })
    }

    fn reset_lost_live(&self, volume: VolumeId, keep: &Keep) -> Result<()> {
        self.with(volume, |memory| {
            let live = self.folder(volume);
            if !live.exists() {
                fs::create_dir(&live).map_err(|e| BackendError::io("create", live, e))?;
            } else if self.require_log(volume, memory).is_err() {
                self.keep_tail(volume, memory, keep)?;
            } else {
                return Ok(());
            }
            memory.writable = false;
            memory.log = None;
            self.bring(volume, memory)
        })
    }

    fn can_split_log(&self, _volume: VolumeId) -> bool {
        true
    }

    fn split_log(&self, volume: VolumeId, directory: &Path) -> Result<bool> {
        self.with(volume, |memory| Ok(self.note_split(volume, memory, directory)))
    }

    fn join_log(&self, volume: VolumeId) -> Result<()> {
        self.with(volume, |memory| Ok(memory.log.take())).map(drop)
    }

    fn log_directory(&self, volume: VolumeId) -> Result<Option<PathBuf>> {
        self.with(volume, |memory| Ok(memory.log.clone()))
    }

    fn demote(&self, volume: VolumeId, keep: &Keep) -> Result<Option<BranchInfo>> {
        self.with(volume, |memory| {
            let kept = self.keep_tail(volume, memory, keep)?;
            memory.writable = false;
            memory.log = None;
            self.bring(volume, memory)?;
            Ok(kept)
        })
    }

    fn branch(&self, volume: VolumeId, keep: &Keep) -> Result<Option<BranchInfo>> {
        self.with(volume, |memory| self.keep_tail(volume, memory, keep))
    }

    fn branches(&self, volume: VolumeId) -> Result<Vec<BranchInfo>> {
        self.with(volume, |memory| Ok(memory.branches.iter().map(|b| b.info.clone()).collect()))
    }

    fn drop_branch(&self, volume: VolumeId, name: &str) -> Result<()> {
        self.with(volume, |memory| {
            let at = memory.branches.iter().position(|branch| branch.info.name == name);
            let no = || BackendError::NoBranch { volume, name: name.to_owned() };
            memory.branches.remove(at.ok_or_else(no)?);
            Ok(())
        })
    }

    fn rollback(
        &self,
        volume: VolumeId,
        to: Guid,
        guid: Guid,
        keep: &Keep,
    ) -> Result<SnapshotInfo> {
        self.roll_back(volume, to, guid, keep)
    }

    fn clone_volume(
        &self,
        from: VolumeId,
        snapshot: Guid,
        to: VolumeId,
        now: WallTime,
        guid: Guid,
    ) -> Result<SnapshotInfo> {
        let no = BackendError::NoSnapshot { volume: from, guid: snapshot };
        let kept = self.with(from, |memory| memory.find(&snapshot).cloned().ok_or(no))?;
        self.create(to)?;
        self.with(to, |memory| {
            let info = info(to, Head::new(Epoch::ZERO, 1), guid, None, now, &kept.tree);
            memory.push(Kept { info: info.clone(), tree: kept.tree });
            Ok(info)
        })
    }

    fn export(&self, volume: VolumeId, snapshot: Guid, into: &Path) -> Result<()> {
        let no = BackendError::NoSnapshot { volume, guid: snapshot };
        let kept = self.with(volume, |memory| memory.find(&snapshot).cloned().ok_or(no))?;
        fs::create_dir(into).map_err(|e| BackendError::io("create", into, e))?;
        write_tree(into, &kept.tree)
    }

    fn open(&self, volume: VolumeId, snapshot: Guid) -> Result<Box<dyn crate::file_tree::Tree>> {
        let no = BackendError::NoSnapshot { volume, guid: snapshot };
        let kept = self.with(volume, |memory| memory.find(&snapshot).cloned().ok_or(no))?;
        Ok(Box::new(tree::Opened(kept.tree)))
    }

    fn prune(&self, volume: VolumeId, retention: &Retention) -> Result<usize> {
        self.may(Operation::Prune)?;
        self.with(volume, |memory| {
            let before = memory.line.len();
            let line: Vec<SnapshotInfo> = memory.line.iter().map(|k| k.info.clone()).collect();
            memory.pinned = retention.pins(&memory.pinned);
            let needed: Vec<Guid> = memory.base.into_iter().collect();
            let doomed = retention.doomed(&line, &memory.pinned, &needed);
            memory.line.retain(|kept| !doomed.contains(&kept.info.guid));
            Ok(before - memory.line.len())
        })
    }

    fn destroy(&self, volume: VolumeId, mode: &Destroy) -> Result<()> {
        let tree = self.capture(volume)?;
        self.with(volume, |memory| {
            let Destroy::OnlyIfHeldElsewhere(elsewhere) = mode else { return Ok(()) };
            let unique = |what: &str| BackendError::Unique { volume, what: what.to_owned() };
            let base = memory.base.and_then(|guid| memory.find(&guid));
            if memory.branches.iter().any(|branch| !branch.info.ends_in(elsewhere)) {
                return Err(unique("a branch"));
            }
            if memory.newest().is_some_and(|newest| !elsewhere.contains(&newest)) {
                return Err(unique("its newest snapshot"));
            }
            let before = base.map(|kept| kept.tree.clone()).unwrap_or_default();
            if memory.writable && before != tree {
                return Err(unique("its unreplicated data"));
            }
            if self.review_shipped(volume, memory, Occasion::Deletion(elsewhere))?.is_some()
                || memory.branches.iter().any(|branch| !branch.info.ends_in(elsewhere))
            {
                return Err(unique("its shipped log"));
            }
            Ok(())
        })?;
        locked(&self.volumes).remove(&volume);
        self.spool(volume).destroy()?;
        let folder = self.folder(volume);
        fs::remove_dir_all(&folder).map_err(|e| BackendError::io("remove", folder, e))
    }

    fn usage(&self, volume: VolumeId) -> Result<Usage> {
        self.with(volume, |memory| {
            let bytes = memory.line.last().map_or(0, |kept| kept.info.bytes);
            let branched: usize = memory.branches.iter().map(|b| b.snapshots.len()).sum();
            Ok(Usage {
                referenced_bytes: bytes,
                stored_bytes: memory.line.iter().map(|kept| kept.info.bytes).sum(),
                snapshots: (memory.line.len() + branched) as u64,
                limit_bytes: memory.limit,
            })
        })
    }

    fn limit(&self, volume: VolumeId, bytes: Option<u64>) -> Result<()> {
        self.with(volume, |memory| {
            memory.limit = bytes;
            Ok(())
        })
    }

    fn write_stamp(&self, stamp: &str) -> Result<()> {
        stamp.clone_into(&mut locked(&self.stamp));
        Ok(())
    }

    fn read_stamp(&self, _volume: VolumeId) -> Result<String> {
        Ok(locked(&self.stamp).clone())
    }

    fn probe(&self) -> Result<()> {
        let broken = |_full| BackendError::io("write to", "memory", Errno::IO);
        self.may(Operation::Probe).map_err(broken)
    }
}
