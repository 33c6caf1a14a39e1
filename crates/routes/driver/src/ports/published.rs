//! Opens the ports that projects publish. A port that cannot be bound is reported and retried.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use anyhow::Context as _;
use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{self, Capability};
use flocker_base::ServiceId;
use flocker_floating::annotations::ADDRESS;
use flocker_gossip::model::Transport;
use flocker_plan::networks::Networks;
use flocker_proxy::{DefaultRoute, UdpFlows};
use flocker_records::directory;
use flocker_records::view::networks_of;
use flocker_tasks::SpawnBoxed as _;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use tokio::net::{TcpListener, UdpSocket};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::{RETRY, Use};
use crate::context::RouteContext;

const BACKLOG: i32 = 1024;
/// The most UDP flows to one service that enter through this node.
const MAX_SERVICE_FLOWS: usize = 4096;

/// Without an address, a socket listens on all.
type Socket = (Transport, Option<IpAddr>, u16);

#[derive(Debug, Default)]
struct Wanted {
    /// The service and port that each socket leads to.
    sockets: BTreeMap<Socket, (ServiceId, u16)>,
    default_routes: Vec<DefaultRoute>,
    /// The ports that something else has, and what.
    conflicts: BTreeMap<u16, String>,
}

/// Keeps the sockets as the map wants them, until told to stop. `tls` is the port for TLS routes.
pub async fn run(
    cx: Arc<RouteContext>,
    http: SocketAddr,
    tls: u16,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let (mut map, common) = (cx.map.watch(), cx.proxy.udp_flows());
    let (mut tables, mut is_mixed) = (BTreeMap::new(), false);
    let mut open: BTreeMap<Socket, ((ServiceId, u16), CancellationToken)> = BTreeMap::new();
    let mut serving = JoinSet::new();
    loop {
        let view = Arc::clone(&map.borrow_and_update());
        let networks = networks_of(&view);
        let routed = |port| {
            let mut routes = view.routes().map(|it| &it.spec);
            routes.find(|it| it.key.port().is_some_and(|(at, _)| at == port)).map(|it| it.service)
        };
        let has_tls = super::wanted(&view, tls).0.get(&tls) == Some(&Use::Tls);
        let Wanted { sockets, default_routes, conflicts: mut problems } =
            wanted(&networks, (http, has_tls.then_some(tls)), routed);
        cx.proxy.set_default_routes(default_routes);
        let was_mixed = std::mem::replace(&mut is_mixed, has_old_node(&cx));
        tables.retain(|service, _| sockets.values().any(|(wanted, _)| wanted == service));
        open.retain(|socket, (target, listening)| {
            let stays = sockets.get(socket) == Some(target)
                && !listening.is_cancelled()
                && (socket.0 == Transport::Tcp || was_mixed == is_mixed);
            if !stays {
                listening.cancel();
            }
            stays
        });
        for (&socket, &target) in &sockets {
            if open.contains_key(&socket) {
                continue;
            }
            match bind(socket, socket.1.is_some_and(|ip| ADDRESS.contains(&view, &ip))) {
                Ok(bound) => {
                    let listening = stop.child_token();
                    open.insert(socket, (target, listening.clone()));
                    let new = || cx.proxy.udp_flows().with_limit(MAX_SERVICE_FLOWS);
                    let flows = if is_mixed || socket.0 == Transport::Tcp {
                        &common
                    } else {
                        &*tables.entry(target.0).or_insert_with(new)
                    };
                    serving.spawn_boxed(serve(
                        Arc::clone(&cx),
                        flows.clone(),
                        bound,
                        target,
                        listening,
                        stop.clone(),
                    ));
                }
                // The address is another node's.
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
                Err(error) => drop(problems.insert(socket.2, format!("{}: {error}", socket.0))),
            }
        }
        cx.ingress.closed.note_published(problems);
        tokio::select! {
            () = stop.cancelled() => break,
            changed = map.changed() => changed.context("the placement map was closed")?,
            () = tokio::time::sleep(RETRY), if open.len() < sockets.len() => {}
            () = until_upgrade_changes(&cx, is_mixed) => {}
            Some(ended) = serving.join_next() => ended.context("a port listener failed")?,
        }
    }
    while let Some(ended) = serving.join_next().await {
        ended.context("a port listener failed")?;
    }
    Ok(())
}

