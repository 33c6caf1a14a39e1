//! What the schedule is told, and what it commands.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker_base::{BootTime, Epoch, StoreId, VolumeId};

use super::Delivered;
use crate::model::{Guid, SnapshotInfo};

/// A duty without what only the shell needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DutySpec {
    pub(crate) volume: VolumeId,
    pub(crate) epoch: Epoch,
    pub(crate) interval: Duration,
    pub(crate) early: bool,
    pub(crate) targets: BTreeSet<StoreId>,
    /// From which other target each of these is to get it.
    pub(crate) relays: BTreeMap<StoreId, StoreId>,
}

/// Why a replica was not brought up to date.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Undelivered {
    pub(crate) why: String,
    /// Whether a stream to the peer could be opened at all.
    pub(crate) reached: bool,
    /// For how long it was sent what it then threw away for want of room.
    pub(crate) in_vain: Duration,
}

impl Undelivered {
    /// Of a peer that was reached, and has lost nothing by it.
    pub(crate) const fn because(why: String) -> Self {
        Self { why, reached: true, in_vain: Duration::ZERO }
    }
}

/// What happened.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    /// The duties are these now.
    Duties(Vec<DutySpec>),
    /// A service has written to the volume.
    Written(VolumeId),
    /// The volume is to have no early snapshots until then.
    EarlySuspended(VolumeId, BootTime),
    /// Every replica has all writes up to `complete_at`, and no snapshot is needed before `until`.
    Covered { volume: VolumeId, complete_at: BootTime, until: BootTime },
    /// A shipped log is of no use until the volume has another snapshot.
    BaseWanted(VolumeId),
    /// The query ended: of those asked about, these may have changed.
    Looked(Result<BTreeSet<VolumeId>, String>),
    /// The volume's service is readied for a snapshot. That may take long, and others do not wait for it.
    Readying(VolumeId),
    /// A snapshot that was asked for here ended; the newest one is this.
    Snapshotted(VolumeId, Result<Option<SnapshotInfo>, String>),
    /// The same, and nothing had changed: the newest one is still this. It took so long to see.
    Unchanged(VolumeId, Option<SnapshotInfo>, Duration),
    /// A stream that was asked for here ended.
    Sent(VolumeId, StoreId, Result<Delivered, Undelivered>),
    /// A replica holds this snapshot, and its stream goes on with a newer one.
    Acknowledged(VolumeId, StoreId, SnapshotInfo),
    /// A replica is being sent all of this snapshot, which need not be the newest.
    ExtentIndex(VolumeId, StoreId, Guid),
    /// Someone else took a snapshot; the newest one is this.
    Noticed(VolumeId, Option<SnapshotInfo>),
    /// Someone else brought a replica up to this snapshot.
    Reached(VolumeId, StoreId, Delivered),
    /// The volume's replicas are to wait until then.
    Deferred(VolumeId, BootTime),
    /// That wait is over early.
    Resumed(VolumeId, BootTime),
    /// This node is back.
    Returned(StoreId),
    /// Snapshots of these volumes are to be thinned out by another scale.
    Rescaled(BTreeSet<VolumeId>),
    /// Time passed.
    Tick,
}

/// What to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Command {
    /// Find out which of these changed. One such query runs at a time.
    Look(Vec<VolumeId>),
    Snapshot(VolumeId),
    /// A snapshot ahead of the interval.
    Early(VolumeId),
    Send(VolumeId, StoreId),
    /// Have the first fetch it from the second.
    Relay(VolumeId, StoreId, StoreId),
    /// Prune, and leave what each replica needs.
    Prune(VolumeId, BTreeMap<StoreId, Vec<Guid>>),
    /// Prune what this node holds as a replica: of these volumes, or of all.
    PruneCopies(Option<BTreeSet<VolumeId>>),
    /// Say that the base with this replica is not kept any longer.
    LetGo(VolumeId, StoreId),
}
