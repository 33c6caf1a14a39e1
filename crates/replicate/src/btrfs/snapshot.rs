//! Snapshots of a writable live folder, and what is made of one: a branch, a roll-back.
//!
//! The kernel writes files out one after another and then commits, so a snapshot is what a power cut could
//! leave. Writers are frozen only if they need more than that. Whether anything changed is known only
//! once all is written out, which taking the snapshot does: so it is taken, looked at, and dropped if
//! it says nothing new.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;
use std::{io, thread};

use flocker_base::{Epoch, Head, WallTime};

use super::record::{Entry, Live, Record};
use super::volume::{STAGED, Volume, Work};
use super::{ioctl, subvolume};
use crate::error::{BackendError, Result};
use crate::hooks::{Frozen, Quiesce};
use crate::model::{BranchInfo, Guid, Keep, SnapshotInfo};

mod staging;

use staging::Stage;

/// Files that may be counted anew for each second since the last snapshot: so that counting never
/// takes more than a small part of one core. A volume of fewer files is always counted.
const COUNTED_A_SECOND: u64 = 20_000;
/// How often a pause checks whether its snapshot has been created.
const CREATION_POLL: Duration = Duration::from_micros(500);

impl Volume {
    pub(super) fn snapshot(
        &self,
        epoch: Epoch,
        now: WallTime,
        guid: Guid,
        quiesce: &dyn Quiesce,
        after: Option<Head>,
    ) -> Result<Option<SnapshotInfo>> {
        let mut work = self.work();
        self.join_replaced_log(&mut work);
        self.finish_join(&mut work)?;
        let record = self.writable()?;
        let newest = record.newest().cloned();
        if let Some(newest) = newest.as_ref().filter(|newest| newest.head.epoch > epoch) {
            let newest = newest.head.epoch;
            return Err(BackendError::StaleEpoch { volume: self.id, epoch, newest });
        }
        let mut info = SnapshotInfo {
            volume: self.id,
            head: Head::new(epoch, record.next_seq().max(after.map_or(0, |it| it.seq.0 + 1))),
            guid,
            parent: newest.as_ref().map(|newest| newest.guid),
            taken_at: now,
            bytes: 0,
            files: 0,
        };
        let entry = Entry { snapshot: info.clone(), local: true, skipped: Vec::new() };
        record.announce(self.folder(), &entry)?;
        let (path, stage) = match self.keep_live(&mut work, &guid, quiesce) {
            Ok(taken) => taken,
            Err(error) => {
                record.withdraw(self.folder())?;
                return Err(error);
            }
        };
        // A new epoch opens with a snapshot of its own, so that every replica can tell whose line is
        // the newer.
        if let Some(newest) =
            newest.as_ref().filter(|newest| newest.head.epoch == epoch && after.is_none())
            && !self.differs(&mut work, &newest.guid, &path)?
            && !stage
                .as_ref()
                .map_or(Ok(false), |stage| stage.parts.differ(&work.nested, &newest.guid))?
        {
            if let Some(stage) = &stage {
                work.nested = stage.parts.captured_in(newest.guid);
            }
            record.withdraw(self.folder())?;
            subvolume::destroy(&path)?;
            return Ok(None);
        }
        let taken_in = subvolume::info(&path)?.made_in;
        let completed = match &stage {
            Some(stage) => self.complete(&mut work, stage, &guid).map(drop),
            // One is left if the last nested subvolume has been removed.
            None => subvolume::destroy(&self.path(STAGED)),
        };
        if let Err(error) = completed {
            record.withdraw(self.folder())?;
            return Err(error);
        }
        (info.files, info.bytes) = self.count(newest.as_ref(), &info)?;
        let mut record = Record::clone(&record);
        record.add(Entry { snapshot: info.clone(), ..entry });
        if record.is_long() {
            self.commit(&mut work, record)?;
        } else {
            self.show(&mut work, record);
        }
        // Had it failed before, the next attempt would find nothing new.
        work.calm = taken_in;
        Ok(Some(info))
    }

    /// Returns the path of a snapshot of the live subvolume, and its stage if it is not complete yet.
    fn keep_live(
        &self,
        work: &mut Work,
        guid: &Guid,
        quiesce: &dyn Quiesce,
    ) -> Result<(PathBuf, Option<Stage>)> {
        if self.needs_staging()? {
            let stage = self.stage(work, quiesce)?;
            return Ok((stage.path.clone(), Some(stage)));
        }
        let path = self.keep_plain(guid, quiesce)?;
        if self.needs_staging()? {
            subvolume::destroy(&path)?;
            let why = io::Error::other("a subvolume was created in it meanwhile");
            return Err(BackendError::io("take a snapshot of", self.path("live"), why));
        }
        Ok((path, None))
    }

