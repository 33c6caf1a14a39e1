//! What the parts of replication tell each other: snapshots, branches, stream headers, duties and
//! progress. Plain data; nothing here may touch a disk or a clock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::{BootTime, Epoch, Head, StoreId, VolumeId, WallTime};
use serde::{Deserialize, Serialize};

use crate::hooks::{Hooks, Quiesce};

/// The identity of a snapshot, the same on every node that holds it. Random, never reused.
pub type Guid = [u8; 16];

/// The first eight hexadecimal digits of a guid, for people and for names.
#[must_use]
pub fn short_guid(guid: &Guid) -> String {
    guid[..4].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// One snapshot of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotInfo {
    /// The volume that it shows.
    pub volume: VolumeId,
    /// The epoch under which it was taken, and its place in the volume's history.
    pub head: Head,
    /// Its identity on every node.
    pub guid: Guid,
    /// The snapshot that it follows, held here or not. `None` for the first.
    pub parent: Option<Guid>,
    /// When it was taken, by the wall clock of the node that took it.
    pub taken_at: WallTime,
    /// Size of all files, in bytes: what they hold, holes included, where the backend reads them
    /// all; what the storage accounts for them where a snapshot costs no reading.
    pub bytes: u64,
    /// How many files, folders, links and fifos it holds, by the same account.
    pub files: u64,
}

impl SnapshotInfo {
    /// This snapshot as an entry of a line of descent.
    #[must_use]
    pub const fn ancestor(&self) -> Ancestor {
        Ancestor { guid: self.guid, head: self.head }
    }
}

/// A snapshot that the main line has passed through, whether it is still held or pruned since.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ancestor {
    /// Its identity.
    pub guid: Guid,
    /// Its epoch and sequence.
    pub head: Head,
}

/// Snapshots that left the main line and are kept under a name until a person drops them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BranchInfo {
    /// Its name, unique in the volume.
    pub name: String,
    /// The last snapshot of the main line that the branch shares, if any is known.
    pub forked_from: Option<Guid>,
    /// When it was set aside, by this node's wall clock.
    pub kept_at: WallTime,
    /// Its snapshots, oldest first, never empty.
    pub snapshots: Vec<SnapshotInfo>,
}

impl BranchInfo {
    /// Whether its newest snapshot is one of these.
    pub(crate) fn ends_in(&self, snapshots: &[Guid]) -> bool {
        self.snapshots.last().is_some_and(|tip| snapshots.contains(&tip.guid))
    }
}

/// How a branch is to be called and labelled when a live tail has to be set aside.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Keep {
    /// The name wished for; a number is added when it is taken.
    pub name: String,
    /// The epoch under which the tail was written.
    pub epoch: Epoch,
    /// Now.
    pub now: WallTime,
    /// The identity of the snapshot to be made of it.
    pub guid: Guid,
}

/// What opens a stream: enough for the receiver to refuse it before a byte of content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StreamHeader {
    /// The snapshot that the stream builds.
    pub snapshot: SnapshotInfo,
    /// The snapshot that it builds on; `None` for a full copy.
    pub base: Option<Guid>,
    /// The newest ancestors of the snapshot, oldest first: they tell a continuation from a
    /// divergence. At most [`MAX_LINEAGE`].
    pub lineage: Vec<Ancestor>,
    /// Length of the stream in bytes, or [`UNKNOWN_LENGTH`].
    pub length: u64,
    /// What only the backend reads. At most [`MAX_DETAIL`] bytes.
    pub detail: Vec<u8>,
}

impl StreamHeader {
    /// What is wrong with the header by itself, whatever the backend.
    #[must_use]
    pub fn fault(&self) -> Option<&'static str> {
        if self.lineage.len() > MAX_LINEAGE || self.detail.len() > MAX_DETAIL {
            Some("its header is larger than the limit")
        } else if self.lineage.last().map(|last| last.guid) != Some(self.snapshot.guid) {
            Some("its lineage does not end in its snapshot")
        } else if self.base == Some(self.snapshot.guid) {
            Some("it is its own base")
        } else {
            None
        }
    }

    /// Whether the line of the stream's snapshot has passed through this one.
    pub(crate) fn descends_from(&self, held: &SnapshotInfo) -> bool {
        self.base == Some(held.guid) || passes_through(&self.lineage, held)
    }

    /// Whether both are the same bytes. The line of descent that is told with them moves on with each
    /// further snapshot.
    pub(crate) fn is_same_stream(&self, other: &Self) -> bool {
        (self.snapshot.guid, self.base, self.length, &self.detail)
            == (other.snapshot.guid, other.base, other.length, &other.detail)
    }
}

