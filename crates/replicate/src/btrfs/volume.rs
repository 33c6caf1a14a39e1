//! One volume of the btrfs backend: its folder, and the way from a standing volume to a writable one
//! and back.
//!
//! ```text
//!   <volume>/state, journal/    the record (record.rs)
//!   <volume>/snapshots/<guid>   read-only subvolumes
//!   <volume>/live               what a service sees; there is none while the volume stands
//!   <volume>/receiving          writable, equal to the newest snapshot: the next stream goes here
//!   <volume>/staged             between `live` and the newest snapshot (snapshot/staging.rs)
//!   <volume>/log-age            what a split log is known to have had (log/age.rs)
//!   <volume>/history            takes a copy of an earlier snapshot or a branch (history.rs)
//!   <volume>/kept-*, offer      a part of a long stream, for after a restart (kept.rs)
//!   <volume>/taking             there while a stream is led into `receiving` (by_hand.rs)
//!   <volume>/left-*             once live, and kept by an earlier release for its nested subvolumes (nested.rs)
//! ```
//!
//! The record is replaced only with the work lock held. A subvolume is removed only after the record
//! does without it.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use data_encoding::HEXLOWER;
use flocker_base::sync::locked;
use flocker_base::{Head, VolumeId, durable};

use super::history::HISTORY;
use super::incoming::Partial;
use super::record::{Live, Record};
use super::{checkpoint, ioctl, log, nested, shipped, subvolume};
use crate::error::{BackendError, Result};
use crate::fs::mirror::Mirror;
use crate::model::Guid;
use crate::wal::{Occasion, Spool};

pub(super) const STAGED: &str = "staged";

/// One volume, opened.
#[derive(Debug)]
pub(super) struct Volume {
    pub(super) id: VolumeId,
    folder: PathBuf,
    record: RwLock<Arc<Record>>,
    work: Mutex<Work>,
    /// Held while a stream comes in: what came of one that was cut.
    pub(super) incoming: Mutex<Option<Partial>>,
    /// Held while an earlier snapshot or a branch comes in.
    pub(super) history: Mutex<()>,
    /// Where the logs of split volumes are kept.
    pub(super) logs: PathBuf,
    /// Held while the log is mounted or unmounted.
    pub(super) mounting: Mutex<()>,
    pub(super) log_watch: log::Watch,
    /// What has been copied of the log before it is split. Locked after the work lock, if both are.
    pub(super) prefilled: Mutex<Mirror>,
    pub(super) shipped: Arc<Spool>,
    /// The subvolumes in which this process staged snapshots.
    pub(super) stages: Mutex<HashMap<Guid, ioctl::Info>>,
}

/// What one operation at a time may touch.
#[derive(Debug, Default)]
pub(super) struct Work {
    /// The generation of the live folder in which it was found to equal its base.
    pub(super) calm: u64,
    /// What the live subvolume has of a log that is split off.
    pub(super) mirror: Mirror,
    pub(super) nested: nested::Captured,
}

