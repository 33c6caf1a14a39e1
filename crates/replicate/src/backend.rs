//! The trait that every storage backend implements, and its errors.
//!
//! All calls block and belong on blocking threads. A backend never talks to the network, never
//! decides who is master, and never destroys what a user wrote unless told by [`Destroy`] or by
//! [`Backend::drop_branch`].

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use flocker_base::{Epoch, Head, VolumeId, WallTime};

use self::history::Destination;
use crate::file_tree::{self, Pace, Sound, Tree};
use crate::model::{Ancestor, BranchInfo, Destroy, Guid, Keep, SnapshotInfo, StreamHeader, Usage};
use crate::retention::Retention;
use crate::space::{PoolSpace, VolumeSpace};
use crate::wal::Spool;

#[cfg(any(test, feature = "testing"))]
pub mod conformance;
pub mod history;
#[cfg(any(test, feature = "testing"))]
pub mod memory;

pub use crate::error::{BackendError, Result};
pub use crate::hooks::{Quiesce, Still};

/// Where volumes, their snapshots and their streams live.
///
/// A volume is *standing* (a replica, its live folder follows what is received) or *writable* (a
/// service runs on it). [`Backend::promote`] and [`Backend::demote`] lead from one to the other.
pub trait Backend: Send + Sync + Debug {
    /// The backend's short name, as users type it.
    fn name(&self) -> &'static str;

    /// Every volume held here.
    ///
    /// # Errors
    /// [`BackendError::Io`].
    fn volumes(&self) -> Result<Vec<VolumeId>>;

    /// Makes an empty, standing volume.
    ///
    /// # Errors
    /// [`BackendError::Exists`], or what the disk said.
    fn create(&self, volume: VolumeId) -> Result<()>;

    /// Whether the volume is held here.
    ///
    /// # Errors
    /// [`BackendError::Io`].
    fn exists(&self, volume: VolumeId) -> Result<bool>;

    /// Takes a snapshot of the writable volume. `None` if nothing changed since the newest one
    /// and that one was taken under the same epoch.
    ///
    /// # Errors
    /// [`BackendError::NotWritable`], [`BackendError::StaleEpoch`] if the line has a newer epoch,
    /// [`BackendError::Superseded`] if the line went on elsewhere, or what the disk said.
    fn snapshot(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        now: WallTime,
        guid: Guid,
        quiesce: &dyn Quiesce,
    ) -> Result<Option<SnapshotInfo>>;

    /// Takes a snapshot, changed or not, whose sequence number is above that of `after`: the history continues from
    /// another storage. Nothing may be writing.
    ///
    /// # Errors
    /// As [`Backend::snapshot`].
    fn snapshot_after(&self, volume: VolumeId, _after: Head, _keep: &Keep) -> Result<SnapshotInfo> {
        Err(BackendError::Unsupported { volume, what: "its storage cannot be changed".to_owned() })
    }

    /// The storage of a volume that is a plain directory beside the pool.
    fn outside_pool(&self, _volume: VolumeId) -> Option<Arc<dyn Backend>> {
        None
    }

    /// Takes a writable volume, on which nothing runs, into a plain directory or into the pool. A volume that does not
    /// exist is created there. A backend with one storage only creates it.
    ///
    /// # Errors
    /// [`BackendError::Full`], or what the disk said. The volume keeps its data.
    fn change_storage(&self, volume: VolumeId, _to_plain: bool, _keep: &Keep) -> Result<()> {
        if self.exists(volume)? { Ok(()) } else { self.create(volume) }
    }

    /// Which of these writable volumes may have changed since their newest snapshot: one query for
    /// all of them, much cheaper than a snapshot of each. A volume that is left out did not change;
    /// one that cannot be told of is named.
    ///
    /// # Errors
    /// What the storage said. Each volume is then asked for a snapshot, and says itself what is wrong.
    fn changed(&self, volumes: &[VolumeId]) -> Result<BTreeSet<VolumeId>> {
        Ok(volumes.iter().copied().collect())
    }

    /// The same of one volume whose service would be readied for the snapshot: to be spared that is worth as much
    /// reading as the snapshot would take.
    ///
    /// # Errors
    /// As [`Backend::changed`].
    fn may_have_changed(&self, volume: VolumeId) -> Result<bool> {
        Ok(!self.changed(&[volume])?.is_empty())
    }

