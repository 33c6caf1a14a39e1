//! Collects every live node's snapshots of a volume into one catalog. A node that does not answer
//! in time is left out, and the catalog says so.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flocker_api::ApiError;
use flocker_base::{Head, StoreId, VolumeId};
use flocker_replicate::{Ancestor, BackendError, BranchInfo, Guid, SnapshotInfo};
use flocker_tasks::spawn_blocking;
use tokio::task::JoinSet;

use super::selector::{Catalog, Known, scale_of};
use crate::context::replicas::replica_nodes;
use crate::context::rpc_client::call_peer;
use crate::context::{Context, lookup};
use crate::rpc::{BranchInventory, Inventory, Reply, Request};
use crate::state::snapshot_names;

/// Snapshots in one answer: their JSON stays well within a frame.
const PAGE: usize = 1000;
/// Most snapshots taken from one node: far more than any scale leaves.
const MAX_SNAPSHOTS: usize = 50_000;
/// Time for a node to read its list.
const WITHIN: Duration = Duration::from_secs(5);
/// Nodes asked at the same time.
const AT_ONCE: usize = 64;

/// What this node has, a page at a time.
pub async fn own(
    cx: &Arc<Context>,
    volume: VolumeId,
    before: Option<Head>,
) -> Result<Inventory, ApiError> {
    let backend = Arc::clone(&cx.backend);
    let read = spawn_blocking(move || {
        let mut snapshots = match backend.list(volume) {
            Ok(line) => line,
            Err(BackendError::NoVolume(_)) => return Ok(Inventory::default()),
            Err(error) => return Err(error),
        };
        let branches = backend.branches(volume)?;
        if let Some(previous) =
            branches.iter().find(|it| it.name == flocker_replicate::PREVIOUS_STORAGE)
        {
            snapshots.extend_from_slice(&previous.snapshots);
            snapshots.sort_by_key(|it| it.head);
        }
        let more = cut(&mut snapshots, before);
        if before.is_some() {
            return Ok(Inventory { snapshots, more, ..Inventory::default() });
        }
        let in_branches = before_tips(&branches);
        let epoch_ends = epoch_ends(&backend.lineage(volume)?);
        let branches = branches.into_iter().filter_map(|branch| {
            Some(BranchInventory {
                tip: branch.snapshots.last()?.clone(),
                snapshots: branch.snapshots.len() as u64,
                name: branch.name,
                kept_at: branch.kept_at,
            })
        });
        let branches = branches.take(PAGE).collect();
        let usage = backend.usage(volume)?;
        let storage = backend.outside_pool(volume).unwrap_or(backend);
        let not_replicated = storage.not_replicated().iter().map(ToString::to_string).collect();
        Ok(Inventory {
            snapshots,
            more,
            branches,
            in_branches,
            epoch_ends,
            usage,
            not_replicated,
            ..Inventory::default()
        })
    });
    let read = read.await.map_err(|e| ApiError::internal(e.to_string()))?;
    let held = read.map_err(|e| ApiError::internal(e.to_string()))?;
    let progress = cx.replicator.progress().borrow().get(&volume).cloned();
    let snapshot_error = progress.and_then(|it| it.snapshot_error);
    let (check, space) = (cx.volumes.verification.of(volume), cx.health.space.volume(volume));
    Ok(Inventory { space, snapshot_error, check, ..held })
}

/// The snapshots of these branches, but for the newest of each.
fn before_tips(branches: &[BranchInfo]) -> Vec<Guid> {
    let own = branches.iter().filter(|it| it.name != flocker_replicate::PREVIOUS_STORAGE);
    own.flat_map(|it| it.snapshots.iter().rev().skip(1)).map(|it| it.guid).take(PAGE).collect()
}

/// The last snapshot of each epoch, which stands for all before it.
fn epoch_ends(lineage: &[Ancestor]) -> Vec<Ancestor> {
    let epochs = lineage.chunk_by(|one, next| one.head.epoch == next.head.epoch);
    epochs.filter_map(|epoch| epoch.last().copied()).collect()
}

/// Leaves the newest page of those before this one, the newest first. Answers whether more follow.
fn cut(snapshots: &mut Vec<SnapshotInfo>, before: Option<Head>) -> bool {
    snapshots.retain(|info| before.is_none_or(|before| info.head < before));
    snapshots.reverse();
    let more = snapshots.len() > PAGE;
    snapshots.truncate(PAGE);
    more
}

