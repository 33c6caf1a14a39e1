//! Which nodes hold a volume's replicas, and which of them are failover candidates.

use flocker_base::StoreId;
use flocker_gossip::model::{Failover, Placement, ServiceSpec, VolumeSpec};

use super::Context;
use super::nodes::has_docker;

/// The stores that hold copies of the volume, or are to.
pub(crate) fn replica_nodes<'a>(
    spec: &'a VolumeSpec,
    placement: Option<&'a Placement>,
) -> &'a [StoreId] {
    placement.map_or(&spec.birth.replicas, |p| &p.replicas)
}

/// Whether another live node holds a copy, could run the service, and would lead if this one gave up.
pub(crate) fn has_failover_candidate(
    cx: &Context,
    spec: &VolumeSpec,
    placement: Option<&Placement>,
    service: Option<&ServiceSpec>,
) -> bool {
    failover_candidates(cx, spec, placement, service).next().is_some()
}

/// Those nodes, in no order. What Docker's own containers use here is nobody's to take.
pub(crate) fn failover_candidates<'a>(
    cx: &Context,
    spec: &'a VolumeSpec,
    placement: Option<&'a Placement>,
    service: Option<&ServiceSpec>,
) -> impl Iterator<Item = StoreId> {
    let contained = service.is_some_and(|s| s.engine.container().is_some());
    let is_mounted = cx.docker_volumes.has_mounted(spec.id);
    replica_nodes(spec, placement).iter().copied().filter(move |s| {
        let near = || cx.region_of(*s).as_ref() == Some(&cx.region);
        let would = match spec.policy.failover {
            Failover::Auto => true,
            Failover::InRegion => near(),
            Failover::Manual => false,
        };
        let able = || !contained || has_docker(cx, *s);
        would && !is_mounted && *s != cx.me && cx.is_live(*s) && able()
    })
}