/// While this holds, all services share one small table of flows.
fn has_old_node(cx: &Context) -> bool {
    capabilities::require(cx, Capability::UdpFlows).is_err()
}

/// Returns once [`has_old_node`] differs from `is_mixed`. Cancel safe.
async fn until_upgrade_changes(cx: &Context, is_mixed: bool) {
    cx.cluster_changes().next_round(RETRY, || has_old_node(cx) != is_mixed).await;
}

/// `tls` is the TLS listener's port while that is open. `routed` gives the service whose route has a port.
fn wanted(
    networks: &Networks<'_>,
    (http, tls): (SocketAddr, Option<u16>),
    routed: impl Fn(u16) -> Option<ServiceId>,
) -> Wanted {
    let mut wanted = Wanted::default();
    // Agents that share a machine listen on loopback addresses of their own.
    let all = Some(http.ip()).filter(IpAddr::is_loopback);
    let primaries = directory::primaries(networks);
    for (_, service, port) in networks.published() {
        let id = primaries
            .iter()
            .find(|it| it.is_followed_by(service.id))
            .map_or(service.id, |it| it.id);
        let is_shared = http.ip().is_unspecified() || port.host_ip.is_none_or(|it| it == http.ip());
        let is_shared = is_shared && port.transport == Transport::Tcp;
        let main = service.engine.container().and_then(|it| it.port);
        for (published, target) in port.pairs() {
            let socket = (port.transport, port.host_ip.or(all), published);
            let holder = routed(published).filter(|_| is_shared);
            if holder.is_some_and(|it| it != service.id) || wanted.sockets.contains_key(&socket) {
                let why = format!("{} publishes it, but another service uses it", service.name);
                wanted.conflicts.insert(published, why);
            } else if is_shared && (published == http.port() || Some(published) == tls) {
                let (address, service, is_main) = (port.host_ip, id, main == Some(target));
                let route = DefaultRoute { published, address, service, target, is_main };
                wanted.default_routes.push(route);
            } else if holder.is_none() {
                wanted.sockets.insert(socket, (id, target));
            }
        }
    }
    wanted
}

enum Bound {
    Tcp(TcpListener),
    Udp(UdpSocket),
}

/// A floating address is bound before it arrives, so that its first connections are not refused.
fn bind((transport, address, port): Socket, is_floating: bool) -> io::Result<Bound> {
    let kind = if transport == Transport::Tcp { SocketType::STREAM } else { SocketType::DGRAM };
    let bind_to = |address: IpAddr| {
        let family = if address.is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = rustix::net::socket_with(family, kind, flags, None)?;
        if address.is_ipv6() {
            sockopt::set_ipv6_v6only(&socket, false)?;
        }
        sockopt::set_ip_freebind(&socket, is_floating)?;
        sockopt::set_socket_reuseaddr(&socket, transport == Transport::Tcp)?;
        rustix::net::bind(&socket, &SocketAddr::new(address, port)).map(|()| socket)
    };
    let socket = match address {
        Some(address) => bind_to(address)?,
        // One socket takes both families, unless the node has no IPv6.
        None => bind_to(Ipv6Addr::UNSPECIFIED.into())
            .or_else(|_no_ipv6| bind_to(Ipv4Addr::UNSPECIFIED.into()))?,
    };
    match transport {
        Transport::Tcp => {
            rustix::net::listen(&socket, BACKLOG)?;
            TcpListener::from_std(socket.into()).map(Bound::Tcp)
        }
        Transport::Udp => UdpSocket::from_std(socket.into()).map(Bound::Udp),
    }
}

async fn serve(
    cx: Arc<Context>,
    flows: UdpFlows,
    bound: Bound,
    target: (ServiceId, u16),
    listening: CancellationToken,
    stop: CancellationToken,
) {
    match bound {
        Bound::Tcp(listener) => cx.proxy.serve_published(target, listener, listening, stop).await,
        Bound::Udp(socket) => {
            if let Err(error) = flows.serve(socket, Arc::new(target), &listening).await {
                tracing::warn!(%error, "a published UDP port failed; reopening it");
                tokio::time::sleep(RETRY).await;
                listening.cancel();
            }
        }
    }
}