impl Volume {
    /// Makes a volume with this record in a folder that appears whole or not at all. `fill` adds
    /// snapshots to the folder given.
    pub(super) fn create(
        folder: &Path,
        record: &Record,
        fill: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<()> {
        if subvolume::exists(folder)? {
            return Err(BackendError::Exists(record.volume));
        }
        let fresh = folder.with_extension("new");
        remove(&fresh)?;
        for path in [fresh.join("snapshots"), fresh.join("journal")] {
            fs::create_dir_all(&path).map_err(|e| BackendError::io("create", &path, e))?;
        }
        fill(&fresh.join("snapshots"))?;
        record.save(&fresh)?;
        fs::rename(&fresh, folder).map_err(|e| BackendError::io("rename", &fresh, e))?;
        durable::sync_parent(folder)?;
        Ok(())
    }

    /// Opens the volume in this folder, and ends what a crash interrupted.
    pub(super) fn open(folder: PathBuf, logs: PathBuf, id: VolumeId) -> Result<Self> {
        let damaged = |reason| BackendError::Damaged { path: folder.join("state"), reason };
        let mut record = match Record::load(&folder)? {
            Some(record) if record.volume == id => record,
            Some(record) => {
                return Err(damaged(format!("it belongs to volume {}", record.volume)));
            }
            None if subvolume::exists(&folder)? => {
                return Err(damaged("it is missing".to_owned()));
            }
            None => return Err(BackendError::NoVolume(id)),
        };
        record.drop_missing(&|guid| subvolume::exists(&snapshot_path(&folder, guid)))?;
        record.count_uncounted(&|guid| subvolume::count(&snapshot_path(&folder, guid)))?;
        let volume = Self {
            id,
            folder,
            record: RwLock::new(Arc::new(record)),
            work: Mutex::default(),
            incoming: Mutex::new(None),
            history: Mutex::default(),
            shipped: Arc::new(Spool::new(shipped::directory(&logs, id))),
            logs,
            mounting: Mutex::default(),
            log_watch: log::Watch::default(),
            prefilled: Mutex::default(),
            stages: Mutex::default(),
        };
        volume.tidy()?;
        volume.sift()?;
        let kept = volume.kept_part()?;
        *locked(&volume.incoming) = kept;
        Ok(volume)
    }

    /// Removes what no record tells of, and ends a replacement of the live folder.
    fn tidy(&self) -> Result<()> {
        self.drop_taken()?;
        let mut work = self.work();
        self.remove_strays(&mut work)?;
        subvolume::destroy(&self.path("gone"))?;
        subvolume::destroy(&self.path(HISTORY))?;
        // A full pool must not keep the volume from being pruned. Whoever needs the log tries again.
        if let Err(error) = self.recover_log(&mut work) {
            tracing::warn!(volume = %self.id, %error, "cannot recover the log directory yet");
        }
        match self.record().live {
            Live::Replacing { .. } => self.replace(&mut work),
            // It was made, or given up, and nobody was told or wrote to it any more.
            Live::Standing => self.clear_live(),
            Live::Writable { .. } => Ok(()),
        }
    }

    /// Removes the snapshots that the record does not tell of.
    pub(super) fn remove_strays(&self, _work: &mut Work) -> Result<()> {
        let (record, snapshots) = (self.record(), self.path("snapshots"));
        let io = |e| BackendError::io("list", &snapshots, e);
        for entry in fs::read_dir(&snapshots).map_err(io)? {
            let entry = entry.map_err(io)?;
            let known = entry.file_name().to_str().and_then(guid_of);
            if known.is_none_or(|guid| record.anywhere(&guid).is_err()) {
                subvolume::destroy(&entry.path())?;
            }
        }
        Ok(())
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    pub(super) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(super) fn snapshot_path(&self, guid: &Guid) -> PathBuf {
        snapshot_path(&self.folder, guid)
    }

    /// The record as it stands.
    pub(super) fn record(&self) -> Arc<Record> {
        self.record.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits for its turn to work on the volume.
    pub(super) fn work(&self) -> MutexGuard<'_, Work> {
        locked(&self.work)
    }

    /// Whether a snapshot is there, as it was taken.
    pub(super) fn is_sound(&self, guid: &Guid) -> Result<bool> {
        let path = self.snapshot_path(guid);
        if !subvolume::exists(&path)? {
            return Ok(false);
        }
        Ok(!subvolume::changed(&path, subvolume::info(&path)?.made_in)?)
    }

    /// Drops from the record what someone removed by hand, and sets aside what someone changed: a
    /// snapshot of that name may come again, as it was.
    pub(super) fn sift(&self) -> Result<()> {
        let mut work = self.work();
        let mut record = Record::clone(&self.record());
        record.drop_missing(&|guid| subvolume::exists(&self.snapshot_path(guid)))?;
        let mut changed = Vec::new();
        for info in record.line.clone() {
            if !self.is_sound(&info.guid)? {
                let other = record.set_aside_changed(&info);
                let to = self.snapshot_path(&other);
                subvolume::destroy(&to)?;
                subvolume::snapshot(&self.snapshot_path(&info.guid), &to, true)?;
                changed.push(info.guid);
            }
        }
        if record != *self.record() {
            self.commit(&mut work, record)?;
            // The live folder may rest on another snapshot now, to which it was never found equal.
            work.calm = 0;
        }
        changed.iter().try_for_each(|guid| subvolume::destroy(&self.snapshot_path(guid)))
    }

    /// Makes a read-only snapshot that the record does not know yet. An attempt that failed may have
    /// left one.
    pub(super) fn keep_as(&self, from: &Path, guid: &Guid) -> Result<PathBuf> {
        let path = self.snapshot_path(guid);
        if subvolume::exists(&path)? && self.record().anywhere(guid).is_err() {
            subvolume::destroy(&path)?;
        }
        subvolume::snapshot(from, &path, true)?;
        Ok(path)
    }

    /// Does not wait for it.
    pub(super) fn try_work(&self) -> Option<MutexGuard<'_, Work>> {
        self.work.try_lock().ok()
    }

    /// Replaces the record, durably. Whoever calls it holds the work lock.
    pub(super) fn commit(&self, work: &mut Work, record: Record) -> Result<()> {
        record.save(&self.folder)?;
        self.show(work, record);
        Ok(())
    }

    /// Shows a record that is durable already.
    pub(super) fn show(&self, _work: &mut Work, record: Record) {
        *self.record.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(record);
    }

    /// The record of a volume that is writable at its newest snapshot.
    pub(super) fn writable(&self) -> Result<Arc<Record>> {
        let record = self.record();
        let newest = record.newest().map(|info| (info.guid, info.head));
        match record.live {
            Live::Writable { base } if base == newest.map(|(guid, _)| guid) => Ok(record),
            Live::Writable { .. } => Err(BackendError::Superseded {
                volume: self.id,
                newest: newest.map_or(Head::NONE, |(_, head)| head),
            }),
            _ => Err(BackendError::NotWritable(self.id)),
        }
    }

    /// The transaction in which this writable subvolume was equal to the snapshot; 0 if unknown.
    pub(super) fn equal_in(&self, subvolume: &Path, snapshot: &Guid) -> Result<u64> {
        let (copy, snapshot) =
            (subvolume::info(subvolume)?, subvolume::info(&self.snapshot_path(snapshot))?);
        // A snapshot of a split volume descends from the live subvolume through the staged one.
        let staged = subvolume::info(&self.path(STAGED))
            .ok()
            .filter(|staged| staged.uuid == snapshot.parent && staged.parent == copy.uuid);
        Ok(if let Some(staged) = staged {
            staged.made_in
        } else if snapshot.parent == copy.uuid {
            snapshot.made_in
        } else if copy.parent == snapshot.uuid {
            copy.made_in
        } else {
            0
        })
    }

    /// Whether `receiving` is there and equal to this snapshot.
    pub(super) fn is_ready(&self, snapshot: Option<&Guid>) -> Result<bool> {
        let receiving = self.path("receiving");
        let Some(snapshot) = snapshot else { return Ok(false) };
        if !subvolume::exists(&receiving)? || !subvolume::exists(&self.snapshot_path(snapshot))? {
            return Ok(false);
        }
        let since = self.equal_in(&receiving, snapshot)?;
        Ok(since > 0 && !subvolume::changed_by_now(&receiving, since)?)
    }

    /// Makes `receiving` equal to this snapshot, or empty.
    pub(super) fn prepare(&self, work: &mut Work, snapshot: Option<&Guid>) -> Result<()> {
        if self.is_ready(snapshot)? {
            return Ok(());
        }
        self.keep_written_by_hand(work)?;
        let receiving = self.path("receiving");
        subvolume::destroy(&receiving)?;
        match snapshot {
            Some(guid) if !self.is_sound(guid)? => {
                Err(BackendError::NoSnapshot { volume: self.id, guid: *guid })
            }
            Some(guid) => subvolume::snapshot(&self.snapshot_path(guid), &receiving, false),
            None => subvolume::create(&receiving),
        }
    }

    /// Gets a standing volume ready for the next stream.
    pub(super) fn settle(&self) -> Result<()> {
        let Ok(incoming) = self.incoming.try_lock() else { return Ok(()) };
        let mut work = self.work();
        let record = self.record();
        match (record.live, record.newest()) {
            (Live::Standing, Some(newest)) if incoming.is_none() => {
                self.review_shipped(&mut work, Occasion::Routine)?;
                self.prepare(&mut work, Some(&newest.guid))
            }
            _ => Ok(()),
        }
    }

    /// Whether no stream is coming in, or was cut.
    fn is_uncut(&self) -> bool {
        self.incoming.try_lock().is_ok_and(|partial| partial.is_none())
    }

    /// Makes the volume writable at its newest snapshot, with the shipped log that continues it.
    pub(super) fn promote(&self) -> Result<PathBuf> {
        let mut work = self.work();
        self.finish_join(&mut work)?;
        let live = self.path("live");
        if let Live::Writable { .. } = self.record().live {
            self.writable()?;
            return self.mount_log().map(|()| live);
        }
        self.review_shipped(&mut work, Occasion::Promotion)?;
        let mut record = Record::clone(&self.record());
        let base = record.newest().map(|info| info.guid);
        self.clear_live()?;
        // A stream that was cut may have left `receiving` half changed: it is not ready then.
        let uncut = self.is_uncut();
        let ready = uncut && self.is_ready(base.as_ref())?;
        if uncut && !ready {
            self.keep_written_by_hand(&mut work)?;
            subvolume::destroy(&self.path("receiving"))?;
            record = Record::clone(&self.record());
        }
        match &base {
            Some(_) if ready => subvolume::rename(&self.path("receiving"), &live)?,
            Some(guid) => subvolume::snapshot(&self.snapshot_path(guid), &live, false)?,
            None => subvolume::create(&live)?,
        }
        let added = base.map(|base| self.add_shipped(base, &live)).transpose()?.flatten();
        if let Some(limit) = record.limit_bytes {
            // The last master had recycled old segments for this log, and the snapshot still has those.
            subvolume::limit(&live, Some(limit.saturating_add(added.unwrap_or(0))))?;
        }
        let used = added.and(record.newest()).map(|info| info.head.epoch);
        record.live = Live::Writable { base };
        self.commit(&mut work, record)?;
        work.calm = 0;
        if let Some(epoch) = used {
            self.shipped.clear(epoch);
        }
        Ok(live)
    }

    /// The live folder of a writable volume. If its replacement failed, that is ended first: what a service
    /// wrote to the old one would be lost.
    pub(super) fn live(&self) -> Result<Option<PathBuf>> {
        if matches!(self.record().live, Live::Replacing { .. }) {
            self.replace(&mut self.work())?;
        }
        if self.record().live == Live::Standing {
            return Ok(None);
        }
        // A snapshot holds the work lock while its freezer calls this, but never during a join.
        if self.record().joining().is_some() {
            self.finish_join(&mut self.work())?;
        }
        self.mount_log()?;
        Ok(Some(self.path("live")))
    }

    /// Replaces the live folder by the snapshot that the record names.
    pub(super) fn replace(&self, work: &mut Work) -> Result<()> {
        self.finish_join(work)?;
        let mut record = Record::clone(&self.record());
        let Live::Replacing { by } = record.live else { return Ok(()) };
        let live = self.path("live");
        self.clear_live()?;
        subvolume::snapshot(&self.snapshot_path(&by), &live, false)?;
        if record.limit_bytes.is_some() {
            subvolume::limit(&live, record.limit_bytes)?;
        }
        record.live = Live::Writable { base: Some(by) };
        self.commit(work, record)?;
        work.calm = 0;
        Ok(())
    }

    /// Removes the volume with all that it holds.
    pub(super) fn destroy(folder: &Path, logs: &Path) -> Result<()> {
        let gone = folder.with_extension("gone");
        fs::rename(folder, &gone).map_err(|e| BackendError::io("remove", folder, e))?;
        durable::sync_parent(folder)?;
        log::destroy(&gone, logs)?;
        remove(&gone)
    }
}

/// Removes a volume's folder that is no volume any more, or not yet.
pub(super) fn remove(folder: &Path) -> Result<()> {
    if !subvolume::exists(folder)? {
        return Ok(());
    }
    let snapshots = folder.join("snapshots");
    if subvolume::exists(&snapshots)? {
        let io = |e| BackendError::io("list", &snapshots, e);
        for entry in fs::read_dir(&snapshots).map_err(io)? {
            subvolume::destroy(&entry.map_err(io)?.path())?;
        }
    }
    for name in ["live", "receiving", "gone", STAGED, HISTORY].iter().chain(&checkpoint::PLACES) {
        subvolume::destroy(&folder.join(name))?;
    }
    nested::left(folder)?.iter().try_for_each(|path| subvolume::destroy(path))?;
    fs::remove_dir_all(folder).map_err(|e| BackendError::io("remove", folder, e))
}

fn snapshot_path(folder: &Path, guid: &Guid) -> PathBuf {
    snapshot_in(&folder.join("snapshots"), guid)
}

/// Where a snapshot is in its volume's folder of snapshots.
pub(super) fn snapshot_in(snapshots: &Path, guid: &Guid) -> PathBuf {
    snapshots.join(HEXLOWER.encode(guid))
}

fn guid_of(name: &str) -> Option<Guid> {
    HEXLOWER.decode(name.as_bytes()).ok()?.try_into().ok()
}
