//! Which nodes hold a volume's replicas, and which of them are failover candidates.

use flocker_base::StoreId;
use flocker_gossip::model::{Placement, VolumeSpec};
use flocker_placement::takeover::{Freshness, Occasion};

use super::Context;
use super::takeover::peer_can_take_over;

/// The stores that hold copies of the volume, or are to.
pub fn replica_nodes<'a>(spec: &'a VolumeSpec, placement: Option<&'a Placement>) -> &'a [StoreId] {
    placement.map_or(&spec.birth.replicas, |p| &p.replicas)
}

/// Whether another live node holds a copy, could run the service, and would lead if this one gave up.
pub(crate) fn has_failover_candidate(
    cx: &Context,
    spec: &VolumeSpec,
    placement: Option<&Placement>,
) -> bool {
    failover_candidates(cx, spec, placement).next().is_some()
}

/// Those nodes, in no order. What Docker's own containers use here is nobody's to take.
pub(crate) fn failover_candidates<'a>(
    cx: &Context,
    spec: &'a VolumeSpec,
    placement: Option<&'a Placement>,
) -> impl Iterator<Item = StoreId> {
    let is_mounted = cx.docker_volumes.has_mounted(spec.id);
    let occasion = Occasion::Failover(spec.policy.failover);
    // A handover brings the replica up to date, and in an election the voters judge it.
    replica_nodes(spec, placement).iter().copied().filter(move |store| {
        !is_mounted
            && *store != cx.me
            && peer_can_take_over(cx, (spec.id, *store), Freshness::Fresh, occasion)
    })
}