    /// Wakes once, soon after a service's next write to this writable volume, in place of the waker before. Some writes
    /// are missed, or all of them: only [`Backend::changed`] can be relied on. Waits for no other work on the volume.
    ///
    /// # Errors
    /// [`BackendError::NoVolume`], or what the kernel said.
    fn watch(&self, _volume: VolumeId, _waker: Waker) -> Result<()> {
        Ok(())
    }

    /// How long the last look took that found nothing new in this volume, if it went through all its files: the
    /// disk is then left some rest. Costs nothing.
    fn look_took(&self, _volume: VolumeId) -> Duration {
        Duration::ZERO
    }

    /// The snapshots of the main line, oldest first.
    ///
    /// # Errors
    /// [`BackendError::NoVolume`].
    fn list(&self, volume: VolumeId) -> Result<Vec<SnapshotInfo>>;

    /// The newest ancestors of the main line's head, itself included, oldest first.
    ///
    /// # Errors
    /// [`BackendError::NoVolume`].
    fn lineage(&self, volume: VolumeId) -> Result<Vec<Ancestor>>;

    /// Describes the stream that leads from `base` to `to`, or from an older snapshot where the
    /// storage can make none from `base`: the header tells.
    ///
    /// # Errors
    /// [`BackendError::NoSnapshot`] if either is not on the main line here.
    fn plan(&self, volume: VolumeId, base: Option<Guid>, to: Guid) -> Result<StreamHeader>;

    /// Writes the planned stream from this byte on.
    ///
    /// # Errors
    /// [`BackendError::Output`] with what `out` said, or as [`Backend::plan`].
    fn send(&self, header: &StreamHeader, offset: u64, out: &mut dyn Write) -> Result<()>;

    /// Writes the rest of a stream of which the receiver holds a part, as its
    /// [`Backend::resume_token`] tells.
    ///
    /// # Errors
    /// As [`Backend::send`].
    fn send_rest(
        &self,
        header: &StreamHeader,
        offset: u64,
        token: &[u8],
        out: &mut dyn Write,
    ) -> Result<()> {
        let _same_bytes_each_time = token;
        self.send(header, offset, out)
    }

    /// The stream that was begun here and not finished.
    ///
    /// # Errors
    /// What the disk said.
    fn partial(&self, volume: VolumeId) -> Result<Option<StreamHeader>>;

    /// How much of this stream is held already: where it has to go on.
    ///
    /// # Errors
    /// What the disk said.
    fn received(&self, header: &StreamHeader) -> Result<u64>;

    /// What the sender has to know besides [`Backend::received`] to go on with this stream, at
    /// most [`crate::model::MAX_DETAIL`] bytes. Nothing if a stream is the same bytes each time
    /// that it is sent.
    ///
    /// # Errors
    /// What the disk said.
    fn resume_token(&self, header: &StreamHeader) -> Result<Vec<u8>> {
        let _same_bytes_each_time = header;
        Ok(Vec::new())
    }

    /// Takes in the stream from byte `offset` on, which is what [`Backend::received`] said, makes the volume if there is none,
    /// and returns when the snapshot is durable. Until then nothing of it is visible. What the
    /// line here has beyond the stream's ancestry is kept as a branch. The live folder is left
    /// to [`Backend::settle`].
    ///
    /// An end of `input` counts as the end of the stream: a caller who wants to cut it returns an
    /// error from `read`. One of the kind [`std::io::ErrorKind::InvalidData`] says that what came is not
    /// what was sent: it is no cut, and all of it is thrown away.
    ///
    /// # Errors
    /// [`BackendError::Cut`] (what came is kept for a resume), [`BackendError::BadStream`] (it is
    /// thrown away), [`BackendError::NotNewer`], [`BackendError::NoSnapshot`] for a base that is
    /// not held, [`BackendError::Busy`] while another stream comes in, or what the disk said.
    fn receive(
        &self,
        header: &StreamHeader,
        offset: u64,
        input: &mut dyn Read,
    ) -> Result<SnapshotInfo>;

    /// Describes a stream to any snapshot, a branch's included, for [`Backend::receive_history`]. It builds on one of
    /// `bases`, which the receiver has, if the storage can. The better ones come first.
    ///
    /// # Errors
    /// [`BackendError::NoSnapshot`].
    fn plan_history(&self, volume: VolumeId, bases: &[Guid], to: Guid) -> Result<StreamHeader>;

