//! A volume's record: its line of snapshots, its branches, whether it is writable.
//!
//! A snapshot becomes durable by one commit of the file system, and what says that it exists must
//! become durable by the same one, for a second commit would double its price. The content of a file
//! does not; names and links do. So the record is a file that is replaced now and then (`state`),
//! and what came since is a journal of symbolic links, whose targets are the entries:
//!
//! ```text
//!   state            everything up to entry `next`
//!   journal/17  ──►  0a1b...    the entry, made right before the snapshot that it tells of
//! ```
//!
//! A crash may leave an entry whose snapshot was never made. It is treated like one whose snapshot
//! someone removed: its number is not given again. A damaged record stops the volume; it is never
//! taken for an empty one.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use flocker_base::{StoreId, VolumeId, WallTime, durable};
use serde::{Deserialize, Serialize};

use crate::error::{BackendError, Result};
use crate::fs::failpoint;
use crate::model::{Ancestor, BranchInfo, Guid, SnapshotInfo, StreamHeader, short_guid, thin};
use crate::retention::Retention;

const VERSION: u8 = 1;
/// A record that is followed by a [`Split`]. Older releases refuse it: they would replicate the volume without its log.
const SPLIT_VERSION: u8 = 2;
/// The same, followed by the names of the log's files.
const SPLIT_FILES_VERSION: u8 = 3;
/// Largest record, in bytes: far above any volume's.
const LIMIT: usize = 64 * 1024 * 1024;
/// Entries of the journal after which the record is written anew.
const JOURNAL_MAX: u64 = 128;
/// Most snapshots that a stream may have skipped for an entry to tell of it. The target of a link is
/// at most a page.
const SKIPPED_MAX: usize = 32;

/// What the live folder is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Live {
    /// There is none: the volume follows what is received.
    Standing,
    /// A service may write to it. It began as, or was last captured as, this snapshot.
    Writable { base: Option<Guid> },
    /// A writable one is being replaced by the content of this snapshot. What it held is kept.
    Replacing { by: Guid },
}

/// A log that has a copy outside the pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Split {
    /// The name of the outside copy. Each split has its own.
    pub(super) id: String,
    /// The parent, name and inode of its directory or of its first file, in the live subvolume.
    pub(super) parent_inode: u64,
    pub(super) name: Vec<u8>,
    pub(super) inode: u64,
    /// Whether the outside copy is the current one. If not, a split or a join is unfinished.
    pub(super) is_outside: bool,
    /// The names of its files. Empty if it is a directory.
    #[serde(skip)]
    pub(super) files: Vec<Vec<u8>>,
}

/// The whole record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) volume: VolumeId,
    /// The number of the journal's next entry.
    next: u64,
    /// The main line, oldest first.
    pub(super) line: Vec<SnapshotInfo>,
    pub(super) branches: Vec<BranchInfo>,
    /// The newest ancestors of the line's head, itself included, held or not.
    pub(super) lineage: Vec<Ancestor>,
    pub(super) live: Live,
    /// Snapshots that pruning must leave, by the replica that needs them.
    pinned: BTreeMap<StoreId, Vec<Guid>>,
    pub(super) limit_bytes: Option<u64>,
    #[serde(skip)]
    pub(super) log: Option<Split>,
}

/// A snapshot that went on from the newest one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) snapshot: SnapshotInfo,
    /// Whether it was taken of the live folder here.
    pub(super) local: bool,
    /// What lies between the newest one before and this one, and was never here.
    pub(super) skipped: Vec<Ancestor>,
}

impl Record {
    pub(super) const fn empty(volume: VolumeId) -> Self {
        Self {
            volume,
            next: 0,
            line: Vec::new(),
            branches: Vec::new(),
            lineage: Vec::new(),
            live: Live::Standing,
            pinned: BTreeMap::new(),
            limit_bytes: None,
            log: None,
        }
    }

