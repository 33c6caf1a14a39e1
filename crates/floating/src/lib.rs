//! Floating addresses: runs a controller for each, and lets drains and shutdowns wait for them.
//!
//! `requests` adds and removes addresses, `records` has what the map stores and the decisions that follow from it,
//! `controller` holds one address through `interfaces`, and `diagnosis` says what is wrong.

#![allow(missing_docs, reason = "this crate is internal")]

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::nodes::possible_voters;
use flocker_base::sync::locked;
use flocker_base::{StoreId, VolumeId};
use flocker_gossip::lease::LeaseConfig;
use flocker_gossip::map::Annotation;
use flocker_gossip::model::{Transport, Voters};
use flocker_records::view::networks_of;
use flocker_tasks::{SpawnBoxed as _, spawn_blocking};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

pub mod annotations;
pub mod context;
mod controller;
pub mod diagnosis;
pub mod interfaces;
pub mod records;
pub mod requests;

use annotations::{ADDRESS, ADDRESS_REPORT};
use controller::Controller;
use interfaces::Interfaces;
use records::{Fitness, Floating, wanted_voters};

use crate::context::FloatingContext;

/// The interval of checks on what nothing announces: the expiry of a lease, and the addresses on the interfaces.
const POLL: Duration = Duration::from_millis(200);
/// How long services wait for the addresses to leave before them.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn read(cx: &Context, address: IpAddr) -> Option<Floating> {
    Floating::read(&cx.map_view(), address, &|node| cx.is_live(node))
}

pub fn all(cx: &Context) -> Vec<Floating> {
    ADDRESS.keys(&cx.map_view()).filter_map(|address| read(cx, address)).collect()
}

/// How many routes lead to a service that runs on this node.
pub(crate) fn count_local_routes(cx: &Context) -> usize {
    let mut local = BTreeSet::from_iter(locked(&cx.services.instances).iter().map(|it| it.service));
    local.extend(cx.network.report.borrow().endpoints.iter().map(|endpoint| endpoint.service));
    cx.map_view().routes().filter(|route| local.contains(&route.service)).count()
}

pub(crate) fn has_udp_routes(cx: &Context) -> bool {
    networks_of(&cx.map_view()).published().any(|(.., port)| port.transport == Transport::Udp)
}

/// The voters for a lease of this node. `None` while too few nodes respond.
pub(crate) fn voters(cx: &Context, present: &[StoreId]) -> Option<Voters> {
    let (live, total) = possible_voters(cx);
    wanted_voters(cx.me, live, total, present)
}

/// Waits briefly until nodes that are fitter than this serve the addresses that this node holds.
pub async fn until_left(cx: &FloatingContext, fitness: Fitness) {
    let held = || locked(&cx.held).clone();
    let is_leaving = |address: &IpAddr| match read(cx, *address) {
        Some(floating) if !cx.removed.is_set() => {
            floating.should_leave(cx.me, fitness)
                && (held().contains(address) || floating.depends_on(cx.me))
        }
        _ => held().contains(address),
    };
    let (addresses, deadline) = (held(), cx.now() + HANDOVER_TIMEOUT);
    while addresses.iter().any(is_leaving) && cx.now() < deadline {
        sleep(POLL / 4).await;
    }
}

pub async fn run(
    cx: Arc<FloatingContext>,
    interfaces: Arc<dyn Interfaces>,
    timing: LeaseConfig,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let (mut map, mut running, mut tasks) = (cx.map.watch(), BTreeSet::new(), JoinSet::new());
    while !stop.is_cancelled() {
        let view = Arc::clone(&map.borrow_and_update());
        let reported = ADDRESS_REPORT.keys(&view).filter(|(_, node)| *node == cx.me);
        let known = Vec::from_iter(ADDRESS.keys(&view).chain(reported.map(|(address, _)| address)));
        for address in known {
            let wanted = read(&cx, address).filter(|floating| floating.nodes.contains(&cx.me));
            let report = ADDRESS_REPORT.readable(&view, &(address, cx.me));
            if (wanted.is_none() && report.is_none()) || !running.insert(address) {
                continue;
            }
            let lease = wanted.as_ref().map(|floating| floating.spec.lease);
            let former = report.map(|report| report.lease).filter(|old| Some(*old) != lease);
            let controller =
                wanted.map(|floating| Controller::new(&cx, &interfaces, &timing, &floating));
            let (cx, stop) = (Arc::clone(&cx), stop.clone());
            tasks.spawn_boxed(async move {
                if let Some(former) = former {
                    cx.leases.forget(former);
                    release(&cx, former).await;
                    store(&cx, ADDRESS_REPORT.remove(&(address, cx.me))).await;
                }
                if let Some(controller) = controller {
                    controller.run(&stop).await;
                }
                address
            });
        }
        tokio::select! {
            () = stop.cancelled() => {}
            changed = map.changed() => changed?,
            Some(ended) = tasks.join_next() => drop(running.remove(&ended?)),
        }
    }
    while tasks.join_next().await.is_some() {}
    Ok(())
}

/// The epoch ends at once, and the voters are told until they answer.
async fn release(cx: &Context, lease: VolumeId) {
    drop(timeout(POLL, cx.leases.release(lease, None)).await);
}

/// Writes on another thread, so that a slow disk delays no deadline. Callers notice a failure in the map.
async fn store(cx: &Context, change: Annotation) {
    let map = cx.map.clone();
    if let Ok(Err(error)) = spawn_blocking(move || map.edit_annotated(&[], &[change])).await {
        tracing::debug!(%error, "cannot record the state of a floating address");
        sleep(POLL).await;
    }
}