/// Whether a line of descent has passed through this snapshot. An epoch has one master and so one line: a later
/// snapshot of an epoch stands for all before it.
#[must_use]
pub fn passes_through(lineage: &[Ancestor], snapshot: &SnapshotInfo) -> bool {
    let head = snapshot.head;
    let is_later = |known: &Ancestor| known.head.epoch == head.epoch && known.head.seq > head.seq;
    match lineage.iter().find(|known| known.head == head) {
        // A store that was set back may have written another one in its place.
        Some(same) => same.guid == snapshot.guid,
        None => lineage.iter().any(|known| known.guid == snapshot.guid || is_later(known)),
    }
}

/// Leaves no more of a line of descent than is told of it: the last of each epoch for longest, which stands for
/// all before it. The newer half stays whole, however many epochs there were.
pub(crate) fn thin(lineage: &mut Vec<Ancestor>) {
    while lineage.len() > MAX_LINEAGE {
        let goes_on = |pair: &[Ancestor]| pair[0].head.epoch == pair[1].head.epoch;
        let spare = lineage[..MAX_LINEAGE / 2].windows(2).position(goes_on).unwrap_or(0);
        lineage.remove(spare);
    }
}

/// What is told of a line of descent with one of its snapshots.
pub(crate) fn lineage_of(to: &SnapshotInfo, lineage: &[Ancestor]) -> Vec<Ancestor> {
    let mut told: Vec<_> = lineage.iter().filter(|known| known.head < to.head).copied().collect();
    told.push(to.ancestor());
    thin(&mut told);
    told
}

/// The length of a stream that is made while it is sent.
pub const UNKNOWN_LENGTH: u64 = u64::MAX;
/// Most ancestors that a volume remembers and a header carries.
pub const MAX_LINEAGE: usize = 256;
/// Largest backend part of a stream header, in bytes.
pub const MAX_DETAIL: usize = 4096;

/// How much room a volume takes on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Size of the files in the newest snapshot, in bytes.
    pub referenced_bytes: u64,
    /// What the snapshots take on the disk, in bytes, the live folder not counted.
    pub stored_bytes: u64,
    /// Snapshots held, branches included.
    pub snapshots: u64,
    /// The size limit recorded for the volume, in bytes.
    pub limit_bytes: Option<u64>,
}

/// Whether a volume may be destroyed although this node alone may hold some of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destroy {
    /// Only if it has nothing newer in its live folder, and its newest snapshot and that of each branch
    /// are among these, which other nodes are known to hold. A shipped log that is not among them
    /// becomes a branch.
    OnlyIfHeldElsewhere(Vec<Guid>),
    /// Whatever it holds. A person said so.
    Everything,
}

/// A volume that this node is master of and must replicate.
#[derive(Clone, Debug)]
pub struct Duty {
    /// The volume.
    pub volume: VolumeId,
    /// The epoch that this node holds.
    pub epoch: Epoch,
    /// Time from one snapshot to the next, if anything changed.
    pub interval: Duration,
    /// Whether a write may also cause a snapshot ahead of the interval.
    pub early: bool,
    /// How long after a snapshot a shipped log may stand in for the next.
    pub max_deferral: Duration,
    /// The replicas to send to.
    pub targets: Vec<StoreId>,
    /// Of those, the ones that are to get it from another one of them, which has it first.
    pub relays: BTreeMap<StoreId, StoreId>,
    /// How to freeze the service for the moment in which a snapshot is completed.
    pub quiesce: Arc<dyn Quiesce>,
    /// What is to be run round each snapshot.
    pub hooks: Arc<dyn Hooks>,
}

impl Duty {
    /// Whether the other one asks for the same, however the service is frozen.
    pub(crate) fn asks_the_same(&self, other: &Self) -> bool {
        (self.volume, self.epoch, self.interval, self.early, &self.targets, &self.relays)
            == (
                other.volume,
                other.epoch,
                other.interval,
                other.early,
                &other.targets,
                &other.relays,
            )
    }
}

