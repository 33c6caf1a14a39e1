//! Which replica is to take each volume of a node that is lost or leaving. [`plan`] decides.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, StoreId, VolumeId};
use flocker_placement::succession::{Distance, Orphan, plan};
use flocker_placement::takeover::policy_allows;

use super::placement::takeover_order;
use super::{Context, colocation};

/// A plan is kept for this long. The first takeovers change the loads, and survivors hear of them at different times.
const PLAN_LIFETIME: Duration = Duration::from_secs(5);

/// The recent plans, by the node that they replace.
pub(crate) type Plans = Mutex<BTreeMap<StoreId, Plan>>;

#[derive(Debug)]
pub(crate) struct Plan {
    expires: BootTime,
    successors: BTreeMap<VolumeId, Option<StoreId>>,
}

/// The replica that goes first among equals. None does while a node of an older release would disagree.
pub(crate) fn successor(cx: &Context, volume: VolumeId, master: StoreId) -> Option<StoreId> {
    if !colocation::is_supported(cx) {
        return None;
    }
    let mut plans = locked(&cx.placement_cache.successions);
    plans.retain(|_, known| cx.now() < known.expires);
    let known = plans.get(&master).and_then(|known| known.successors.get(&volume).copied());
    if let Some(node) = known.filter(|node| node.is_none_or(|node| cx.is_live(node))) {
        return node;
    }
    // A volume that has never had a master is in no plan.
    cx.map_view().placement(&volume).filter(|placed| placed.holder == master)?;
    let successors = share_out(cx, master);
    let node = successors.get(&volume).copied().flatten();
    plans.insert(master, Plan { expires: cx.now() + PLAN_LIFETIME, successors });
    node
}

fn share_out(cx: &Context, master: StoreId) -> BTreeMap<VolumeId, Option<StoreId>> {
    let view = cx.map_view();
    let projects = colocation::all(cx);
    let mut orphans = Vec::new();
    for placed in view.placements().filter(|placed| placed.holder == master) {
        let volume = placed.volume;
        let order = takeover_order(cx, volume);
        let rank = |node: StoreId| (order(node), distance(cx, node, master));
        let may_take_over = |node: StoreId| {
            let is_near = cx.region_of(node) == cx.region_of(master);
            view.volume(&volume).is_some_and(|listed| {
                master == cx.me || policy_allows(listed.policy.failover, is_near)
            })
        };
        let mut candidates = placed.replicas.clone();
        candidates.retain(|node| *node != master && cx.is_live(*node) && may_take_over(*node));
        let best = candidates.iter().copied().map(rank).min();
        candidates.retain(|node| Some(rank(*node)) == best);
        orphans.push(Orphan {
            volume,
            candidates,
            project: projects.of_volume(volume).map(|project| &**project),
        });
    }
    plan(&orphans, cx.loads())
}

pub(crate) fn distance(cx: &Context, from: StoreId, to: StoreId) -> Distance {
    let region = cx.region_of(to);
    if region.is_none() || cx.region_of(from) != region {
        return Distance::Far;
    }
    let zone = cx.zone_of(to);
    if zone.is_some() && cx.zone_of(from) == zone { Distance::Zone } else { Distance::Region }
}
