//! What the map says about a volume's earlier snapshots and branches: which a user has deleted, and which a node
//! has that other replicas lack. Pure.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_base::{Head, StoreId, VolumeId, WallTime};
use flocker_gossip::map::{Annotation, MapView};
use flocker_replicate::Guid;
use serde::{Deserialize, Serialize};

use crate::annotations::{DELETED_HISTORY, HISTORY_REPORT};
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

/// What a node says about its copy of a volume. It says nothing while all replicas have everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    pub shortfalls: Vec<Shortfall>,
    /// Why it does not copy what it lacks, as words that follow its name.
    pub obstacle: Option<String>,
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
pub fn reports(view: &MapView, volume: VolumeId) -> Vec<(StoreId, Report)> {
    let all = HISTORY_REPORT.under(view, &volume);
    all.map(|(node, report)| (node, report.unwrap_or_default())).collect()
}

/// What would be lost with a node, by its last report. The node need not be up.
pub fn only_copies(view: &MapView, volume: VolumeId, node: StoreId) -> BTreeSet<String> {
    let Ok(reported) = HISTORY_REPORT.get(view, &(volume, node)) else {
        return ["history whose record is unreadable".to_owned()].into();
    };
    let is_alone = |it: &Shortfall| it.holders.iter().all(|holder| is_removed(view, *holder));
    reported.unwrap_or_default().shortfalls.into_iter().filter(is_alone).map(|it| it.what).collect()
}

/// The change that makes a node's report say this, unless it does.
pub fn report(
    view: &MapView,
    volume: VolumeId,
    node: StoreId,
    report: &Report,
) -> Option<Annotation> {
    let key = (volume, node);
    if *report == Report::default() {
        HISTORY_REPORT.contains(view, &key).then(|| HISTORY_REPORT.remove(&key))
    } else {
        HISTORY_REPORT.update(view, &key, report)
    }
}

/// The changes that drop the reports of removed nodes and of purged volumes.
pub fn drop_stale_reports(view: &MapView) -> Vec<Annotation> {
    let stale = HISTORY_REPORT
        .keys(view)
        .filter(|(volume, node)| view.is_volume_deleted(volume) || is_removed(view, *node));
    stale.map(|key| HISTORY_REPORT.remove(&key)).collect()
}
