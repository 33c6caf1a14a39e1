//! Takes a member's volume from a node that is gone. That node is the only voter, so this needs a forced
//! promotion, which half of the nodes must hear of first.

use std::time::Duration;

use flocker_agent::context::replicas::replica_nodes;
use flocker_agent::context::{Context, barrier, error};
use flocker_agent::volume::emptying;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Epoch, StoreId, VolumeId};
use flocker_gossip::lease::{CampaignFailure, LeaseError};
use flocker_gossip::model::{VolumeSpec, VoterConfig, Voters};
use flocker_records::annotations::REPLACEMENT_ROUND;
use flocker_records::{ensembles, generations};

/// Time to fetch newer snapshots from the other replicas.
const FETCH_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for a former voter's last promise to the lost node to expire.
const PROMISE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_millis(250);

/// The only node that may run a member: its newest known master, or the target of its last move.
pub(super) fn last_node(cx: &Context, volume: &VolumeSpec) -> StoreId {
    let handover = ensembles::handover(&cx.map_view(), volume.id).map(|(led, to)| (led.next(), to));
    let announced = cx.placement(volume.id).map(|placed| (placed.epoch, placed.holder));
    let known = [handover, cx.volumes.masters.of(volume.id), announced].into_iter().flatten();
    known.max_by_key(|(epoch, _)| *epoch).map_or(volume.birth.master, |(_, node)| node)
}

/// Prepares the promotion of a lost member's volume here. Returns its new voters if that needs force.
pub(super) async fn prepare(cx: &Context, volume: &VolumeSpec) -> Result<Option<Voters>, ApiError> {
    let lost = last_node(cx, volume);
    if ensembles::member_with(&cx.map_view(), volume.id).is_none() || cx.is_live(lost) {
        return Ok(None);
    }
    let Some(voters) = cx.lease(volume.id).map(|lease| lease.config) else { return Ok(None) };
    Box::pin(fetch_newest(cx, volume, &voters)).await;
    let live = voters.members().into_iter().filter(|voter| cx.is_live(*voter));
    if voters.is_quorum(&live.collect()) {
        return Ok(None);
    }

    require_half(cx, volume).await?;
    let round = next_round(cx, volume.id);
    let claim = REPLACEMENT_ROUND.set(&(volume.id, cx.me), &round);
    cx.map.edit_annotated(&[], &[claim]).map_err(|failure| error::of_map(&failure))?;
    require_half(cx, volume).await?;
    if next_round(cx, volume.id) != round || last_node(cx, volume) != lost || cx.is_live(lost) {
        let text = format!(
            "volume {} was not promoted: {} is back, or another node is taking its place",
            volume.name,
            cx.name_of(lost)
        );
        return Err(ApiError::new(ErrorCode::Busy, text).hint("see flocker status"));
    }
    cx.leases.raise_seen(volume.id, generations::before_round(round));
    Ok(Some([cx.me].into()))
}

/// Unlike an election, a forced promotion does not wait for a promise to expire. So it is repeated.
pub(super) async fn force(
    cx: &Context,
    volume: VolumeId,
    voters: &Voters,
) -> Result<Epoch, LeaseError> {
    let deadline = cx.now() + PROMISE_TIMEOUT;
    loop {
        match cx.leases.promote(volume, Some(voters.clone())).await {
            Err(LeaseError::NotPromoted { why: CampaignFailure::Held { holder, .. }, .. })
                if !cx.is_live(holder) && cx.now() < deadline => {}
            outcome => return outcome,
        }
        tokio::time::sleep(RETRY).await;
    }
}

fn next_round(cx: &Context, volume: VolumeId) -> u16 {
    let view = cx.map_view();
    let others = view.nodes().filter(|node| node.store != cx.me);
    let claimed =
        others.filter_map(|node| REPLACEMENT_ROUND.readable(&view, &(volume, node.store)));
    let seen = cx.lease(volume).map_or(Epoch::ZERO, |lease| lease.max_epoch_seen);
    generations::next_round(seen, claimed)
}

/// From the smaller side of a partition, a healthy member looks lost.
async fn require_half(cx: &Context, volume: &VolumeSpec) -> Result<(), ApiError> {
    if Box::pin(barrier::reaches_half(cx)).await {
        return Ok(());
    }
    let text = format!(
        "volume {} was not promoted: {} reaches fewer than half of the nodes, so its member may \
         still be running",
        volume.name, cx.name
    );
    Err(ApiError::new(ErrorCode::Fenced, text)
        .hint("if the others are permanently lost: flocker recover --dry-run"))
}

/// A member that starts empty needs no snapshot, but a voter refuses a candidate that lacks its own.
async fn fetch_newest(cx: &Context, volume: &VolumeSpec, voters: &VoterConfig) {
    if cx.volumes.promoted.epoch(volume.id).is_some() {
        return;
    }
    let needs_data = !emptying::keeps_nothing(cx, volume.id);
    let mut sources = replica_nodes(volume, cx.placement(volume.id).as_ref()).to_vec();
    sources.retain(|node| {
        *node != cx.me && cx.is_live(*node) && (needs_data || voters.members().contains(node))
    });
    let deadline = cx.now() + FETCH_TIMEOUT;
    for source in sources {
        let left = deadline.saturating_since(cx.now());
        if let Err(error) = cx.replicator.fetch(volume.id, source, left).await {
            tracing::info!(%error, volume = %volume.name, "fetched no newer snapshot");
        }
    }
}
