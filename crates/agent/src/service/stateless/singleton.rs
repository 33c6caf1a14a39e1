//! Keeps a second instance of a worker from running. It starts only under a lease, and the guard freezes it
//! before another node can win that lease.
//!
//! ```text
//!   share ─▶ lease::next ─▶ propose, campaign, record ─▶ this node's claim ─▶ start, the guard's deadline
//! ```

use flocker_base::sync::locked;
use flocker_base::{BootTime, Epoch, ServiceId, StoreId, VolumeId};
use flocker_gossip::model::ServiceSpec;
use flocker_records::annotations::{SINGLETON, SINGLETON_FENCING};
pub use flocker_records::singletons::{is_singleton, needs_lease};

pub(super) mod lease;
pub(super) mod proposal;

use crate::context::Context;
use crate::context::capabilities::{Capability, lacks};

/// The lease under which the service may run on this node now.
pub fn valid_lease(cx: &Context, service: ServiceId) -> Option<VolumeId> {
    let claim = locked(&cx.services.stateless.state).claims.get(&service).cloned()?;
    let held = cx.lease(claim.lease)?.held?;
    (claim.holds && held.epoch == claim.epoch && !held.frozen && cx.now() < held.until)
        .then_some(claim.lease)
}

/// Whether the service's instance here is frozen, because its lease is late or lost.
pub fn is_frozen(cx: &Context, service: ServiceId) -> bool {
    let holds =
        locked(&cx.services.stateless.state).claims.get(&service).is_some_and(|claim| claim.holds);
    holds && valid_lease(cx, service).is_none() && needs_lease(&cx.map_view(), service)
}

/// Until when the instances here may run, by their ids. That gives a deadline to one that started without a lease,
/// and takes it from one whose service is not a singleton any more.
pub(crate) fn deadlines(cx: &Context, now: BootTime) -> Vec<(ServiceId, BootTime)> {
    let view = cx.map_view();
    let state = locked(&cx.services.stateless.state);
    let deadlines = state.own.iter().filter_map(|(id, own)| {
        let claim = state.claims.get(&own.service)?;
        if !needs_lease(&view, own.service) {
            return Some((*id, BootTime::NEVER));
        }
        let until = cx.leases.holds(claim.lease, claim.epoch, now).filter(|_| claim.holds)?;
        Some((*id, until))
    });
    deadlines.collect()
}

/// Another node that may run the singleton, whatever the lease says.
pub(super) fn rival(cx: &Context, service: ServiceId) -> Option<StoreId> {
    let view = cx.map_view();
    let is_leased = needs_lease(&view, service);
    let holds = valid_lease(cx, service).is_some();
    let is_rival = |node: StoreId| {
        let said = locked(&cx.services.stateless.state)
            .peer_reports
            .get(&node)
            .map(|report| (report.runs.iter().any(|runs| runs.service == service), report.takes));
        let is_known = cx.members.borrow().nodes.contains_key(&node)
            || SINGLETON_FENCING.contains(&view, &node);
        let is_old = !is_known || lacks(cx, node, Capability::Keeping);
        match said {
            // It has yet to stop its instance.
            Some((runs, _)) if cx.is_live(node) => runs,
            _ if !is_leased => false,
            // An instance that started without a lease has no deadline until its node has won one.
            Some((true, _)) => {
                let claim = SINGLETON.readable(&view, &(service, node));
                is_old || claim.is_none_or(|claim| claim.epoch == Epoch::ZERO)
            }
            // It may have started one since, unless it was leaving or saw that this node ran it.
            Some((false, takes)) => is_old && takes && !holds,
            None => is_old && !holds,
        }
    };
    let mut nodes = view.nodes().map(|listed| &listed.spec);
    nodes
        .find(|node| node.store != cx.me && !node.removed && !node.witness && is_rival(node.store))
        .map(|node| node.store)
}

/// Whether an instance of the service may start here, as far as other instances are concerned.
pub(super) fn may_start(cx: &Context, service: &ServiceSpec) -> bool {
    let view = cx.map_view();
    (!is_singleton(&view, service) || rival(cx, service.id).is_none())
        && (!needs_lease(&view, service.id) || valid_lease(cx, service.id).is_some())
}
