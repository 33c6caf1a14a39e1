//! What is known of a volume and not seen in ZFS: which snapshots are kept as branches, the line
//! of descent beyond what is still held, whether the volume is writable, what is coming in.
//!
//! Snapshots themselves are not listed here: one that ZFS holds, and that no branch names, is on
//! the main line. So a snapshot needs no second write to count. What has to hold from the moment
//! that a snapshot appears is recorded before.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;

use flocker_base::{StoreId, VolumeId, WallTime, durable};
use serde::{Deserialize, Serialize};

use super::datasets::Held;
use crate::error::{BackendError, Result};
use crate::model::{
    Ancestor, BranchInfo, Guid, Keep, SnapshotInfo, StreamHeader, short_guid, thin,
};

const VERSION: u8 = 1;
/// Largest record, in bytes: far above any volume's.
const LIMIT: usize = 64 * 1024 * 1024;

/// Snapshots set aside under a name, by guid, oldest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Branch {
    pub(crate) name: String,
    pub(crate) forked_from: Option<Guid>,
    pub(crate) kept_at: WallTime,
    pub(crate) snapshots: Vec<Guid>,
}

/// Whether a service may write to the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Live {
    /// It follows what is received, and is mounted nowhere.
    Standing,
    /// The dataset of this number is mounted, and written to.
    Writable { dataset: u32 },
}

/// A stream on its way in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Arriving {
    pub(crate) header: StreamHeader,
    /// The dataset that takes it.
    pub(crate) dataset: u32,
}

/// The whole record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    pub(crate) volume: VolumeId,
    pub(crate) branches: Vec<Branch>,
    /// Ancestors of the line's head, as of the last write; [`Record::lineage`] adds those held.
    ancestors: Vec<Ancestor>,
    pub(crate) live: Live,
    pub(crate) arriving: Option<Arriving>,
    /// Snapshots that pruning must leave, by the replica that needs them.
    pub(crate) pinned: BTreeMap<StoreId, Vec<Guid>>,
    pub(crate) limit_bytes: Option<u64>,
}

impl Record {
    pub(crate) fn empty(volume: VolumeId) -> Self {
        Self {
            volume,
            branches: Vec::new(),
            ancestors: Vec::new(),
            live: Live::Standing,
            arriving: None,
            pinned: BTreeMap::new(),
            limit_bytes: None,
        }
    }

    pub(crate) fn load(path: &Path, volume: VolumeId) -> Result<Self> {
        let damaged = |reason| BackendError::Damaged { path: path.to_owned(), reason };
        let Some((_, bytes)) = durable::read(path, VERSION, LIMIT)? else {
            return Err(damaged("it is missing".to_owned()));
        };
        match postcard::from_bytes::<Self>(&bytes) {
            Ok(record) if record.volume == volume => Ok(record),
            Ok(record) => Err(damaged(format!("it belongs to volume {}", record.volume))),
            Err(error) => Err(damaged(format!("it cannot be decoded: {error}"))),
        }
    }

    pub(crate) fn save(&self, path: &Path) -> Result<()> {
        let bytes = postcard::to_stdvec(self).map_err(|error| BackendError::Damaged {
            path: path.to_owned(),
            reason: format!("it cannot be encoded: {error}"),
        })?;
        durable::write(path, VERSION, &bytes)?;
        Ok(())
    }

    /// The snapshots of the main line that are held, oldest first.
    pub(crate) fn line(&self, held: &Held) -> Vec<SnapshotInfo> {
        let aside: HashSet<Guid> =
            self.branches.iter().flat_map(|branch| branch.snapshots.iter().copied()).collect();
        let on_line = held.all().map(|(_, info)| info).filter(|info| !aside.contains(&info.guid));
        let mut line: Vec<SnapshotInfo> = on_line.cloned().collect();
        line.sort_by_key(|info| info.head);
        line
    }

