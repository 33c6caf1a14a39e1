//! What the map says about a volume's earlier snapshots and branches: which a user has deleted, and which a node
//! has that other replicas lack. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_base::{Head, StoreId, VolumeId, WallTime};
use flocker_gossip::map::{Annotation, MapView};
use flocker_replicate::Guid;
use serde::{Deserialize, Serialize};

use crate::annotations::{DELETED_HISTORY, HISTORY_SHORTFALLS};
use crate::nodes::is_removed;

/// A node that stays away for longer may bring back what was deleted meanwhile.
const DELETION_KEPT: Duration = Duration::from_secs(365 * 24 * 3600);

/// A snapshot or a branch that a user has deleted. No node copies it any more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deletion {
    pub at: WallTime,
    /// The snapshot, or the branch's newest one.
    pub snapshot: Guid,
    /// Set if the branch was the volume's previous storage, whose newest snapshot differs between nodes.
    pub storage_until: Option<Head>,
}

/// Something that one node has, and that is not yet on every replica.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Shortfall {
    /// The other replicas that have it, and are not being removed.
    pub holders: BTreeSet<StoreId>,
    /// What it is, for people.
    pub what: String,
}

/// The changes that record a deletion, and drop those that are no longer needed.
pub fn record_deletion(view: &MapView, volume: VolumeId, deletion: &Deletion) -> Vec<Annotation> {
    let stale = DELETED_HISTORY.all(view).filter(|((volume, _), earlier)| {
        view.is_volume_deleted(volume) || deletion.at.saturating_since(earlier.at) > DELETION_KEPT
    });
    let key = (volume, format!("{:032x}", u128::from_be_bytes(deletion.snapshot)));
    let removals =
        stale.filter(|(own, _)| *own != key).map(|(own, _)| DELETED_HISTORY.remove(&own));
    removals.chain([DELETED_HISTORY.set(&key, deletion)]).collect()
}

pub fn deletions(view: &MapView, volume: VolumeId) -> Vec<Deletion> {
    DELETED_HISTORY.under(view, &volume).filter_map(|(_, deletion)| deletion).collect()
}

/// What each node last reported of a volume.
pub fn shortfalls(view: &MapView, volume: VolumeId) -> Vec<(StoreId, Vec<Shortfall>)> {
    let all = HISTORY_SHORTFALLS.under(view, &volume);
    all.map(|(node, shortfalls)| (node, shortfalls.unwrap_or_default())).collect()
}

/// What would be lost with a node, by its last report. The node need not be up.
pub fn only_copies(view: &MapView, volume: VolumeId, node: StoreId) -> BTreeSet<String> {
    let Ok(reported) = HISTORY_SHORTFALLS.get(view, &(volume, node)) else {
        return ["history whose record is unreadable".to_owned()].into();
    };
    let is_alone = |it: &Shortfall| it.holders.iter().all(|holder| is_removed(view, *holder));
    reported.into_iter().flatten().filter(is_alone).map(|it| it.what).collect()
}

/// The change that makes a node's report say this, unless it does.
pub fn report(
    view: &MapView,
    volume: VolumeId,
    node: StoreId,
    shortfalls: Vec<Shortfall>,
) -> Option<Annotation> {
    let key = (volume, node);
    if shortfalls.is_empty() {
        HISTORY_SHORTFALLS.contains(view, &key).then(|| HISTORY_SHORTFALLS.remove(&key))
    } else {
        HISTORY_SHORTFALLS.update(view, &key, &shortfalls)
    }
}

/// The changes that drop the reports of removed nodes and of purged volumes.
pub fn drop_stale_reports(view: &MapView) -> Vec<Annotation> {
    let stale = HISTORY_SHORTFALLS
        .keys(view)
        .filter(|(volume, node)| view.is_volume_deleted(volume) || is_removed(view, *node));
    stale.map(|key| HISTORY_SHORTFALLS.remove(&key)).collect()
}