    /// Reads the record in the volume's folder, and the entries that its journal has since.
    pub(super) fn load(folder: &Path) -> Result<Option<Self>> {
        let path = folder.join("state");
        let damaged = |path: PathBuf, reason: String| BackendError::Damaged { path, reason };
        let Some((version, bytes)) = durable::read(&path, SPLIT_FILES_VERSION, LIMIT)? else {
            return Ok(None);
        };
        let decoded =
            match version {
                SPLIT_FILES_VERSION => postcard::from_bytes::<(Self, Split, _)>(&bytes).map(
                    |(record, split, files)| Self { log: Some(Split { files, ..split }), ..record },
                ),
                SPLIT_VERSION => postcard::from_bytes::<(Self, Split)>(&bytes)
                    .map(|(record, split)| Self { log: Some(split), ..record }),
                _ => postcard::from_bytes::<Self>(&bytes),
            };
        let mut record =
            decoded.map_err(|error| damaged(path, format!("it cannot be decoded: {error}")))?;
        loop {
            let path = entry_path(folder, record.next);
            let target = match fs::read_link(&path) {
                Ok(target) => target,
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => break,
                Err(error) => return Err(BackendError::io("read", path, error)),
            };
            let entry = decode(&target)
                .ok_or_else(|| damaged(path.clone(), "it is not a journal entry".to_owned()))?;
            record.add(entry);
        }
        Ok(Some(record))
    }

    /// Replaces the record in the volume's folder, durably.
    pub(super) fn save(&self, folder: &Path) -> Result<()> {
        let path = folder.join("state");
        let (version, encoded) = match &self.log {
            Some(split) if split.files.is_empty() => {
                (SPLIT_VERSION, postcard::to_stdvec(&(self, split)))
            }
            Some(split) => (SPLIT_FILES_VERSION, postcard::to_stdvec(&(self, split, &split.files))),
            None => (VERSION, postcard::to_stdvec(self)),
        };
        let bytes = encoded.map_err(|error| BackendError::Damaged {
            path: path.clone(),
            reason: format!("it cannot be encoded: {error}"),
        })?;
        // What failed may have left an entry that would follow this record.
        forget(folder, self.next)?;
        failpoint::point("write the record").map_err(|e| BackendError::io("write", &path, e))?;
        durable::write(&path, version, &bytes)?;
        // It counts from here on. An entry that stays is passed over, and removed another time.
        if let Err(error) = self.clear_journal(folder) {
            tracing::warn!(volume = %self.volume, %error, "cannot remove old journal entries");
        }
        Ok(())
    }

    /// Removes the entries that the record in the volume's folder has.
    fn clear_journal(&self, folder: &Path) -> Result<()> {
        let journal = folder.join("journal");
        let io = |e| BackendError::io("list", &journal, e);
        for entry in fs::read_dir(&journal).map_err(io)? {
            let name = entry.map_err(io)?.file_name();
            let number = name.to_str().and_then(|name| name.parse::<u64>().ok());
            if let Some(number) = number.filter(|number| *number < self.next) {
                forget(folder, number)?;
            }
        }
        Ok(())
    }

    /// Writes an entry, which becomes durable with the next commit of the file system: that of the
    /// snapshot. If that one fails, [`Self::withdraw`] it.
    pub(super) fn announce(&self, folder: &Path, entry: &Entry) -> Result<()> {
        let path = entry_path(folder, self.next);
        let target = encode(entry).ok_or_else(|| BackendError::Damaged {
            path: path.clone(),
            reason: "an entry cannot be encoded".to_owned(),
        })?;
        // An attempt that failed after its snapshot was taken may have left one.
        forget(folder, self.next)?;
        failpoint::point("write an entry")
            .and_then(|()| symlink(target, &path))
            .map_err(|e| BackendError::io("write", &path, e))
    }

    /// Takes the entry that was written last back.
    pub(super) fn withdraw(&self, folder: &Path) -> Result<()> {
        forget(folder, self.next)
    }

    /// Adds the snapshot that an entry of the journal tells of.
    pub(super) fn add(&mut self, entry: Entry) {
        self.next += 1;
        if entry.local {
            self.live = Live::Writable { base: Some(entry.snapshot.guid) };
        }
        self.lineage.extend(entry.skipped);
        self.push(entry.snapshot);
    }

    /// Whether the journal has grown so long that the record should be saved.
    pub(super) const fn is_long(&self) -> bool {
        self.next.is_multiple_of(JOURNAL_MAX)
    }

    /// The log, if its current copy is outside the pool.
    pub(super) fn split(&self) -> Option<&Split> {
        self.log.as_ref().filter(|log| log.is_outside)
    }

    /// The log, if its outside copy is to be removed.
    pub(super) fn joining(&self) -> Option<&Split> {
        self.log.as_ref().filter(|log| !log.is_outside)
    }

