//! Waits, for a bounded time, until this node and its reachable peers have each other's changes to the map.
//!
//! Maps only grow. So if two nodes have each had the same root at some time since the barrier began, each has all
//! that the other had before.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker_api::{ApiError, ErrorCode};
use flocker_base::StoreId;
use flocker_gossip::map::MapView;
use flocker_gossip::map::tree::Hash;
use flocker_placement::repair::Presence;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::Context;
use super::capabilities::{Capability, lacks};
use super::nodes::nodes;
use super::rpc_client::query_peer;
use crate::rpc::AddedRequest;
use crate::state::operation_records::{self, Record};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a peer delays its answer for changes that are on their way to it.
const PUSH_DELAY: Duration = Duration::from_millis(30);
/// Maps that keep changing may never be equal. After this time, equal [`digest`]s suffice.
const EQUAL_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for the maps to be repaired after a partition.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(10);
/// For so long after its start, an agent also asks the nodes that it has not heard from.
const DISCOVERY_PERIOD: Duration = Duration::from_secs(5);

/// A peer's answer to [`AddedRequest::Barrier`].
#[derive(Serialize, Deserialize)]
pub struct Answer {
    claims: Vec<Record>,
    root: Hash,
    /// `None` if there is no reason to wait for this peer.
    digest: Option<Hash>,
}

pub async fn answer(cx: &Context, root: Hash) -> Answer {
    // Read first, so that the map has all changes of the operations that have ended.
    let claims = cx.operations.claims();
    let is_equal = || (cx.map.root() == root).then_some(());
    if cx.map_changes().until(PUSH_DELAY, is_equal).await.is_some() {
        return Answer { claims, root, digest: None };
    }
    let view = cx.map_view();
    Answer { claims, root: view.root(), digest: can_merge(cx).then(|| digest(&view)) }
}

fn can_merge(cx: &Context) -> bool {
    cx.map.has_room() && cx.map_view().quarantined().next().is_none()
}

/// A hash of those parts of the map that only commands change.
fn digest(view: &MapView) -> Hash {
    let projects: Vec<_> = view.projects().map(|listed| &listed.spec).collect();
    let services: Vec<_> = view.services().map(|listed| &listed.spec).collect();
    let records = operation_records::all(view);
    let steps: Vec<_> =
        records.iter().map(|stored| (stored.record.id, &stored.record.step)).collect();
    let releases: Vec<_> =
        projects.iter().map(|own| flocker_releases_core::requested(view, &own.name)).collect();
    let bytes = postcard::to_stdvec(&(projects, services, steps, releases)).unwrap_or_default();
    *blake3::hash(&bytes).as_bytes()
}

/// The barrier with all reachable peers.
pub async fn catch_up(cx: &Context) {
    exchange(cx, reachable(cx)).await;
}

/// The same. Returns whether at least half of all nodes took part, or are live and too old to.
pub async fn reaches_half(cx: &Context) -> bool {
    let answers = exchange(cx, reachable(cx)).await;
    is_half(cx, &answers)
}

/// The barrier with the live ones of these nodes, of which this is one. Returns whether more than half of them have had
/// the same map as this one.
pub async fn reaches_majority(cx: &Context, nodes: &[StoreId]) -> bool {
    let peers = nodes.iter().copied().filter(|node| *node != cx.me && cx.is_live(*node));
    let answers = join_all(peers.map(|peer| with_peer(cx, peer))).await;
    let equal = answers.into_iter().flatten().filter(|(_, is_equal)| *is_equal).count();
    (equal + 1) * 2 > nodes.len()
}

fn is_half(cx: &Context, answers: &BTreeMap<StoreId, Vec<Record>>) -> bool {
    let all = members(cx);
    let reached = all.iter().filter(|node| {
        **node == cx.me
            || answers.contains_key(*node)
            || (cx.is_live(**node) && lacks(cx, **node, Capability::Operations))
    });
    reached.count() * 2 >= all.len()
}

/// The barrier with all nodes, even suspected ones, before a command concludes that it has nothing to do.
pub async fn require_current(cx: &Context) -> Result<(), ApiError> {
    let all = members(cx);
    let answers = exchange(cx, all.clone()).await;
    let why = if !is_half(cx, &answers) {
        "it cannot reach most nodes"
    } else if all.len() > 1 && !cx.map.has_room() {
        "its disk is full"
    } else {
        return Ok(());
    };
    let text = format!("{} finds nothing to do, but may have missed changes: {why}", cx.name);
    Err(ApiError::new(ErrorCode::Busy, text).hint("run the command on another node"))
}

/// The nodes that have not been removed, with this one.
pub(crate) fn members(cx: &Context) -> Vec<StoreId> {
    let present = nodes(cx).into_iter().filter(|node| node.presence != Presence::Removed);
    present.map(|node| node.candidate.store).collect()
}

pub(super) fn reachable(cx: &Context) -> Vec<StoreId> {
    let is_new = cx.now().saturating_since(cx.node.started) < DISCOVERY_PERIOD;
    let mut all = members(cx);
    all.retain(|node| cx.is_live(*node) || (is_new && !cx.is_suspected(*node)));
    all
}

/// The barrier with these nodes. Returns the claims of each peer that has answered.
pub(crate) async fn exchange(
    cx: &Context,
    mut peers: Vec<StoreId>,
) -> BTreeMap<StoreId, Vec<Record>> {
    peers.retain(|peer| *peer != cx.me && !lacks(cx, *peer, Capability::Operations));
    let answers = join_all(peers.clone().into_iter().map(|peer| with_peer(cx, peer))).await;
    peers.into_iter().zip(answers).filter_map(|(peer, answer)| Some((peer, answer?.0))).collect()
}

/// Returns the peer's claims, and whether it has had the same map as this node.
async fn with_peer(cx: &Context, peer: StoreId) -> Option<(Vec<Record>, bool)> {
    let began = cx.now();
    let mut claims = None;
    let mut own_roots = BTreeSet::new();
    let mut peer_roots = BTreeSet::new();
    loop {
        let root = cx.map.root();
        let request = AddedRequest::Barrier(root);
        let Some(answer) = query_peer::<Answer>(cx, peer, &request, ANSWER_TIMEOUT).await else {
            return claims.map(|claims| (claims, false));
        };
        // Later claims do not matter: their owners see those of this node.
        claims = claims.or(Some(answer.claims));
        own_roots.extend([root, cx.map.root()]);
        peer_roots.insert(answer.root);
        let waited = cx.now().saturating_since(began);
        let is_equal = !own_roots.is_disjoint(&peer_roots);
        if is_equal
            || answer.digest.is_none()
            || !can_merge(cx)
            || (waited >= EQUAL_TIMEOUT && answer.digest == Some(digest(&cx.map_view())))
            || waited >= REPAIR_TIMEOUT
        {
            return claims.map(|claims| (claims, is_equal));
        }
        sleep(waited / 8).await;
    }
}
