//! Agrees on a singleton's first lease. Two leases with other voters would each allow an instance.
//!
//! A node announces a ballot, and then proposes the last lease that anyone has proposed, or else its own. It exchanges
//! the map with a majority after each step. The lease is chosen if it then sees no later ballot: the node of such a
//! ballot will see this lease, and propose it too.

use flocker_base::{ServiceId, StoreId, WallTime};
use flocker_placement::voters::{MIN_VOTERS, choose_voters};
use flocker_records::annotations::SINGLETON_PROPOSAL;
use flocker_records::singletons::{self, Claim, Proposal};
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
pub(crate) async fn agree(cx: &Context, service: ServiceId) -> anyhow::Result<Option<Claim>> {
    let view = cx.map_view();
    if singletons::newest(&view, service).is_some_and(|newest| !newest.is_void(&view)) {
        return Ok(None);
    }
    let generation = singletons::next_generation(&view, service);
    let last = singletons::last_ballot(&view, service);
    let ballot = last.map_or(0, |(ballot, _)| ballot.saturating_add(1));
    let lease = SINGLETON_PROPOSAL.readable(&view, &(service, cx.me)).and_then(|own| own.lease);
    if !announce(cx, service, generation, Proposal { ballot, lease }).await? {
        return Ok(None);
    }
    let claim =
        singletons::last_proposed(&cx.map_view(), service, generation).unwrap_or_else(|| {
            let voters = choose_voters(&[cx.me], &possible_voters(cx).0, &[]);
            Claim::proposal(service, generation, voters.unwrap_or_else(|| [cx.me].into()))
        });
    let lease = Some((ballot, claim.clone()));
    let is_chosen = announce(cx, service, generation, Proposal { ballot, lease }).await?;
    Ok(is_chosen.then_some(claim))
}

/// Returns whether a majority has the proposal, and knows neither a later ballot nor a lease of this generation.
async fn announce(
    cx: &Context,
    service: ServiceId,
    generation: u32,
    proposal: Proposal,
) -> anyhow::Result<bool> {
    let change = SINGLETON_PROPOSAL.set(&(service, cx.me), &proposal);
    let map = cx.map.clone();
    spawn_blocking(move || map.edit_annotated(&[], &[change])).await??;
    let has_majority = Box::pin(barrier::reaches_majority(cx, &electorate(cx, service))).await;
    let view = cx.map_view();
    Ok(has_majority
        && singletons::last_ballot(&view, service) == Some((proposal.ballot, cx.me))
        && singletons::next_generation(&view, service) == generation)
}