    fn keep_plain(&self, guid: &Guid, quiesce: &dyn Quiesce) -> Result<PathBuf> {
        let live = self.path("live");
        if !quiesce.needs_one_instant() && !quiesce.is_coordinated() {
            return self.keep_as(&live, guid);
        }
        // Most is written out while the writers still run.
        subvolume::info_by_now(&live)?;
        let snapshots = self.path("snapshots");
        File::open(&snapshots)
            .and_then(|directory| {
                freeze_until_created(quiesce, &directory, || self.keep_as(&live, guid))
            })
            .map_err(|error| BackendError::io("watch", &snapshots, error))?
    }

    /// Whether the writable live folder may hold anything new. Costs a question or two to the file system, and
    /// no other volume anything.
    pub(super) fn may_have_changed(&self) -> bool {
        // Whoever works on it knows better.
        let Some(mut work) = self.try_work() else { return true };
        let newest = self.record().newest().map(|info| info.guid);
        if self.log_may_have_changed(&mut work)
            || self.nested_may_have_changed(&work, newest.as_ref()).unwrap_or(true)
        {
            return true;
        }
        let live = self.path("live");
        let newer = |live: ioctl::Info| live.generation.max(live.touched_in) > work.calm;
        work.calm == 0
            || subvolume::info(&live).map_or(true, newer)
            || subvolume::info_by_now(&live).map_or(true, newer)
    }

    /// Whether a fresh snapshot of the live folder holds anything else than its base.
    fn differs(&self, work: &mut Work, base: &Guid, fresh: &Path) -> Result<bool> {
        let live = self.path("live");
        let since = if work.calm > 0 { work.calm } else { self.equal_in(&live, base)? };
        if since == 0 || subvolume::changed(fresh, since)? {
            return Ok(true);
        }
        work.calm = subvolume::info(fresh)?.made_in;
        Ok(false)
    }

    fn count(&self, before: Option<&SnapshotInfo>, new: &SnapshotInfo) -> Result<(u64, u64)> {
        if let Some(before) = before {
            let seconds =
                new.taken_at.as_millis().saturating_sub(before.taken_at.as_millis()) / 1000;
            if before.files > COUNTED_A_SECOND * seconds.max(1) {
                return Ok((before.files, before.bytes));
            }
        }
        subvolume::count(&self.snapshot_path(&new.guid))
    }

    /// Keeps what a writable live folder holds beyond its base as a branch.
    pub(super) fn branch(&self, work: &mut Work, keep: &Keep) -> Result<Option<BranchInfo>> {
        self.finish_join(work)?;
        let record = self.record();
        let Live::Writable { base } = record.live else { return Ok(None) };
        let base = base.map(|guid| record.anywhere(&guid).cloned()).transpose()?;
        if !self.was_written_since(work, base.as_ref().map(|info| &info.guid))? {
            return Ok(None);
        }
        let (files, bytes) = subvolume::count(&self.keep_stopped(work, &keep.guid)?)?;
        let tail = self.tail(keep, base.as_ref(), files, bytes);
        let mut record = Record::clone(&record);
        record.live = Live::Writable { base: Some(keep.guid) };
        let from = base.map(|info| info.guid);
        let on_top = |branch: &&mut BranchInfo| {
            from.is_some() && branch.snapshots.last().map(|info| info.guid) == from
        };
        let info = match record.branches.iter_mut().find(on_top) {
            Some(branch) => {
                branch.snapshots.push(tail);
                branch.clone()
            }
            None => record.set_aside(&keep.name, from, keep.now, vec![tail]),
        };
        self.commit(work, record)?;
        Ok(Some(info))
    }

    fn tail(
        &self,
        keep: &Keep,
        base: Option<&SnapshotInfo>,
        files: u64,
        bytes: u64,
    ) -> SnapshotInfo {
        SnapshotInfo {
            volume: self.id,
            head: Head::new(keep.epoch, base.map_or(0, |info| info.head.seq.0) + 1),
            guid: keep.guid,
            parent: base.map(|info| info.guid),
            taken_at: keep.now,
            bytes,
            files,
        }
    }