    /// Whether a stream can lead from a newer snapshot to an older one. If not, history is best copied oldest first.
    fn sends_backwards(&self) -> bool {
        true
    }

    /// Takes in an earlier snapshot or one of a branch, and returns when it is durable. The volume may be writable,
    /// and [`Backend::receive`] may run meanwhile. Nothing of a stream that fails is kept.
    ///
    /// # Errors
    /// [`BackendError::BadStream`], [`BackendError::Cut`], [`BackendError::NoSnapshot`] for a base that is not on
    /// the main line, [`BackendError::Busy`], or what the disk said.
    fn receive_history(
        &self,
        header: &StreamHeader,
        to: &Destination,
        input: &mut dyn Read,
    ) -> Result<()>;

    /// A stream to this snapshot has gone out whole: the next one will build on it. Storage that can does now what
    /// it would have to do then.
    fn will_build_on(&self, _volume: VolumeId, _snapshot: Guid) {}

    /// Brings a standing volume's live folder up to its newest snapshot, and makes ready for the next stream.
    ///
    /// # Errors
    /// What the disk said.
    fn settle(&self, volume: VolumeId) -> Result<()>;

    /// Makes the volume writable at its newest snapshot and returns its live folder. Does nothing
    /// more if it is writable already.
    ///
    /// # Errors
    /// [`BackendError::Superseded`] if it is writable and its line went on elsewhere.
    fn promote(&self, volume: VolumeId) -> Result<PathBuf>;

    /// The live folder of a writable volume, `None` if it is standing. A roll-back that was interrupted
    /// is ended first: a service never sees parts of two snapshots.
    ///
    /// # Errors
    /// [`BackendError::NoVolume`], or what the disk said.
    fn live(&self, volume: VolumeId) -> Result<Option<PathBuf>>;

    /// Whether the volume's storage and this node's file system allow [`Backend::split_log`].
    fn can_split_log(&self, _volume: VolumeId) -> bool {
        false
    }

    /// Copies the newest snapshot's log to the node's own file system, so that a later [`Backend::split_log`] has
    /// little left to copy. `None` deletes that copy. Streams and snapshots do not wait for it.
    ///
    /// # Errors
    /// As [`Backend::split_log`].
    fn prefill_log(&self, _volume: VolumeId, _log: Option<&Path>) -> Result<()> {
        Ok(())
    }

    /// Moves a database's log to the node's own file system, and mounts it at its place in the live folder. The log is
    /// a directory, or `ib_logfile0` with the files that continue it. Snapshots still contain it. Nothing may be
    /// writing to it.
    /// Returns `false` if the log is missing or empty. One that is split already stays so, unless its disk is full.
    ///
    /// [`Backend::demote`], [`Backend::rollback`] and a change of storage end the split.
    ///
    /// # Errors
    /// [`BackendError::Unsupported`], [`BackendError::Full`], or what the disk said. The volume is safe to use whenever
    /// [`Backend::live`] succeeds.
    fn split_log(&self, volume: VolumeId, _directory: &Path) -> Result<bool> {
        let what = "a log directory needs a btrfs pool".to_owned();
        Err(BackendError::Unsupported { volume, what })
    }

    /// Undoes [`Backend::split_log`], if the volume is split. Nothing may be writing to the directory.
    ///
    /// # Errors
    /// If the log is missing or in use, or what the disk said. The volume keeps its data.
    fn join_log(&self, _volume: VolumeId) -> Result<()> {
        Ok(())
    }

    /// The log that is split off, relative to the live folder.
    ///
    /// # Errors
    /// [`BackendError::NoVolume`], or what the disk said.
    fn log_directory(&self, _volume: VolumeId) -> Result<Option<PathBuf>> {
        Ok(None)
    }

    /// Where a replica keeps a database's shipped log, if this storage can use one. [`Backend::promote`] adds what
    /// continues the newest snapshot, and [`Backend::settle`] makes a branch of what a new master lacks.
    ///
    /// # Errors
    /// [`BackendError::NoVolume`].
    fn shipped_log(&self, _volume: VolumeId) -> Result<Option<Arc<Spool>>> {
        Ok(None)
    }

    /// Makes the volume standing again. What its live folder holds beyond its last snapshot is
    /// first kept as a branch. Nothing may write to it any more.
    ///
    /// # Errors
    /// What the disk said; the volume is then writable still.
    fn demote(&self, volume: VolumeId, keep: &Keep) -> Result<Option<BranchInfo>>;

