//! What this node knows of its own automatic moves and of its pressure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker_base::{BootTime, StoreId, VolumeId};

use crate::agent::placement::pressure::Monitor;

const FIRST_RETRY: Duration = Duration::from_secs(1);
/// A failed move may have paused its service, so it is repeated ever more rarely.
const MAX_RETRY: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
pub(crate) struct BalanceState {
    /// The volumes that are being moved away, and their targets.
    pub(crate) moving: BTreeMap<VolumeId, StoreId>,
    pub(crate) failures: BTreeMap<VolumeId, MoveFailure>,
    pub(crate) monitor: Monitor,
    /// The source of the move that this node has accepted.
    pub(crate) accepted_from: Option<StoreId>,
    /// The latest decision about this node's pressure.
    pub(crate) advice: Option<String>,
}

/// Why a volume that should move has not.
#[derive(Clone, Debug, Default)]
pub(crate) struct MoveFailure {
    pub(crate) why: String,
    pub(crate) retry_at: BootTime,
    /// The targets that have failed.
    pub(crate) targets: BTreeSet<StoreId>,
    pub(crate) count: u32,
}

impl MoveFailure {
    pub(crate) fn add(&mut self, now: BootTime, why: String) {
        self.retry_at = now + FIRST_RETRY.saturating_mul(1 << self.count.min(16)).min(MAX_RETRY);
        (self.why, self.count) = (why, self.count.saturating_add(1));
    }
}