    pub(super) fn demote(&self, keep: &Keep) -> Result<Option<BranchInfo>> {
        let mut work = self.work();
        let kept = self.branch(&mut work, keep)?;
        let mut record = Record::clone(&self.record());
        let at_newest = match record.live {
            Live::Standing => return Ok(kept),
            Live::Writable { base } => {
                base.is_some() && base == record.newest().map(|info| info.guid)
            }
            // What the folder held before a roll-back that failed is a branch already.
            Live::Replacing { .. } => false,
        };
        // A split subvolume has a placeholder, so it equals no snapshot.
        let at_newest = at_newest && record.log.is_none();
        self.release_log(&mut record)?;
        record.live = Live::Standing;
        self.commit(&mut work, record)?;
        self.finish_join(&mut work)?;
        let (live, receiving) = (self.path("live"), self.path("receiving"));
        if at_newest && !subvolume::exists(&receiving)? && !subvolume::has_inner(&live)? {
            // It is ready for the next stream as it is. A replica takes whatever its master has.
            if self.record().limit_bytes.is_some() {
                subvolume::limit(&live, None)?;
            }
            subvolume::rename(&live, &receiving)?;
        } else {
            self.clear_live()?;
        }
        Ok(kept)
    }

    pub(super) fn rollback(&self, to: Guid, guid: Guid, keep: &Keep) -> Result<SnapshotInfo> {
        let mut work = self.work();
        self.finish_join(&mut work)?;
        let mut record = Record::clone(&*self.writable()?);
        let target = record.anywhere(&to)?.clone();
        let newest = record.newest().cloned();
        let before = self.keep_stopped(&mut work, &keep.guid)?;
        self.keep_as(&self.snapshot_path(&to), &guid)?;
        let (files, bytes) = subvolume::count(&before)?;
        let parent = newest.as_ref().map(|info| info.guid);
        let info = SnapshotInfo {
            head: Head::new(keep.epoch, record.next_seq()),
            guid,
            parent,
            taken_at: keep.now,
            ..target
        };
        let tail = self.tail(keep, newest.as_ref(), files, bytes);
        record.set_aside(&keep.name, parent, keep.now, vec![tail]);
        record.push(info.clone());
        self.release_log(&mut record)?;
        record.live = Live::Replacing { by: guid };
        self.commit(&mut work, record)?;
        tracing::info!(volume = %self.id, to = %info.head, "rolled back");
        self.replace(&mut work)?;
        Ok(info)
    }
}

/// Runs `take`, and keeps the writers frozen until it has added a snapshot to the directory or has returned.
fn freeze_until_created<T>(
    quiesce: &dyn Quiesce,
    directory: &File,
    take: impl FnOnce() -> T,
) -> io::Result<T> {
    let frozen = Frozen::new(quiesce);
    once_created(directory, take, || drop(frozen)).map(|(taken, ())| taken)
}

/// Runs `take`, and runs `then` as soon as that has added a snapshot to the directory or has returned.
///
/// A commit fixes the snapshot's content, adds its entry, and only then waits for the disk, which takes most of its
/// time (Linux, `create_pending_snapshot`). The directory is locked throughout, but its size shows the entry. The
/// caller holds the work lock, so nothing else adds one.
pub(super) fn once_created<T, U: Send>(
    directory: &File,
    take: impl FnOnce() -> T,
    then: impl FnOnce() -> U + Send,
) -> io::Result<(T, U)> {
    let size = directory.metadata()?.len();
    thread::scope(|scope| {
        let (running, finished) = sync_channel::<()>(0);
        let watcher = thread::Builder::new().spawn_scoped(scope, move || {
            while finished.recv_timeout(CREATION_POLL) == Err(RecvTimeoutError::Timeout) {
                if directory.metadata().is_ok_and(|now| now.len() > size) {
                    break;
                }
            }
            then()
        })?;
        let taken = take();
        drop(running);
        Ok((taken, watcher.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))))
    })
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::SyncSender;

    use super::*;
    use crate::btrfs::tests::Disk;

    #[derive(Debug)]
    struct Writer(SyncSender<()>);

    impl Quiesce for Writer {
        fn freeze(&self) -> bool {
            true
        }

        fn thaw(&self) {
            self.0.send(()).expect("the test listens");
        }
    }

    #[test]
    fn writers_resume_once_the_snapshot_exists_or_has_failed() {
        let disk = Disk::new(256);
        let live = disk.path().join("live");
        subvolume::create(&live).expect("creates");
        let directory = File::open(disk.path()).expect("opens");
        let (sender, thaws) = sync_channel(2);
        let writer = Writer(sender);
        let take = || {
            thaws.recv_timeout(CREATION_POLL * 10).expect_err("is frozen");
            subvolume::snapshot(&live, &disk.path().join("snapshot"), true).expect("takes it");
            thaws.recv_timeout(Duration::from_secs(60)).expect("resumes before this returns");
        };
        freeze_until_created(&writer, &directory, take).expect("watches");
        freeze_until_created(&writer, &directory, || ()).expect("watches");
        assert_eq!(thaws.try_iter().count(), 1);
    }
}
