//! Keeps the directory up to date with the map and the nodes' containers, and the router with the directory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, ServiceId, StoreId};
use flocker_gossip::membership::Liveness;
use flocker_network::router::route_fixed_addresses;
use flocker_network::rules::Rules;
use flocker_network::{Endpoint, Service, kernel, neighbours};
use flocker_plan::model::Decode as _;
use flocker_records::generations::Owners;
use flocker_records::instance::{Condition, Health};
use flocker_records::isolation;
use flocker_records::lifecycle::Phase;
use tokio::sync::Notify;

use super::gateways::{Applied, Gateways, release_flows, self_routing};
use super::peers::Reporters;
use super::probes;
use crate::context::Context;
use crate::context::capabilities::Capability;
use crate::state::network::Stage;
use crate::state::runs::one_off;
use flocker_records::directory;

/// The longest time between two passes: a container settles, and a silent node is given up, by time alone.
const TICK: Duration = Duration::from_secs(1);
/// The interval of checks that no event announces.
const SWEEP: Duration = Duration::from_secs(5);
/// The containers of a node that is unreachable for this long are gone, and connections to them are reset.
const LOST_AFTER: Duration = Duration::from_secs(30);
const MAX_REPORTED_ROUTES: usize = 4096;

/// The other nodes, as far as the directory depends on them.
#[derive(Default, PartialEq)]
struct Nodes {
    /// Those whose reports count, and whether each is live.
    present: BTreeMap<StoreId, bool>,
    /// The live ones that accept reports.
    listening: BTreeSet<StoreId>,
    has_old: bool,
}

impl Nodes {
    fn of(cx: &Context) -> Self {
        let mut nodes = Self::default();
        if cx.now() < cx.node.started + LOST_AFTER {
            // Membership may not have heard of them yet.
            nodes.present.extend(cx.network.peers.borrow().keys().map(|it| (*it, true)));
        }
        for (store, member) in
            cx.members.borrow().nodes.iter().filter(|(store, _)| **store != cx.me)
        {
            let (is_live, is_new) = (
                member.liveness == Liveness::Live,
                Capability::Network.is_in(&member.facts.version),
            );
            if is_live || cx.now().saturating_since(member.since) < LOST_AFTER {
                nodes.present.insert(*store, is_live);
                nodes.has_old |= !is_new;
            }
            nodes.listening.extend((is_live && is_new).then_some(*store));
        }
        nodes
    }
}

pub(super) async fn run(cx: Arc<Context>) -> anyhow::Result<()> {
    // Verdicts must not wait for iptables.
    let (passed, applied) = (Notify::new(), Applied::default());
    let flows = release_flows(&cx, &applied);
    tokio::try_join!(follow(&cx, &passed, &applied), install(&cx, &passed), flows).map(drop)
}

async fn follow(cx: &Arc<Context>, passed: &Notify, applied: &Applied) -> anyhow::Result<()> {
    let (mut map, mut members, mut peers) =
        (cx.map.watch(), cx.members.clone(), cx.network.peers.subscribe());
    let (mut exits, mut reporters, mut nodes) =
        (cx.engine.exits(), Reporters::default(), Nodes::default());
    let (mut next_sweep, mut services, mut is_stale) = (BootTime::default(), None, true);
    let (mut gateways, mut reports) = (Gateways::default(), cx.network.report.subscribe());
    // A cluster without Docker has no use for a directory.
    while !cx.docker.answers()
        && cx.network.local().containers.is_empty()
        && peers.borrow().is_empty()
        && cx.network.router.borrow().is_none()
    {
        drop(tokio::time::timeout(SWEEP, cx.network.woken.notified()).await);
    }
    loop {
        if cx.now() >= next_sweep {
            next_sweep = cx.now() + SWEEP;
            sweep(cx).await;
        }
        let before = std::mem::replace(&mut nodes, Nodes::of(cx));
        cx.network.has_old_nodes.store(nodes.has_old, Ordering::Relaxed);
        services.take_if(|_| map.borrow_and_update().has_changed());
        report(cx);
        is_stale |= reports.borrow_and_update().has_changed();
        if is_stale || services.is_none() || nodes != before {
            is_stale = false;
            publish(cx, services.get_or_insert_with(|| list_services(cx)).clone(), &nodes);
        }
        assign_addresses(cx);
        gateways.sync(cx, applied);
        reporters.sync(cx, &nodes.listening);
        passed.notify_one();
        tokio::select! {
            () = cx.network.woken.notified() => {}
            changed = map.changed() => services = changed.map(|()| None)?,
            changed = peers.changed() => is_stale = changed.map(|()| true)?,
            changed = members.changed() => changed?,
            _exit = exits.recv() => cx.network.prune(),
            () = tokio::time::sleep(TICK) => {}
        }
    }
}

fn list_services(cx: &Context) -> BTreeMap<ServiceId, Service> {
    let view = cx.map_view();
    let mut services =
        directory::services(view.projects().map(|it| &it.spec), view.services().map(|it| &it.spec));
    isolation::separate(&view, &mut services);
    for (id, service) in &mut services {
        // The clients of a member that is down must turn to another at once.
        service.is_expected = view.service(id).is_none_or(|it| {
            !it.stopped
                && it.options().ensemble().is_none()
                && !matches!(cx.phase(it), Phase::Exited(_))
        });
    }
    services
}

