//! Keeps a VXLAN device for each peer on a trusted network, and serves the requests that those peers forward over TCP.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use flocker_gossip::membership::{Liveness, Member};
use flocker_network::router::Vxlan;
use flocker_network::trusted::{End, HEARTBEAT_INTERVAL, Mac, router_address};
use flocker_records::nodes::is_removed;
use flocker_tasks::{SpawnBoxed as _, spawn_blocking};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::trust;
use crate::context::Context;
use crate::state::network::VxlanReport;

/// The interval of checks that no event announces: a changed MTU, and another attempt after a failure.
const SWEEP: Duration = Duration::from_secs(5);

pub(super) async fn run(cx: Arc<Context>) -> anyhow::Result<()> {
    let mut map = cx.map.watch();
    loop {
        if trust::ranges(&map.borrow_and_update()).is_empty() {
            report(&cx, None);
            map.changed().await?;
            continue;
        }
        let Some(address) = own_address(&cx) else {
            report(&cx, None);
            sleep(HEARTBEAT_INTERVAL * 4).await;
            continue;
        };
        match open(&cx, address).await {
            Ok(vxlan) => {
                tokio::select! {
                    ended = follow_peers(&cx, &vxlan) => ended?,
                    ended = exchange_heartbeats(&cx, &vxlan) => ended?,
                    () = accept_requests(&cx, &vxlan) => {}
                }
            }
            Err(failure) => {
                report(&cx, Some(VxlanReport { failure: Some(failure), ..VxlanReport::default() }));
                sleep(SWEEP).await;
            }
        }
    }
}

fn report(cx: &Context, new: Option<VxlanReport>) {
    let replace = |old: &mut Option<VxlanReport>| std::mem::replace(old, new) != *old;
    if cx.network.report.send_if_modified(|report| replace(&mut report.vxlan)) {
        cx.network.wake();
    }
}

/// This node's address, if it is in a trusted range.
fn own_address(cx: &Context) -> Option<IpAddr> {
    let address = cx.members.borrow().nodes.get(&cx.me)?.facts.data.ip();
    trust::ranges(&cx.map_view()).iter().any(|range| range.contains(address)).then_some(address)
}

async fn open(cx: &Context, address: IpAddr) -> Result<Arc<Vxlan>, String> {
    let earlier = cx.dialer.trusted().vxlan.clone();
    if let Some(vxlan) = earlier {
        return Ok(vxlan);
    }
    // A node without containers may lack what a router needs, and then has no problem to report.
    let is_needed = cx.docker.answers() || cx.network.router.borrow().is_some();
    if !is_needed {
        return Err("it runs no containers".to_owned());
    }
    let router = cx.network.open_router()?;
    // The rules keep containers away from the listener.
    cx.network.wake();
    let mut has_rules = cx.network.has_rules.subscribe();
    let installing = tokio::time::timeout(SWEEP, has_rules.wait_for(|has_rules| *has_rules));
    installing.await.map(drop).map_err(|_late| "its router has no rules".to_owned())?;
    let [a, b, c, d, e, f, ..] = cx.random10();
    let own = End::new(cx.me, address, Mac::new([a, b, c, d, e, f]));
    let vxlan = Arc::new(Vxlan::open(router, own).await.map_err(|error| error.to_string())?);
    // Under the lock, so that a newer directory is set after this one.
    let directory = cx.network.directory.borrow();
    vxlan.set_directory(&directory);
    cx.dialer.trusted().vxlan = Some(Arc::clone(&vxlan));
    drop(directory);
    Ok(vxlan)
}