    /// Keeps what the live folder holds beyond its last snapshot as a named read-only branch.
    /// `None` if there is nothing beyond. The volume stays as it is.
    ///
    /// # Errors
    /// What the disk said.
    fn branch(&self, volume: VolumeId, keep: &Keep) -> Result<Option<BranchInfo>>;

    /// The branches kept, oldest first.
    ///
    /// # Errors
    /// [`BackendError::NoVolume`].
    fn branches(&self, volume: VolumeId) -> Result<Vec<BranchInfo>>;

    /// Drops a branch for good. A person said so.
    ///
    /// # Errors
    /// [`BackendError::NoBranch`].
    fn drop_branch(&self, volume: VolumeId, name: &str) -> Result<()>;

    /// Takes a writable volume, on which nothing runs, back to an older snapshot. The state before
    /// is kept as a branch; the new state is a new snapshot with this guid, which replicas simply
    /// follow.
    ///
    /// # Errors
    /// [`BackendError::NotWritable`], [`BackendError::NoSnapshot`], or what the disk said.
    fn rollback(&self, volume: VolumeId, to: Guid, guid: Guid, keep: &Keep)
    -> Result<SnapshotInfo>;

    /// Makes a new standing volume from any snapshot of another, a branch's included, at no cost
    /// in snapshot storage.
    ///
    /// # Errors
    /// [`BackendError::NoSnapshot`], [`BackendError::Exists`], or what the disk said.
    fn clone_volume(
        &self,
        from: VolumeId,
        snapshot: Guid,
        to: VolumeId,
        now: WallTime,
        guid: Guid,
    ) -> Result<SnapshotInfo>;

    /// Writes any snapshot, a branch's included, into a new folder, for people to look at.
    ///
    /// # Errors
    /// [`BackendError::NoSnapshot`], or what the disk said.
    fn export(&self, volume: VolumeId, snapshot: Guid, into: &Path) -> Result<()>;

    /// Opens any snapshot, a branch's included, to be looked into.
    ///
    /// # Errors
    /// [`BackendError::NoSnapshot`], or what the disk said.
    fn open(&self, volume: VolumeId, snapshot: Guid) -> Result<Box<dyn Tree>>;

    /// Reads all of a snapshot, and of what else must be sound for this copy to be led. All of it is
    /// read from the disk, at the reader's pace; nobody who works on the volume waits for the whole. ZFS
    /// has a memory of its own that nothing passes by, and a check of its own for what is in it.
    ///
    /// # Errors
    /// What cannot be read ([`BackendError::is_damage`]), [`BackendError::NoSnapshot`], or the pace's.
    fn check(&self, volume: VolumeId, snapshot: Guid, pace: Pace<'_>) -> Result<Sound> {
        let print = file_tree::print(&*self.open(volume, snapshot)?, pace)?;
        Ok(Sound { print, mended: 0 })
    }

    /// Puts right what cannot be read of a snapshot, from the same snapshot as `good` opens it where it
    /// is sound. Answers how many pieces came; `None` if this storage can't do it in place: such a copy
    /// has to be made anew.
    ///
    /// # Errors
    /// What either side says.
    fn mend(
        &self,
        _volume: VolumeId,
        _snapshot: Guid,
        _good: &dyn Fn() -> Result<Box<dyn Tree>>,
        _pace: Pace<'_>,
    ) -> Result<Option<u64>> {
        Ok(None)
    }

    /// Drops those snapshots of the main line that [`Retention::doomed`] names, records what
    /// [`Retention::pins`] says, and gives back the room. Answers how many went.
    ///
    /// # Errors
    /// What the disk said; every snapshot that is still listed is then whole.
    fn prune(&self, volume: VolumeId, retention: &Retention) -> Result<usize>;

    /// Removes the volume and all that it holds.
    ///
    /// # Errors
    /// [`BackendError::Unique`] if it may hold something that is nowhere else.
    fn destroy(&self, volume: VolumeId, mode: &Destroy) -> Result<()>;

    /// How much room the volume takes.
    ///
    /// # Errors
    /// [`BackendError::NoVolume`].
    fn usage(&self, volume: VolumeId) -> Result<Usage>;

