//! The shipments that a replica holds for one volume, each in a durable file. They go only when a snapshot, a branch
//! or the live directory has their records, or when no snapshot here can use them.

use std::cmp::Reverse;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use bytes::Bytes;
use data_encoding::HEXLOWER;
use flocker_base::sync::locked;
use flocker_base::{Epoch, Head, VolumeId, durable};

use super::segments::write_into;
use super::shipment::{self, Label, MAX_PACKED_BYTES, Shipment};
use crate::error::{BackendError, Result};
use crate::file_tree::Tree;
use crate::fs::reserve;
use crate::model::{Ancestor, Guid, SnapshotInfo, short_guid};

const VERSION: u8 = 1;
const MAX_FILE_BYTES: usize = MAX_PACKED_BYTES + 8192;
/// A replica to which no snapshot comes refuses more log than this, or more shipments.
const MAX_LOG_BYTES: u64 = 1 << 30;
const MAX_SHIPMENTS: usize = 2000;

/// The log that a replica has received beyond its snapshots.
#[derive(Debug)]
pub struct Spool {
    directory: PathBuf,
    /// Read at the first use, and ordered for [`shipment::run`].
    labels: Mutex<Option<Vec<Label>>>,
}

/// A volume's snapshots, for [`Spool::review`].
pub(crate) struct Held<'a> {
    pub(crate) newest: &'a SnapshotInfo,
    /// The newest snapshot's files.
    pub(crate) tree: &'a dyn Tree,
    pub(crate) lineage: &'a [Ancestor],
    /// Those of branches too.
    pub(crate) all: Vec<&'a SnapshotInfo>,
}

/// Why a spool is reviewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Occasion<'a> {
    /// The epoch of the newest snapshot may still go on.
    Routine,
    /// All epochs have ended, and the log that continues the newest snapshot is about to be used.
    Promotion,
    /// The replica is about to be deleted. Another node has the log of these chains.
    Deletion(&'a [Guid]),
}

/// Log that the volume's line has gone on without. With its base, it becomes a branch.
pub(crate) struct Unmerged {
    pub(crate) base: Guid,
    pub(crate) name: String,
    pub(crate) snapshot: SnapshotInfo,
}

impl Spool {
    pub(crate) const fn new(directory: PathBuf) -> Self {
        Self { directory, labels: Mutex::new(None) }
    }

    /// Whether this replica has ever received the volume's log.
    pub(crate) fn is_used(&self) -> bool {
        self.directory.exists()
    }