/// Updates this node's report.
fn report(cx: &Context) {
    let containers = &mut cx.network.local().containers;
    for container in containers.iter_mut() {
        container.endpoint.state = probes::state(cx, container);
    }
    // A standby must not attract its service's traffic.
    let reported = containers
        .iter()
        .filter(|it| it.is_stateless() || matches!(it.stage, Stage::Active | Stage::Displaced));
    let endpoints = reported.map(|it| &it.endpoint);
    cx.network.report.send_if_modified(|report| {
        let is_new = !report.endpoints.iter().eq(endpoints.clone());
        if is_new {
            report.endpoints = endpoints.cloned().collect();
        }
        is_new
    });
}

fn publish(cx: &Context, mut services: BTreeMap<ServiceId, Service>, nodes: &Nodes) {
    let mut endpoints = cx.network.report.borrow().endpoints.clone();
    let mut reported = cx.network.report.borrow().neighbours.clone();
    for (store, (_, report)) in &*cx.network.peers.borrow() {
        let Some(is_live) = nodes.present.get(store) else { continue };
        reported.extend(report.neighbours.iter().cloned());
        for mut endpoint in report.endpoints.iter().cloned() {
            endpoint.state.is_stopping |= !is_live;
            endpoints.push(endpoint);
        }
    }
    shut_out_deposed(cx, &mut endpoints);
    services.values_mut().for_each(|it| it.is_unattached |= nodes.has_old);
    for endpoint in endpoints.iter().filter(|it| one_off::is_one_off(it.service)) {
        let of = services.iter().find(|(id, _)| one_off::belongs_to(endpoint.service, **id));
        let entry = of.map(|(_, service)| (endpoint.service, one_off_entry(service.clone())));
        services.extend(entry);
    }
    neighbours::merge(reported, &mut services, &mut endpoints);
    let before = cx.network.directory.borrow().clone();
    let next = before.next(cx.network.range(), services, endpoints);
    if next != *before {
        for own in &mut cx.network.local().containers {
            own.endpoint.number = next.endpoint(own.endpoint.address).map_or(0, |it| it.number);
        }
        cx.network.wake();
        // The routes come first, because the new directory releases the connections that waited for a move.
        let next = Arc::new(next);
        let set_routes = || {
            let vxlan = cx.dialer.trusted().vxlan.clone();
            vxlan.inspect(|vxlan| vxlan.set_directory(&next));
        };
        set_routes();
        cx.network.directory.send_replace(Arc::clone(&next));
        // VXLAN may have been opened in between.
        set_routes();
    }
}

/// After a forced promotion the previous instance may still run. It gets no packets, and its own are dropped.
fn shut_out_deposed(cx: &Context, endpoints: &mut Vec<Endpoint>) {
    let view = cx.map_view();
    let range = cx.network.range();
    let mut owners = Owners::default();
    for placed in view.placements().filter(|placed| placed.epoch.generation > 0) {
        for service in view.services_with(placed.volume) {
            owners.learn(range.service_address(service.id), placed.epoch, placed.holder);
        }
    }
    // A container's report can arrive before its master's announcement.
    for endpoint in endpoints.iter().filter(|one| one.address == range.service_address(one.service))
    {
        owners.learn(endpoint.address, endpoint.epoch, endpoint.node);
    }
    endpoints.retain(|endpoint| !owners.is_deposed(endpoint.address, endpoint.epoch));
    *locked(&cx.network.owners) = owners;
}

/// A one-off container is in its service's networks, but has none of its names.
fn one_off_entry(service: Service) -> Service {
    let mut entry = Service::default();
    (entry.project, entry.name) = (service.project, format!("{}-run", service.name));
    (entry.links, entry.external_links) = (service.links, service.external_links);
    entry.networks.extend(service.networks.into_keys().map(|name| (name, BTreeSet::new())));
    (entry.is_direct, entry.is_isolated) = (true, service.is_isolated);
    entry
}

/// A container that has moved or been fenced may linger here, and must not get its successor's packets.
fn assign_addresses(cx: &Context) {
    let Some(router) = cx.network.router.borrow().clone() else { return };
    let directory = cx.network.directory.borrow().clone();
    for container in &mut cx.network.local().containers {
        let (Some(joined), own) = (&container.joined, &container.endpoint) else { continue };
        let is_taken = directory
            .endpoint(own.address)
            .is_some_and(|it| it.node != cx.me && it.epoch >= own.epoch);
        if container.stage == Stage::Active && is_taken {
            router.deactivate(&joined.interface);
            container.stage = Stage::Displaced;
        } else if container.stage == Stage::Displaced
            && !is_taken
            && router.activate(&joined.interface).is_ok()
        {
            container.stage = Stage::Active;
        }
    }
}