/// How far the replication of one volume has come, seen from its master.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VolumeProgress {
    /// The newest snapshot here.
    pub newest: Option<SnapshotInfo>,
    /// Why the last attempt at a snapshot failed, until one succeeds.
    pub snapshot_error: Option<String>,
    /// Since when it is being found out whether there is more than the newest snapshot, once that
    /// takes longer than the interval.
    pub late_since: Option<BootTime>,
    /// The last time the newest snapshot was known to contain every write. It is not published
    /// again when only this changes.
    pub complete_at: Option<BootTime>,
    /// The snapshot before the newest, and the last time it was known to contain every write.
    pub previous: Option<(Head, BootTime)>,
    /// Each replica.
    pub replicas: BTreeMap<StoreId, ReplicaProgress>,
    /// The snapshots that replicas still need, as [`crate::Retention::pinned`] takes them.
    pub pinned: BTreeMap<StoreId, Vec<Guid>>,
}

impl VolumeProgress {
    /// How long ago a replica that got so far had all that there was, if that is known.
    #[must_use]
    pub fn lag(&self, replica: &ReplicaProgress, now: BootTime) -> Option<Duration> {
        let newest = self.newest.as_ref().map(|info| info.guid);
        let since = if newest.is_some() && replica.acked_guid == newest {
            // What is written while a snapshot is being taken is in none.
            Some(self.late_since.unwrap_or(now))
        } else {
            replica.whole_until
        };
        since.map(|since| now.saturating_since(since))
    }
}

/// How far one replica of a volume has come, seen from its master.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaProgress {
    /// The newest snapshot that it acknowledged as durable.
    pub acked: Option<Head>,
    /// The identity of that snapshot.
    pub acked_guid: Option<Guid>,
    /// When that snapshot was taken, by the master's wall clock.
    pub acked_taken_at: Option<WallTime>,
    /// When the acknowledgement came, by this machine's clock.
    pub acked_at: BootTime,
    /// Until when what it holds was all that there was, by the same clock: it lags by the time since
    /// then, unless it holds the newest snapshot.
    pub whole_until: Option<BootTime>,
    /// Why the last attempt failed, until one succeeds.
    pub error: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(epoch: u64, seq: u64) -> SnapshotInfo {
        let unique = u8::try_from(epoch * 16 + seq % 16).unwrap_or(0);
        SnapshotInfo {
            volume: VolumeId::from_bytes([7; 16]),
            head: Head::new(Epoch::new(0, epoch), seq),
            guid: [unique; 16],
            parent: None,
            taken_at: WallTime::default(),
            bytes: 0,
            files: 0,
        }
    }

    #[test]
    fn after_many_epochs_the_newest_snapshots_are_still_told() {
        let epochs = (1..=400).map(|epoch| info(epoch, epoch));
        let mut lineage = Vec::new();
        for held in epochs.chain((401..410).map(|seq| info(400, seq))) {
            lineage.push(held.ancestor());
            thin(&mut lineage);
        }
        let newest: Vec<u64> = lineage.iter().rev().take(3).map(|it| it.head.seq.0).collect();
        assert_eq!((lineage.len(), newest), (MAX_LINEAGE, vec![409, 408, 407]));
    }

    #[test]
    fn a_long_line_still_tells_what_it_has_passed_through() {
        let mut lineage = Vec::new();
        let line = (1..=3).map(|seq| info(1, seq)).chain((4..=9).map(|seq| info(2, seq)));
        for held in line.chain((10..1000).map(|seq| info(3, seq))) {
            lineage.push(held.ancestor());
            thin(&mut lineage);
        }
        assert_eq!(lineage.len(), MAX_LINEAGE);
        let header = StreamHeader {
            snapshot: info(3, 999),
            base: None,
            lineage,
            length: 0,
            detail: Vec::new(),
        };
        for held in [info(1, 2), info(1, 3), info(2, 4), info(2, 9), info(3, 10), info(3, 999)] {
            assert!(header.descends_from(&held), "{}", held.head);
        }
        // What a master wrote after its last snapshot that anybody else has.
        let other = SnapshotInfo { guid: [255; 16], ..info(3, 998) };
        for held in [info(1, 4), info(2, 10), info(4, 11), other] {
            assert!(!header.descends_from(&held), "{}", held.head);
        }
        let told = lineage_of(&info(3, 500), &header.lineage);
        assert_eq!(told.last().map(|last| last.head), Some(info(3, 500).head));
    }
}