    /// Stores a shipment durably.
    pub(crate) fn add(&self, volume: VolumeId, shipment: &Shipment) -> Result<()> {
        let label = &shipment.label;
        let bad = |error| BackendError::BadStream { volume, why: format!("its log: {error}") };
        shipment.unpack().map_err(bad)?;
        let path = self.path(label);
        let mut bytes = postcard::to_stdvec(label).map_err(|error| bad(io::Error::other(error)))?;
        bytes.extend_from_slice(&shipment.packed);
        self.with_labels(|labels| {
            let held: u64 = labels.iter().map(|label| label.end - label.start).sum();
            if held >= MAX_LOG_BYTES || labels.len() >= MAX_SHIPMENTS {
                return Err(BackendError::Full { action: "keep more of the log in", path });
            }
            if !self.is_used() {
                let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.directory);
                created.map_err(|error| BackendError::io("create", &self.directory, error))?;
                self.directory.ancestors().take(2).try_for_each(durable::sync_parent)?;
            }
            reserve::has_room(&self.directory, bytes.len() as u64)?;
            durable::write(&path, VERSION, &bytes)?;
            match labels.binary_search_by_key(&order(label), order) {
                Ok(at) => labels[at] = label.clone(),
                Err(at) => labels.insert(at, label.clone()),
            }
            Ok(())
        })
    }

    /// The shipments that continue a snapshot, up to the first gap.
    pub(crate) fn run(&self, snapshot: Guid) -> Result<Vec<Label>> {
        self.with_labels(|labels| Ok(shipment::run(labels, snapshot)))
    }

    /// After a failure the files are listed again, so that the next attempt stops before a damaged one.
    pub(crate) fn read(&self, label: &Label) -> Result<Shipment> {
        read(&self.path(label)).inspect_err(|_| *locked(&self.labels) = None)
    }

    /// Writes the log that continues a snapshot into a writable copy of it, durably.
    pub(crate) fn apply(&self, snapshot: Guid, copy: &Path) -> Result<()> {
        write_into(copy, self.run(snapshot)?.iter().map(|label| self.read(label)))
    }

    /// The log that continues a snapshot, for a reader during whose work the next snapshot may supersede it.
    pub(crate) fn load(&self, snapshot: Guid) -> Result<Vec<Shipment>> {
        let loaded = self.with_labels(|labels| {
            shipment::run(labels, snapshot).iter().map(|label| read(&self.path(label))).collect()
        });
        loaded.inspect_err(|_| *locked(&self.labels) = None)
    }

    /// The chains of which a master has all that is here, given its lineage and the epoch in which it leads.
    pub(crate) fn chains_in(
        &self,
        lineage: &[Ancestor],
        epoch: Option<Epoch>,
    ) -> Result<Vec<Guid>> {
        let epoch = epoch.filter(|epoch| lineage.iter().all(|known| known.head.epoch <= *epoch));
        let is_there = |label: &Label| {
            label.start == label.end
                || Some(label.contained_in.epoch) == epoch
                || label.is_superseded(lineage)
        };
        self.with_labels(|labels| {
            let chains = labels.chunk_by(|one, next| one.chain == next.chain);
            Ok(chains
                .filter(|chain| chain.iter().all(is_there))
                .map(|chain| chain[0].chain)
                .collect())
        })
    }

    /// How many bytes of log continue a snapshot.
    pub(crate) fn length(&self, snapshot: Guid) -> Result<u64> {
        Ok(self.run(snapshot)?.iter().map(|label| label.end - label.start).sum())
    }

    /// Removes the shipments that a snapshot has superseded. Those of epochs that have ended go too, once `keep` has
    /// made a branch of what the newest snapshot lacks. Log that continues the newest snapshot stays, unless the
    /// replica is to be deleted.
    ///
    /// If `keep` fails, nothing is removed. The answer is then the snapshot that it will need for another attempt.
    pub(crate) fn review(
        &self,
        mut held: Held<'_>,
        occasion: Occasion<'_>,
        keep: impl FnOnce(Unmerged) -> Result<()>,
    ) -> Result<Option<Guid>> {
        let current = held.newest.head.epoch;
        let has_ended = |epoch: Epoch| occasion != Occasion::Routine || epoch < current;
        let is_superseded = |label: &Label| label.is_superseded(held.lineage);
        let is_old = |label: &Label| has_ended(label.contained_in.epoch);
        let is_open = |label: &Label| is_old(label) && !is_superseded(label);
        if !self.with_labels(|labels| Ok(labels.iter().any(is_open)))? {
            return self.remove(is_superseded).map(|()| None);
        }
        // Superseded shipments are still needed here: the snapshot that has them may never have come.
        held.all.sort_by_key(|info| Reverse(info.head));
        for base in held.all.iter().filter(|info| has_ended(info.head.epoch)) {
            let run = self.run(base.guid)?;
            let Some(last) = run.iter().rfind(|label| label.end > label.start) else { continue };
            match occasion {
                Occasion::Deletion(chains) if chains.contains(&last.chain) => continue,
                Occasion::Routine | Occasion::Promotion if base.guid == held.newest.guid => {
                    return Ok(None);
                }
                _ => {}
            }
            let unmerged = unmerged(base, last);
            let is_kept = is_superseded(last)
                || held.all.iter().any(|info| info.guid == unmerged.snapshot.guid)
                || last.layout.has_end(held.tree, last.start, &self.records(last)?);
            if !is_kept {
                let branch = unmerged.name.clone();
                if let Err(error) = keep(unmerged) {
                    tracing::warn!(
                        volume = %base.volume, %error,
                        "cannot save shipped log as a branch yet"
                    );
                    return Ok(Some(base.guid));
                }
                tracing::warn!(
                    volume = %base.volume, branch,
                    "shipped log that is not in the master's history is saved as a branch"
                );
            }
            break;
        }
        self.remove(|label| is_old(label) || is_superseded(label)).map(|()| None)
    }

    /// Removes the shipments of this epoch and of later ones. One that stays costs only space, until the next review.
    pub(crate) fn clear(&self, from: Epoch) {
        if let Err(error) = self.remove(|label| label.contained_in.epoch >= from) {
            tracing::warn!(%error, "cannot remove shipped log that is no longer needed");
        }
    }

    /// Removes them with their directory.
    pub(crate) fn destroy(&self) -> Result<()> {
        let mut labels = locked(&self.labels);
        *labels = None;
        unless_missing(fs::remove_dir_all(&self.directory))
            .map(drop)
            .map_err(|error| BackendError::io("remove", &self.directory, error))
    }

    fn remove(&self, goes: impl Fn(&Label) -> bool) -> Result<()> {
        self.with_labels(|labels| {
            for label in labels.extract_if(.., |label| goes(label)) {
                let path = self.path(&label);
                unless_missing(fs::remove_file(&path))
                    .map_err(|error| BackendError::io("remove", path, error))?;
            }
            Ok(())
        })
    }

    fn records(&self, label: &Label) -> Result<Vec<u8>> {
        self.read(label)?
            .unpack()
            .map_err(|error| BackendError::io("read", self.path(label), error))
    }

    fn path(&self, label: &Label) -> PathBuf {
        let chain = HEXLOWER.encode(&label.chain);
        self.directory.join(format!("{chain}-{:016x}-{:016x}", label.start, label.end))
    }

    fn with_labels<T>(&self, work: impl FnOnce(&mut Vec<Label>) -> Result<T>) -> Result<T> {
        match &mut *locked(&self.labels) {
            Some(labels) => work(labels),
            unread => work(unread.insert(self.list()?)),
        }
    }

    fn list(&self) -> Result<Vec<Label>> {
        let failed = |error| BackendError::io("list", &self.directory, error);
        let mut labels = Vec::new();
        for entry in
            unless_missing(fs::read_dir(&self.directory)).map_err(failed)?.into_iter().flatten()
        {
            let path = entry.map_err(failed)?.path();
            // A file with an extension was still being written, and was never acknowledged.
            if path.extension().is_none() {
                match read(&path) {
                    Ok(shipment) => {
                        labels.push(shipment.label);
                        continue;
                    }
                    Err(error) if error.is_damage() => {
                        tracing::error!(%error, "a part of the shipped log is lost");
                    }
                    Err(error) => return Err(error),
                }
            }
            fs::remove_file(&path).map_err(failed)?;
        }
        labels.sort_by_key(order);
        Ok(labels)
    }
}