    pub(super) fn newest(&self) -> Option<&SnapshotInfo> {
        self.line.last()
    }

    /// A snapshot of the main line.
    pub(super) fn on_line(&self, guid: &Guid) -> Result<&SnapshotInfo> {
        let missing = BackendError::NoSnapshot { volume: self.volume, guid: *guid };
        self.line.iter().find(|info| info.guid == *guid).ok_or(missing)
    }

    /// Any snapshot, a branch's included.
    pub(super) fn anywhere(&self, guid: &Guid) -> Result<&SnapshotInfo> {
        let missing = BackendError::NoSnapshot { volume: self.volume, guid: *guid };
        self.everything().find(|info| info.guid == *guid).ok_or(missing)
    }

    pub(super) fn everything(&self) -> impl Iterator<Item = &SnapshotInfo> {
        self.line.iter().chain(self.branches.iter().flat_map(|branch| &branch.snapshots))
    }

    /// Adds the newest snapshot of the line.
    pub(super) fn push(&mut self, info: SnapshotInfo) {
        self.lineage.push(info.ancestor());
        thin(&mut self.lineage);
        self.line.push(info);
    }

    /// The entry that says all of the stream's snapshot, if it simply goes on from the newest one
    /// here.
    pub(super) fn continued_by(&self, header: &StreamHeader) -> Option<Entry> {
        let newest = self.newest()?.ancestor();
        let (_, before) = header.lineage.split_last()?;
        let at = before.iter().rposition(|known| *known == newest)?;
        let skipped = before[at + 1..].to_vec();
        let goes_on = self.lineage.last() == Some(&newest) && skipped.len() <= SKIPPED_MAX;
        goes_on.then(|| Entry { snapshot: header.snapshot.clone(), local: false, skipped })
    }

    /// The place in the history that comes next. None is given twice, even if its snapshot is gone.
    pub(super) fn next_seq(&self) -> u64 {
        self.lineage.last().map_or(0, |last| last.head.seq.0) + 1
    }

    /// Counts what the snapshots hold of which the journal tells: an entry is older than its snapshot,
    /// and does not know it.
    pub(super) fn count_uncounted(
        &mut self,
        count: &dyn Fn(&Guid) -> Result<(u64, u64)>,
    ) -> Result<()> {
        // One stands for all: services are frozen until the agent is up.
        let mut counted = None;
        for info in self.line.iter_mut().rev().filter(|info| info.files == 0) {
            (info.files, info.bytes) = match counted {
                Some(known) => known,
                None => *counted.insert(count(&info.guid)?),
            };
        }
        Ok(())
    }

    /// Drops the snapshots that are not there any more from the record. One that cannot be looked at is no
    /// such: what the record does without is removed.
    pub(super) fn drop_missing(&mut self, exists: &dyn Fn(&Guid) -> Result<bool>) -> Result<()> {
        let mut missing = BTreeSet::new();
        for info in self.everything() {
            if !exists(&info.guid)? {
                let volume = self.volume;
                tracing::warn!(%volume, snapshot = %info.head, "a snapshot no longer exists");
                missing.insert(info.guid);
            }
        }
        let held = |info: &SnapshotInfo| !missing.contains(&info.guid);
        let last = self.newest().map(|info| info.guid);
        self.line.retain(held);
        for branch in &mut self.branches {
            branch.snapshots.retain(held);
        }
        self.branches.retain(|branch| !branch.snapshots.is_empty());
        self.rest_on_newest(last);
        Ok(())
    }

    /// Takes in a snapshot that came from another line: what this one has beyond the stream's
    /// ancestry is kept as a branch.
    pub(super) fn rebase(&mut self, header: &StreamHeader) {
        let keep =
            self.line.iter().rposition(|info| header.descends_from(info)).map_or(0, |at| at + 1);
        let extra = self.line.split_off(keep);
        if let Some(last) = extra.last().cloned() {
            self.set_aside_line(extra, &last, header);
        }
        self.line.push(header.snapshot.clone());
        self.lineage.clone_from(&header.lineage);
    }