/// What all have, and what each says besides.
pub async fn gather(cx: &Arc<Context>, volume: VolumeId) -> (Catalog, Vec<(StoreId, Inventory)>) {
    let mut waiting = std::iter::once(cx.me).chain(cx.live_peers());
    let mut asked = JoinSet::new();
    let mut line: BTreeMap<(Head, Guid), Known> = BTreeMap::new();
    let (mut branches, mut holders) = (Vec::new(), Vec::new());
    let mut answered = BTreeSet::new();
    loop {
        while asked.len() < AT_ONCE
            && let Some(node) = waiting.next()
        {
            let cx = Arc::clone(cx);
            asked.spawn(async move { (node, all_of(&cx, node, volume).await) });
        }
        match asked.join_next().await {
            None => break,
            Some(Ok((node, Ok(mut holding)))) => {
                answered.insert(node);
                let own = std::mem::take(&mut holding.branches);
                branches.extend(own.into_iter().map(|branch| (node, branch)));
                let snapshots = std::mem::take(&mut holding.snapshots);
                if holding.usage.snapshots > 0 {
                    holders.push((node, holding));
                }
                for info in snapshots {
                    let fresh = || Known { info: info.clone(), nodes: Vec::new(), branch: None };
                    line.entry((info.head, info.guid)).or_insert_with(fresh).nodes.push(node);
                }
            }
            Some(Ok((node, Err(error)))) => {
                tracing::debug!(
                    %node,
                    %error,
                    "cannot get a node's snapshot inventory"
                );
            }
            Some(Err(error)) => {
                tracing::warn!(%error, "a snapshot inventory request was interrupted");
            }
        }
    }
    branches.sort_by(|a, b| (&a.1.name, a.0).cmp(&(&b.1.name, b.0)));
    holders.sort_by_key(|(node, _)| *node);
    let view = cx.map_view();
    let silent = view.volume(&volume).map_or_else(Vec::new, |listed| {
        silent(replica_nodes(&listed.spec, cx.placement(volume).as_ref()), &answered)
    });
    let late = silent.iter().filter(|node| cx.is_live(**node));
    let late = late.map(|node| cx.name_of(*node)).collect();
    let master = lookup::master(cx, volume).ok();
    let unheard = master.filter(|it| !answered.contains(it) && cx.is_live(*it));
    let unheard = unheard.map(|it| cx.name_of(it));
    let is_failing =
        |master| holders.iter().any(|(node, it)| *node == master && it.snapshot_error.is_some());
    let may_lag = master.is_none_or(|master| !answered.contains(&master) || is_failing(master));
    let (line, names) = (line.into_values().collect(), snapshot_names::of(&view, volume));
    let scale = view.volume(&volume).map(|listed| scale_of(&listed.spec)).unwrap_or_default();
    (Catalog { line, branches, silent, late, unheard, may_lag, names, scale }, holders)
}

/// Those of these nodes that did not answer.
pub fn silent(copies: &[StoreId], answered: &BTreeSet<StoreId>) -> Vec<StoreId> {
    copies.iter().copied().filter(|node| !answered.contains(node)).collect()
}

/// The main line as this node has it, the newest snapshot first.
pub async fn snapshots(
    cx: &Arc<Context>,
    node: StoreId,
    volume: VolumeId,
) -> Result<Vec<SnapshotInfo>, ApiError> {
    all_of(cx, node, volume).await.map(|holding| holding.snapshots)
}

/// All that one node has.
pub(crate) async fn all_of(
    cx: &Arc<Context>,
    node: StoreId,
    volume: VolumeId,
) -> Result<Inventory, ApiError> {
    let mut all = page(cx, node, volume, None).await?;
    while all.more && all.snapshots.len() < MAX_SNAPSHOTS {
        let before = all.snapshots.last().map(|info| info.head);
        let next = page(cx, node, volume, before).await?;
        all.more = next.more && !next.snapshots.is_empty();
        all.snapshots.extend(next.snapshots);
    }
    Ok(all)
}

async fn page(
    cx: &Arc<Context>,
    node: StoreId,
    volume: VolumeId,
    before: Option<Head>,
) -> Result<Inventory, ApiError> {
    if node == cx.me {
        return own(cx, volume, before).await;
    }
    match call_peer(cx, node, &Request::Holding { volume, before }, WITHIN).await? {
        Reply::Holding(holding) => Ok(holding),
        other => Err(ApiError::internal(format!("unexpected response: {other:?}"))),
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::{Epoch, WallTime};

    use super::*;
    use crate::rpc;

    #[test]
    fn ten_thousand_snapshots_come_in_pages_that_fit_into_a_frame() {
        let info = |seq: u64| SnapshotInfo {
            volume: VolumeId::from_bytes([255; 16]),
            head: Head::new(Epoch::new(u32::MAX, u64::MAX), seq),
            guid: [255; 16],
            parent: Some([255; 16]),
            taken_at: WallTime::from_millis(u64::MAX),
            bytes: u64::MAX,
            files: u64::MAX,
        };
        let line: Vec<SnapshotInfo> = (1..=10_000).map(info).collect();
        let (mut seen, mut before, mut more) = (Vec::new(), None, true);
        while more {
            let mut page = line.clone();
            more = cut(&mut page, before);
            before = page.last().map(|info| info.head);
            seen.extend(page.iter().map(|info| info.head.seq.0));
            let holding = Inventory { snapshots: page, more, ..Inventory::default() };
            let bytes = rpc::encode(&Reply::Holding(holding)).expect("encodes");
            assert!(
                bytes.len() < flocker_gossip::control::Kind::Agent.max_frame(),
                "{}",
                bytes.len()
            );
        }
        assert_eq!(seen, (1..=10_000).rev().collect::<Vec<u64>>());
    }
}