const fn order(label: &Label) -> (Guid, u64, u64) {
    (label.chain, label.start, label.end)
}

/// The same log gives the same branch on each replica.
fn unmerged(base: &SnapshotInfo, last: &Label) -> Unmerged {
    let mut guid = Guid::default();
    let mut hasher = blake3::Hasher::new_derive_key("flocker: a snapshot with its shipped log");
    hasher.update(&base.guid).update(&last.end.to_le_bytes()).finalize_xof().fill(&mut guid);
    let epoch = base.head.epoch;
    let snapshot = SnapshotInfo {
        head: Head::new(epoch, base.head.seq.0 + 1),
        guid,
        parent: Some(base.guid),
        taken_at: last.read_at,
        ..base.clone()
    };
    let name = format!("diverged-{}-{}", epoch.to_string().replace('.', "-"), short_guid(&guid));
    Unmerged { base: base.guid, name, snapshot }
}

fn read(path: &Path) -> Result<Shipment> {
    let (_, bytes) = durable::read(path, VERSION, MAX_FILE_BYTES)?
        .ok_or_else(|| BackendError::io("open", path, io::ErrorKind::NotFound))?;
    let bytes = Bytes::from(bytes);
    let (label, packed) = postcard::take_from_bytes(&bytes).map_err(|error| {
        BackendError::Damaged { path: path.to_owned(), reason: error.to_string() }
    })?;
    Ok(Shipment { label, packed: bytes.slice_ref(packed) })
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}
