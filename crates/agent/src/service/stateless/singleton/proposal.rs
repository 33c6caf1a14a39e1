//! Agrees on a singleton's first lease. Two leases with other voters would each allow an instance.
//!
//! A node writes its proposal, exchanges the map with a majority, and goes on only if it then sees no other lease.
//! Of two nodes that do so, at least one sees the other's proposal, and takes that up in its next attempt.

use flocker_base::{ServiceId, StoreId, VolumeId, WallTime};
use flocker_placement::voters::{MIN_VOTERS, choose_voters};
use flocker_records::annotations::SINGLETON_PROPOSAL;
use flocker_records::singletons::{self, Claim};
use flocker_tasks::spawn_blocking;

use crate::context::nodes::possible_voters;
use crate::context::{Context, barrier};

/// The nodes of which a majority must take part. One of two does not wait for the other if that has been away
/// since before the service was deployed, because it cannot know the service.
fn electorate(cx: &Context, service: ServiceId) -> Vec<StoreId> {
    let mut nodes = barrier::members(cx);
    if nodes.len() < MIN_VOTERS {
        // The id begins with the time of its creation.
        let time = service.as_bytes()[..6].iter().fold(0, |all, byte| all << 8 | u64::from(*byte));
        let age = cx.clock.wall().saturating_since(WallTime::from_millis(time));
        nodes.retain(|node| {
            let since = cx.members.borrow().nodes.get(node).map_or(cx.node.started, |it| it.since);
            cx.is_live(*node) || cx.now().saturating_since(since) <= age
        });
    }
    nodes
}

/// Whether enough nodes are live for [`agree`].
pub(crate) fn is_possible(cx: &Context, service: ServiceId) -> bool {
    let nodes = electorate(cx, service);
    nodes.iter().filter(|node| cx.is_live(**node)).count() * 2 > nodes.len()
}

/// Returns the lease for which this node may campaign, unless it has to try again.
pub(crate) async fn agree(cx: &Context, service: ServiceId) -> anyhow::Result<Option<VolumeId>> {
    let view = cx.map_view();
    let generation = singletons::next_generation(&view, service);
    let mut proposals = singletons::proposals(&view, service).into_iter();
    let claim = proposals.find(|(node, _)| *node != cx.me).map_or_else(
        || {
            let voters = choose_voters(&[cx.me], &possible_voters(cx).0, &[]);
            Claim::proposal(service, generation, voters.unwrap_or_else(|| [cx.me].into()))
        },
        |(_, claim)| claim,
    );
    if let Some(change) = SINGLETON_PROPOSAL.update(&view, &(service, cx.me), &claim) {
        let map = cx.map.clone();
        spawn_blocking(move || map.edit_annotated(&[], &[change])).await??;
    }
    let has_majority = barrier::reaches_majority(cx, &electorate(cx, service)).await;
    let view = cx.map_view();
    let proposals = singletons::proposals(&view, service);
    let is_alone = singletons::newest(&view, service).is_none_or(|newest| newest.is_void(&view))
        && proposals.iter().any(|(node, _)| *node == cx.me)
        && proposals.iter().all(|(_, proposal)| *proposal == claim);
    Ok((has_majority && is_alone).then_some(claim.lease))
}