async fn sweep(cx: &Context) {
    super::choose_range(cx, false);
    cx.network.prune();
    let mut routes = kernel::node_routes();
    routes.truncate(MAX_REPORTED_ROUTES);
    cx.network
        .report
        .send_if_modified(|report| std::mem::replace(&mut report.routes, routes) != report.routes);
    let (view, running) = (cx.map_view(), cx.engine.instances().await);
    let directory = cx.network.directory.borrow().clone();
    for instance in running {
        let service = view.service(&instance.one_of.map_or(instance.service, |it| it.service));
        let Some(service) =
            service.filter(|it| it.spec.engine.container().is_some_and(|it| it.is_bridged()))
        else {
            continue;
        };
        let is_working =
            cx.network.open_router().is_ok() && cx.network.installed.borrow().1.is_none();
        // It was started by release 0.2 or in another range, or lost its address in a partition.
        let needs_restart =
            match cx.network.local().containers.iter().find(|it| it.shim == instance.pid) {
                // Release 0.3 did not attach sandboxes, and an upgrade restarts nothing.
                None if service.spec.engine.container().is_some_and(|it| it.is_sandboxed()) => {
                    false
                }
                None => instance.started < cx.node.started && !cx.engine.is_still(instance.service),
                Some(own) => {
                    let is_taken =
                        directory.endpoint(own.endpoint.address).is_some_and(|it| it.node != cx.me);
                    !cx.network.range().contains(own.endpoint.address)
                        || (own.is_stateless() && is_taken)
                }
            };
        let runs_once = || {
            service.spec.options().job
                || flocker_records::lifecycle::tasks::runs_once(&cx.map_view(), &service.spec)
        };
        if !needs_restart || !is_working || runs_once() || !cx.docker.answers() {
            continue;
        }
        tracing::info!(service = %service.spec.name, "restarting a container that has no valid cluster address");
        if instance.one_of.is_none() {
            cx.services.readiness.restart(instance.service);
            cx.wake.for_volume(instance.volume);
        } else if let Some(own) =
            locked(&cx.services.stateless.state).own.get_mut(&instance.service)
        {
            own.condition = Condition { health: Health::Expired, ..own.condition };
            cx.services.stateless.wake();
        }
    }
}

/// Installs the rules first, so that a name never resolves to an address that they refuse.
async fn install(cx: &Context, passed: &Notify) -> anyhow::Result<()> {
    let router = super::router(cx).await?;
    let recognizes_node = router
        .recognize_node()
        .inspect_err(|error| {
            tracing::warn!("the node cannot reach its containers' bridge addresses: {error}");
        })
        .is_ok();
    let (mut rules, mut inputs) = (None, None);
    loop {
        passed.notified().await;
        let (directory, is_crowded) = (cx.network.directory.borrow().clone(), router.is_crowded());
        let vxlan = cx.dialer.trusted().vxlan.clone();
        let owners = locked(&cx.network.owners).clone();
        let limits = (is_crowded, owners, vxlan.and_then(|it| it.mtu()));
        if inputs.as_ref().is_some_and(|(known, local, known_limits)| {
            Arc::ptr_eq(known, &directory)
                && *local == *cx.network.local()
                && *known_limits == limits
        }) {
            continue;
        }
        let local = cx.network.local().clone();
        let attached = local.containers.iter().filter_map(|it| Some((it, it.joined.as_ref()?)));
        let interfaces = attached
            .clone()
            .map(|(it, joined)| (joined.interface.clone(), it.endpoint.service, it.is_internal));
        let mut next = Rules::of(&directory, &interfaces.collect::<Vec<_>>(), is_crowded);
        for (_, joined) in attached.clone().filter(|(container, _)| container.is_isolated) {
            next.isolate(&joined.interface);
        }
        if recognizes_node {
            next.admit_node();
        }
        local.ambassadors.keys().for_each(|id| next.admit_ambassador(&directory, *id));
        let (_, owners, vxlan_mtu) = &limits;
        owners.senders().for_each(|(address, node)| next.restrict_sender(address, node));
        vxlan_mtu.inspect(|mtu| next.limit_vxlan(*mtu));
        let routing = self_routing(cx);
        for (own, joined) in attached.clone().filter(|(_, joined)| !joined.is_sandboxed) {
            let own = own.endpoint.service;
            if routing.iter().any(|id| own == *id || one_off::belongs_to(own, *id)) {
                next.hold_outgoing(&joined.interface);
            }
            // The container may have exited, or taken its interface down.
            drop(route_fixed_addresses(&directory, joined.pid, &joined.interface));
        }
        let shims = attached.map(|(it, _)| it.shim).collect();
        let outcome = router
            .install(&next, rules.as_ref())
            .await
            .and_then(|()| cx.network.save(&local, &directory));
        let failure =
            outcome.err().map(|error| format!("cannot configure the containers' router: {error}"));
        (rules, inputs) = failure.is_none().then_some((next, (directory, local, limits))).unzip();
        cx.network.has_rules.send_replace(failure.is_none());
        let (_, previous) = cx.network.installed.send_replace((shims, failure.clone()));
        if let Some(why) = failure {
            if previous.as_ref() != Some(&why) {
                tracing::warn!("{why}");
            }
            tokio::time::sleep(TICK).await;
        }
    }
}