    /// Measures the space that the volume's current data and its snapshots take. This may read the
    /// metadata of every file, but it blocks no other work on the volume.
    ///
    /// # Errors
    /// [`BackendError::NoVolume`], or what the disk said.
    fn volume_space(&self, volume: VolumeId) -> Result<VolumeSpace> {
        let usage = self.usage(volume)?;
        Ok(VolumeSpace { live_bytes: usage.referenced_bytes, snapshot_bytes: usage.stored_bytes })
    }

    /// The part of [`VolumeSpace::snapshot_bytes`] that stays when only the newest snapshot is kept.
    ///
    /// # Errors
    /// [`BackendError::NoVolume`], or what the disk said.
    fn newest_snapshot_bytes(&self, _volume: VolumeId) -> Result<u64> {
        Ok(0)
    }

    /// The space of the pool, or `None` if the backend has no pool. Cheap.
    ///
    /// # Errors
    /// What the storage said.
    fn pool_space(&self) -> Result<Option<PoolSpace>> {
        Ok(None)
    }

    /// Waits, for a few seconds at most, until the space of pruned snapshots is free.
    ///
    /// # Errors
    /// What the storage said.
    fn reclaim(&self) -> Result<()> {
        Ok(())
    }

    /// What files can have that snapshots and replicas of this backend lack, for users to read.
    fn not_replicated(&self) -> &'static [&'static str] {
        &[]
    }

    /// Allows snapshots that release 0.1 cannot receive. Call it when no such node is left.
    fn enable_current_format(&self) {}

    /// Checks that the volume's record, its live folder and its split log are still there, without reading any data.
    /// Returns the newest snapshot from which its files descend, which may have been deleted by hand.
    ///
    /// # Errors
    /// [`BackendError::NoVolume`] or [`BackendError::Damaged`] if something is lost. Any other error proves nothing.
    fn check_presence(&self, volume: VolumeId) -> Result<Option<Head>> {
        Ok(self.list(volume)?.last().map(|info| info.head))
    }

    /// Drops what is cached about the volume, so that [`Self::check_presence`] notices changes made by hand.
    fn invalidate(&self, _volume: VolumeId) {}

    /// Durably replaces a line of at most 8,000 bytes that is kept with the volumes. A caller that changes it now and
    /// then can tell whether the storage has gone back in time.
    ///
    /// # Errors
    /// What the disk said, or that this backend keeps no such line.
    fn write_stamp(&self, _stamp: &str) -> Result<()> {
        Err(BackendError::io("write to", self.name(), std::io::ErrorKind::Unsupported))
    }

    /// The last stamp on the storage that has this volume. It is empty if none was written.
    ///
    /// # Errors
    /// What the disk said.
    fn read_stamp(&self, _volume: VolumeId) -> Result<String> {
        Ok(String::new())
    }

    /// Gives up a live folder that is missing or was replaced, so that the volume can be used at its newest snapshot.
    /// What has taken the folder's place is kept. If a split log is lost, the folder's files become a branch.
    /// Does nothing if both are in order.
    ///
    /// # Errors
    /// [`BackendError::Damaged`] if more is lost, or what the disk said.
    fn reset_lost_live(&self, _volume: VolumeId, _keep: &Keep) -> Result<()> {
        Ok(())
    }

    /// Moves what is left of a damaged volume out of the way, so that it can be received anew. Nothing is deleted,
    /// and [`Backend::trouble`] names the place.
    ///
    /// # Errors
    /// What the disk said.
    fn set_aside(&self, volume: VolumeId, _keep: &Keep) -> Result<()> {
        Err(BackendError::Unsupported { volume, what: "it cannot be set aside".to_owned() })
    }

    /// Records the volume's size limit. A backend that cannot enforce it says so in its
    /// documentation; [`Backend::usage`] then still tells who is over.
    ///
    /// # Errors
    /// [`BackendError::NoVolume`].
    fn limit(&self, volume: VolumeId, bytes: Option<u64>) -> Result<()>;

    /// Writes and syncs a few bytes where volumes are kept. Fails, or does not return, if the disk below
    /// them does. Waits for nobody who works on a volume.
    ///
    /// # Errors
    /// [`BackendError::Full`] if there is no room for them, or what else the disk said.
    fn probe(&self) -> Result<()>;

    /// What is wrong with the disks below all volumes, for a person to mend: what, and what to do.
    ///
    /// # Errors
    /// What the storage said.
    fn trouble(&self) -> Result<Option<String>> {
        Ok(None)
    }
}
