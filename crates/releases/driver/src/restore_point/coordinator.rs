//! Runs rounds with the masters of some volumes, until all have one instant or the time is up. It keeps no state,
//! and the masters need nothing from it to resume their writers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::catalog::inventory;
use flocker_agent::context::capabilities::{self, Capability};
use flocker_agent::context::rpc_client::{call_peer, query_peer};
use flocker_agent::context::{Context, lookup};
use flocker_agent::rpc::{
    AddedRequest, Capture, Reply, Request, RoundReply, RoundStep, SnapshotCommand,
};
use flocker_base::{StoreId, VolumeId, WallTime};
use flocker_gossip::map::MapView;
use flocker_replicate::Guid;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::participant;
use crate::context::ReleaseContext;

/// Shorter than a master waits for the coordinator, so that one dead master does not end the others' round.
const RPC_TIMEOUT: Duration = Duration::from_millis(1500);
/// Volumes that are prepared take no periodic snapshots while they wait for the others.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(30);
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(120);
/// The first pause before a round is repeated, and the interval at which a node of an old release is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How many requests for a master's results may go unanswered.
const MAX_UNANSWERED: u32 = 3;

pub(super) struct Outcome {
    pub(super) captures: BTreeMap<VolumeId, Capture>,
    /// The time and the map at the common instant.
    pub(super) taken: WallTime,
    pub(super) view: Arc<MapView>,
}

pub(super) async fn run(
    cx: &Arc<ReleaseContext>,
    volumes: &[VolumeId],
    patience: Duration,
) -> Outcome {
    let deadline = cx.now() + patience;
    let mut backoff = POLL_INTERVAL;
    loop {
        let have_masters =
            || volumes.iter().all(|id| lookup::master(cx, *id).is_ok()).then_some(());
        let mut changes = cx.local_changes().and(cx.members.clone());
        changes.until(deadline.saturating_since(cx.now()), have_masters).await;
        // A round that outlasts the deadline is followed by one more, for which it has left little to do.
        let is_last = cx.now() >= deadline;
        let outcome = Box::pin(attempt(cx, volumes)).await;
        if is_last || outcome.captures.values().all(|capture| !capture.may_retry) {
            return outcome;
        }
        // The jitter separates two coordinators.
        let wait = backoff + backoff * u32::from(cx.guid()[0]) / 128;
        sleep(wait.min(deadline.saturating_since(cx.now()))).await;
        backoff *= 2;
    }
}

async fn attempt(cx: &Arc<ReleaseContext>, volumes: &[VolumeId]) -> Outcome {
    let mut captures = BTreeMap::new();
    let mut masters: BTreeMap<StoreId, Vec<VolumeId>> = BTreeMap::new();
    let mut on_old_nodes = Vec::new();
    for &volume in volumes {
        let Ok(master) = lookup::master(cx, volume) else {
            captures.insert(volume, Capture::transient("it had no master"));
            continue;
        };
        let silent = format!("its master {} did not answer in time", cx.name_of(master));
        captures.insert(volume, Capture::transient(silent));
        if capabilities::lacks(cx, master, Capability::RestorePoints) {
            on_old_nodes.push(on_old_node(cx, master, volume));
        } else {
            masters.entry(master).or_default().push(volume);
        }
    }
    captures.extend(join_all(on_old_nodes).await);

    let round = cx.guid();
    let prepared = prepare(cx, round, masters).await;
    let replies =
        join_all(prepared.iter().map(|node| ask(cx, *node, round, RoundStep::Freeze))).await;
    let taken = cx.clock.wall();
    let view = cx.map_view();
    // A master whose answer is missing may freeze after the others have thawed, so its results must not count.
    let mut thawing = Vec::new();
    for (node, reply) in prepared.into_iter().zip(replies) {
        if reply == Some(RoundReply::Done) {
            thawing.push(thaw(cx, node, round));
        }
    }
    captures.extend(join_all(thawing).await.into_iter().flatten());
    Outcome { captures, taken, view }
}

/// Returns the masters that still answer. Those that are ready are asked too, which keeps them waiting.
async fn prepare(
    cx: &Arc<ReleaseContext>,
    round: Guid,
    mut masters: BTreeMap<StoreId, Vec<VolumeId>>,
) -> Vec<StoreId> {
    let deadline = cx.now() + PREPARE_TIMEOUT;
    loop {
        let asked = masters.clone().into_iter();
        let replies =
            join_all(asked.map(|(node, own)| ask(cx, node, round, RoundStep::Prepare(own)))).await;
        let is_pending = replies.contains(&Some(RoundReply::Pending));
        let mut replies = replies.into_iter();
        masters.retain(|_, _| {
            matches!(replies.next().flatten(), Some(RoundReply::Pending | RoundReply::Done))
        });
        if !is_pending || cx.now() >= deadline {
            return masters.into_keys().collect();
        }
    }
}

async fn thaw(cx: &Arc<ReleaseContext>, node: StoreId, round: Guid) -> Vec<(VolumeId, Capture)> {
    let deadline = cx.now() + SNAPSHOT_TIMEOUT;
    let mut unanswered = 0;
    while cx.now() < deadline && unanswered < MAX_UNANSWERED {
        match ask(cx, node, round, RoundStep::Thaw).await {
            Some(RoundReply::Captured(captures)) => return captures,
            Some(RoundReply::Pending) => {}
            _ => unanswered += 1,
        }
    }
    Vec::new()
}

async fn ask(
    cx: &Arc<ReleaseContext>,
    node: StoreId,
    round: Guid,
    step: RoundStep,
) -> Option<RoundReply> {
    if node == cx.me {
        return Some(participant::answer(cx, round, step).await);
    }
    query_peer(cx, node, &AddedRequest::RestorePoint(round, step), RPC_TIMEOUT).await
}

async fn on_old_node(cx: &Arc<Context>, master: StoreId, volume: VolumeId) -> (VolumeId, Capture) {
    let snapshot = timeout(SNAPSHOT_TIMEOUT, ordinary_snapshot(cx, master, volume)).await;
    let fault = format!("its master {} runs a release before 0.4.0", cx.name_of(master));
    (volume, Capture { snapshot: snapshot.ok().flatten(), ..Capture::failed(fault) })
}

async fn ordinary_snapshot(cx: &Arc<Context>, master: StoreId, volume: VolumeId) -> Option<Guid> {
    let order = Request::Order(SnapshotCommand::Snapshot { volume });
    let Ok(Reply::Started { operation }) = call_peer(cx, master, &order, RPC_TIMEOUT).await else {
        return None;
    };
    loop {
        sleep(POLL_INTERVAL).await;
        match call_peer(cx, master, &Request::WatchOrder { operation, from: 0 }, RPC_TIMEOUT).await
        {
            Ok(Reply::OrderProgress { outcome: None, .. }) => {}
            Ok(Reply::OrderProgress { outcome: Some(Ok(_)), .. }) => break,
            _ => return None,
        }
    }
    Some(inventory::snapshots(cx, master, volume).await.ok()?.first()?.guid)
}