    /// The newest snapshot of the main line from which a dataset's live content goes on. What was kept
    /// of that content as a branch meanwhile does not part it from the line.
    pub(crate) fn base_of<'a>(
        &self,
        held: &'a Held,
        root: &str,
        dataset: u32,
    ) -> Option<&'a SnapshotInfo> {
        let chain = held.ancestors(root, &held.base_of(root, dataset)?.guid);
        chain.into_iter().map(|(_, info)| info).find(|info| !self.is_aside(&info.guid))
    }

    /// Whether a branch has this snapshot.
    pub(crate) fn is_aside(&self, guid: &Guid) -> bool {
        self.branches.iter().any(|branch| branch.snapshots.contains(guid))
    }

    /// The newest ancestors of the line's head, itself included, oldest first.
    pub(crate) fn lineage(&self, line: &[SnapshotInfo]) -> Vec<Ancestor> {
        let mut lineage = self.ancestors.clone();
        let known = lineage.last().map(|last| last.head);
        let newer = line.iter().filter(|info| known.is_none_or(|known| info.head > known));
        lineage.extend(newer.map(SnapshotInfo::ancestor));
        thin(&mut lineage);
        lineage
    }

    /// Writes down the line of descent, before some of it goes.
    pub(crate) fn remember(&mut self, line: &[SnapshotInfo]) {
        self.ancestors = self.lineage(line);
    }

    /// The branches of which something is held, oldest first.
    pub(crate) fn branches(&self, held: &Held) -> Vec<BranchInfo> {
        let info = |guid: &Guid| held.find(guid).map(|(_, info)| info.clone());
        let branches = self.branches.iter().map(|branch| BranchInfo {
            name: branch.name.clone(),
            forked_from: branch.forked_from,
            kept_at: branch.kept_at,
            snapshots: branch.snapshots.iter().filter_map(info).collect(),
        });
        branches.filter(|branch| !branch.snapshots.is_empty()).collect()
    }

    /// Sets snapshots aside, under this name or one with a number added. Answers the name.
    pub(crate) fn set_aside(
        &mut self,
        name: &str,
        forked_from: Option<Guid>,
        kept_at: WallTime,
        snapshots: Vec<Guid>,
    ) -> String {
        let taken = |name: &str| self.branches.iter().any(|branch| branch.name == name);
        let name = std::iter::once(name.to_owned())
            .chain((2_u64..).map(|number| format!("{name}-{number}")))
            .find(|name| !taken(name))
            .unwrap_or_else(|| name.to_owned());
        self.branches.push(Branch { name: name.clone(), forked_from, kept_at, snapshots });
        name
    }

    /// Sets the live tail aside that was written on top of `base`: as a branch of its own, or as the
    /// end of the one that it goes on from. Answers the branch's name.
    pub(crate) fn keep_tail(&mut self, keep: &Keep, base: Option<Guid>) -> String {
        let ends_in_base =
            |branch: &&mut Branch| base.is_some() && branch.snapshots.last().copied() == base;
        if let Some(branch) = self.branches.iter_mut().find(ends_in_base) {
            branch.snapshots.push(keep.guid);
            return branch.name.clone();
        }
        self.set_aside(&keep.name, base, keep.now, vec![keep.guid])
    }

    /// Takes note of a stream that has come in whole, if one has: what the line has beyond its
    /// ancestry becomes a branch. Doing it again changes nothing, so that a crash may come between
    /// the snapshot and this.
    pub(crate) fn arrived(&mut self, held: &Held) {
        let whole = |arriving: &mut Arriving| held.find(&arriving.header.snapshot.guid).is_some();
        let Some(Arriving { header, .. }) = self.arriving.take_if(whole) else { return };
        let mut line = self.line(held);
        // A snapshot that is newer than what came was taken after it.
        line.retain(|info| info.head < header.snapshot.head);
        let keep = line.iter().rposition(|info| header.descends_from(info)).map_or(0, |at| at + 1);
        let extra = line.split_off(keep);
        self.ancestors.clone_from(&header.lineage);
        let (Some(first), Some(last)) = (extra.first(), extra.last()) else { return };
        let forked_from = line.last().map(|info| info.guid);
        let epoch = last.head.epoch.to_string().replace('.', "-");
        let name = format!("diverged-{epoch}-{}", short_guid(&last.guid));
        tracing::warn!(
            volume = %self.volume, first = %first.head, last = %last.head, received = %header.snapshot.head,
            branch = name, "snapshots that are not in the master's history were saved as a branch"
        );
        let guids: Vec<Guid> = extra.iter().map(|info| info.guid).collect();
        // A live tail that was set aside on top of them belongs to the same branch.
        match self.branches.iter_mut().find(|branch| branch.forked_from == Some(last.guid)) {
            Some(branch) => {
                branch.forked_from = forked_from;
                branch.snapshots.splice(0..0, guids);
            }
            None => {
                self.set_aside(&name, forked_from, last.taken_at, guids);
            }
        }
    }
}
