//! The space of pools and volumes in the status, and the problems of a pool that fills up.

use flocker_api::{NodeStatus, PoolStatus, Severity, SpaceUsed};
use flocker_documents::finding::{Finding, Kind};
use flocker_replicate::{PoolSpace, VolumeSpace};

use super::Sources;

/// A measurement as the API shows it.
pub const fn space_used(space: VolumeSpace) -> SpaceUsed {
    SpaceUsed { live_bytes: space.live_bytes, snapshot_bytes: space.snapshot_bytes }
}

/// The nodes, each with the pool that it reported.
pub(super) fn nodes_with_pools(sources: &Sources) -> Vec<NodeStatus> {
    let shown = |pool: PoolSpace| PoolStatus {
        used_bytes: pool.used_bytes,
        free_bytes: pool.free_bytes,
        reserve_bytes: pool.reserve(),
    };
    let with_pool = |node: &NodeStatus| {
        let pool = sources.reports.get(&node.store).and_then(|report| report.pool);
        NodeStatus { pool: pool.map(shown), ..node.clone() }
    };
    sources.nodes.iter().map(with_pool).collect()
}

/// An entry for each pool that is low on space. A witness stores no volumes.
pub(super) fn low_pools(sources: &Sources) -> impl Iterator<Item = Finding> {
    sources.nodes.iter().filter(|node| !node.witness).filter_map(|node| {
        let pool = sources.reports.get(&node.store)?.pool.filter(|pool| pool.is_low())?;
        let (severity, effect) = if pool.is_in_reserve() {
            (Severity::Critical, "this is below its reserve, and writes may fail soon")
        } else {
            (Severity::Warning, "snapshots will be removed early if it fills further")
        };
        let text = format!(
            "the pool of node {} has {} MiB free of {} MiB: {effect}. Free space on its disk, \
             grow the pool or move services away; 'flocker volume show' lists what uses the space",
            node.name,
            pool.free_bytes >> 20,
            pool.used_bytes.saturating_add(pool.free_bytes) >> 20,
        );
        let low = Finding::new(Kind::PoolLow.of_node(&node.name), severity, text);
        Some(low.caused_by([Kind::DiskFull.of_node(&node.name)]))
    })
}