    fn set_aside_line(
        &mut self,
        extra: Vec<SnapshotInfo>,
        last: &SnapshotInfo,
        header: &StreamHeader,
    ) {
        let forked_from = self.line.last().map(|info| info.guid);
        let epoch = last.head.epoch.to_string().replace('.', "-");
        let name = format!("diverged-{epoch}-{}", short_guid(&last.guid));
        tracing::warn!(
            volume = %self.volume, last = %last.head, received = %header.snapshot.head,
            branch = name, "snapshots that are not in the master's history were saved as a branch"
        );
        // A live tail that was set aside on top of them belongs to the same branch.
        let on_top = |branch: &&mut BranchInfo| branch.forked_from == Some(last.guid);
        match self.branches.iter_mut().find(on_top) {
            Some(branch) => {
                branch.forked_from = forked_from;
                branch.snapshots.splice(0..0, extra);
            }
            None => {
                self.set_aside(&name, forked_from, last.taken_at, extra);
            }
        }
    }

    /// Takes a snapshot that someone changed by hand off the line, and answers the guid under which it
    /// is kept as a branch.
    pub(super) fn set_aside_changed(&mut self, info: &SnapshotInfo) -> Guid {
        let mut hasher = blake3::Hasher::new_derive_key("flocker: a snapshot changed by hand");
        let mut guid = Guid::default();
        hasher.update(&info.guid).finalize_xof().fill(&mut guid);
        let name = format!("changed-by-hand-{}", short_guid(&info.guid));
        tracing::warn!(
            volume = %self.volume, snapshot = %info.head, branch = name,
            "a snapshot was modified: saving it as a branch"
        );
        self.line.retain(|known| known.guid != info.guid);
        let before = self.line.iter().rfind(|known| known.head < info.head).map(|known| known.guid);
        let kept = SnapshotInfo { guid, ..info.clone() };
        self.set_aside(&name, before, info.taken_at, vec![kept]);
        self.rest_on_newest(Some(info.guid));
        guid
    }

    /// The live folder rested on this snapshot, which is gone: it is compared with the newest.
    fn rest_on_newest(&mut self, gone: Option<Guid>) {
        if let Live::Writable { base } = &mut self.live
            && *base == gone
        {
            *base = self.line.last().map(|info| info.guid);
        }
    }

    /// Sets snapshots aside, under this name or one with a number added.
    pub(super) fn set_aside(
        &mut self,
        name: &str,
        forked_from: Option<Guid>,
        kept_at: WallTime,
        snapshots: Vec<SnapshotInfo>,
    ) -> BranchInfo {
        let taken = |name: &str| self.branches.iter().any(|branch| branch.name == name);
        let name = std::iter::once(name.to_owned())
            .chain((2_u64..).map(|number| format!("{name}-{number}")))
            .find(|name| !taken(name))
            .unwrap_or_else(|| name.to_owned());
        let branch = BranchInfo { name, forked_from, kept_at, snapshots };
        self.branches.push(branch.clone());
        branch
    }

    /// Takes those snapshots off the main line that need not be kept, and answers them.
    pub(super) fn prune(&mut self, retention: &Retention, base_of_log: Option<Guid>) -> Vec<Guid> {
        let pins = retention.pins(&self.pinned);
        let needed: Vec<Guid> = self.rests_on().into_iter().chain(base_of_log).collect();
        let doomed = retention.doomed(&self.line, &pins, &needed);
        if !doomed.is_empty() {
            self.line.retain(|info| !doomed.contains(&info.guid));
            self.pinned = pins;
        }
        doomed.into_iter().collect()
    }

    /// The snapshot that the live folder is compared with, or made of.
    pub(super) const fn rests_on(&self) -> Option<Guid> {
        match self.live {
            Live::Standing => None,
            Live::Writable { base } => base,
            Live::Replacing { by } => Some(by),
        }
    }
}

fn entry_path(folder: &Path, number: u64) -> PathBuf {
    folder.join("journal").join(number.to_string())
}

fn forget(folder: &Path, number: u64) -> Result<()> {
    let path = entry_path(folder, number);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(BackendError::io("remove", path, error))
        }
        _ => Ok(()),
    }
}

fn encode(entry: &Entry) -> Option<String> {
    Some(HEXLOWER.encode(&postcard::to_stdvec(entry).ok()?))
}

fn decode(target: &Path) -> Option<Entry> {
    let bytes = HEXLOWER.decode(target.to_str()?.as_bytes()).ok()?;
    match postcard::take_from_bytes(&bytes) {
        Ok((entry, [])) => Some(entry),
        _ => None,
    }
}