/// The peers that this node may have a device for.
fn wanted_peers(cx: &Context, own: End) -> Vec<End> {
    let view = cx.map_view();
    let (ranges, members) = (trust::ranges(&view), cx.members.borrow().clone());
    let Some(me) = members.nodes.get(&cx.me).filter(|me| me.facts.data.ip() == own.address) else {
        return Vec::new();
    };
    let reports = cx.network.peers.borrow();
    let peer = |(node, member): (&_, &Arc<Member>)| {
        let mac = reports.get(node)?.1.vxlan.as_ref()?.mac?;
        let is_wanted = member.liveness == Liveness::Live
            && !is_removed(&view, *node)
            && router_address(*node) != router_address(cx.me)
            && trust::obstacle(&ranges, [&me.facts, &member.facts]).is_none();
        is_wanted.then(|| End::new(*node, member.facts.data.ip(), mac))
    };
    let mut peers: Vec<_> = members.nodes.iter().filter_map(peer).collect();
    // Only the rules shut a replaced member out.
    peers.retain(|_| !cx.removed.is_set() && *cx.network.has_rules.borrow());
    // Of two routers with one address, only the first can be reached.
    peers.sort_by_key(|peer| router_address(peer.node));
    peers.dedup_by_key(|peer| router_address(peer.node));
    peers
}

async fn follow_peers(cx: &Context, vxlan: &Arc<Vxlan>) -> anyhow::Result<()> {
    let (mut map, mut members, mut reports) =
        (cx.map.watch(), cx.members.clone(), cx.network.peers.subscribe());
    let mut has_rules = cx.network.has_rules.subscribe();
    let (mut applied, mut failure) = (None, None);
    let mut sweeps = interval(SWEEP);
    sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let peers = wanted_peers(cx, vxlan.own());
        if applied.as_ref() != Some(&peers) {
            let routers = peers.iter().map(|peer| (router_address(peer.node), peer.node));
            cx.dialer.trusted().routers.extend(routers);
            applied = Some(peers.clone());
            let vxlan = Arc::clone(vxlan);
            failure =
                spawn_blocking(move || vxlan.set_peers(&peers)).await?.map(|it| it.to_string());
            cx.network.wake();
        }
        let own = own_address(cx).map(|_| VxlanReport {
            mac: Some(vxlan.own().mac),
            used: cx.dialer.trusted().used.clone(),
            failure: failure.clone(),
        });
        report(cx, own);
        tokio::select! {
            changed = map.changed() => changed?,
            changed = members.changed() => changed?,
            changed = reports.changed() => changed?,
            changed = has_rules.changed() => changed?,
            _ = sweeps.tick() => applied = None,
        }
    }
}

async fn exchange_heartbeats(cx: &Context, vxlan: &Vxlan) -> anyhow::Result<()> {
    let mut ticks = interval(HEARTBEAT_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            received = vxlan.receive(|| cx.now()) => received?,
            _ = ticks.tick() => {
                vxlan.tick(cx.now());
                note_used(cx, vxlan);
            }
        }
    }
}

fn note_used(cx: &Context, vxlan: &Vxlan) {
    let used = vxlan.used();
    let before = std::mem::replace(&mut cx.dialer.trusted().used, used.clone());
    if before == used {
        return;
    }
    for node in used.symmetric_difference(&before) {
        let path = if used.contains(node) { "VXLAN" } else { "the tunnel" };
        tracing::info!(node = %cx.name_of(*node), path, "the path to a node has changed");
    }
    let own = cx.network.report.borrow().vxlan.clone();
    report(cx, own.map(|own| VxlanReport { used, ..own }));
}

async fn accept_requests(cx: &Context, vxlan: &Vxlan) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            Some(_) = connections.join_next() => continue,
            accepted = vxlan.accept() => accepted,
        };
        let Ok((stream, IpAddr::V4(from))) = accepted else {
            sleep(HEARTBEAT_INTERVAL).await;
            continue;
        };
        let Some(node) = cx.dialer.trusted().routers.get(&from).copied() else { continue };
        let proxy = cx.proxy.clone();
        connections.spawn_boxed(async move { proxy.serve_forwarded_socket(node, stream).await });
    }
}
