//! Links and peers between containers. A service has a virtual address that is the same on every node;
//! the agent accepts connections there and forwards them, so either end can move.
//!
//! A link's port has its own listener. All other ports share one for TCP and one for UDP, by way of
//! [`redirect`]. Only containers that link to the service or share a network with it may connect.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use flocker_base::ServiceId;
use flocker_base::sync::locked;
use flocker_gossip::map::MapView;
use flocker_gossip::model::{Link, ServiceSpec, Transport};
use flocker_proxy::UdpRouter;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::{RETRY, conntrack, local_route, redirect};
use crate::agent::context::Context;
use crate::agent::routing::networks::Networks;
use crate::engine::netlink;
use crate::task::{SpawnBoxed as _, spawn_blocking};

/// A container may connect before its address is known here: it is looked for so often.
const LOOKS: u32 = 10;
const LOOKS_WHILE_STARTING: u32 = 100;
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The pause after a connection that could not be accepted.
const PAUSE: Duration = Duration::from_millis(50);
/// Refused connections are told of once in this time.
const TELL_EVERY: Duration = Duration::from_secs(10);

/// What a listener's connections are for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    /// The linked port of this service.
    Link(ServiceId),
    /// The service and port that each connection's original destination names.
    Peers,
}

/// Keeps the listeners as the map wants them, until told to stop.
pub(crate) async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let mut map = cx.map.watch();
    let mut open: BTreeMap<SocketAddr, (Target, CancellationToken)> = BTreeMap::new();
    let mut serving = JoinSet::new();
    // Whether the addresses are this machine's.
    let mut taken = false;
    loop {
        let wanted = wanted(&map.borrow_and_update());
        open.retain(|at, (target, listening)| {
            let stays = wanted.get(at) == Some(target);
            if !stays {
                listening.cancel();
            }
            stays
        });
        let mut trouble = None;
        // Containers run on while their Docker is away.
        if !taken && !wanted.is_empty() && cx.docker.answers() {
            let done = spawn_blocking(|| local_route::take(Link::NETWORK, Link::BITS));
            match done.await.context("cannot assign the link addresses")? {
                Ok(()) => taken = true,
                Err(error) => {
                    trouble =
                        Some(format!("cannot assign the link addresses to this machine: {error}"));
                }
            }
        }
        for (at, target) in &wanted {
            if !taken || open.contains_key(at) {
                continue;
            }
            match TcpListener::bind(at).await {
                Ok(listener) => {
                    let listening = stop.child_token();
                    open.insert(*at, (*target, listening.clone()));
                    serving.spawn_boxed(serve(Arc::clone(&cx), *target, listener, listening));
                }
                Err(error) => trouble = Some(format!("cannot listen on {at}: {error}")),
            }
        }
        cx.ingress.closed.note_links(trouble);
        tokio::select! {
            () = stop.cancelled() => break,
            changed = map.changed() => changed.context("the placement map was closed")?,
            () = tokio::time::sleep(RETRY), if open.len() < wanted.len() => {}
            Some(ended) = serving.join_next() => ended.context("a link listener failed")?,
        }
    }
    while let Some(ended) = serving.join_next().await {
        ended.context("a link listener failed")?;
    }
    Ok(())
}

/// The listeners that the map's links and peers need.
fn wanted(view: &MapView) -> BTreeMap<SocketAddr, Target> {
    let networks = Networks::of(view);
    // A port that is published on all addresses can have no second listener, so its links are redirected.
    let is_published = |link: &&Link| {
        networks.published().any(|(_, _, it)| {
            it.transport == Transport::Tcp
                && it.host_ip.is_none()
                && it.ports().contains(&link.port)
        })
    };
    let links = view.services().flat_map(|service| links_of(&service.spec));
    let (redirected, own): (Vec<&Link>, Vec<&Link>) =
        links.filter(|link| view.service(&link.service).is_some()).partition(is_published);
    let mut containers = view.services().filter_map(|service| service.spec.engine.container());
    let has_peers = networks.has_peers()
        || !redirected.is_empty()
        || containers.any(|container| !container.options.peers.is_empty());
    let peers = has_peers.then_some((redirect::LISTENER.into(), Target::Peers));
    own.iter().map(|link| (link.at().into(), Target::Link(link.service))).chain(peers).collect()
}

fn links_of(service: &ServiceSpec) -> impl Iterator<Item = &Link> {
    service.engine.container().into_iter().flat_map(|container| container.links.values())
}

async fn serve(cx: Arc<Context>, target: Target, listener: TcpListener, stop: CancellationToken) {
    let rules = async {
        if target == Target::Peers {
            tokio::join!(redirect::maintain(&cx, &stop), serve_udp(&cx, &stop));
        }
    };
    tokio::join!(rules, accept(&cx, target, listener, &stop));
}

async fn serve_udp(cx: &Arc<Context>, stop: &CancellationToken) {
    let flows = cx.proxy.udp_flows();
    let serve = async || {
        let conntrack = Mutex::new(netlink::Socket::netfilter()?);
        let router = Arc::new(Redirected { cx: Arc::clone(cx), conntrack });
        flows.serve(UdpSocket::bind(redirect::LISTENER).await?, router, stop).await
    };
    while let Err(error) = serve().await {
        tracing::warn!(%error, "containers here cannot reach their peers by UDP");
        if stop.run_until_cancelled(tokio::time::sleep(TELL_EVERY)).await.is_none() {
            return;
        }
    }
}

/// Routes the datagrams that containers send to the addresses of services.
struct Redirected {
    cx: Arc<Context>,
    conntrack: Mutex<netlink::Socket>,
}

#[async_trait]
impl UdpRouter for Redirected {
    fn destination(&self, client: SocketAddr, _local: SocketAddr) -> Option<SocketAddr> {
        let SocketAddr::V4(client) = client else { return None };
        conntrack::original_destination(&mut locked(&self.conntrack), client, redirect::LISTENER)
            .map(SocketAddr::V4)
    }

    async fn target(&self, client: SocketAddr, to: SocketAddr) -> Option<(ServiceId, u16)> {
        let is_meant = |service| to.ip() == Link::address_of(service);
        Some((wait_until_allowed(&self.cx, client.ip(), is_meant).await?, to.port()))
    }
}

async fn accept(
    cx: &Arc<Context>,
    target: Target,
    listener: TcpListener,
    stop: &CancellationToken,
) {
    let mut connections: JoinSet<Option<IpAddr>> = JoinSet::new();
    let mut told = None;
    loop {
        let accepted = tokio::select! {
            biased;
            () = stop.cancelled() => break,
            Some(ended) = connections.join_next(), if !connections.is_empty() => {
                let now = cx.now();
                if let Ok(Some(from)) = ended
                    && told.is_none_or(|told| now - told > TELL_EVERY)
                {
                    told = Some(now);
                    tracing::warn!(
                        %from,
                        ?target,
                        "refused a connection from a container that has no link to the service"
                    );
                }
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((client, from)) => {
                connections.spawn_boxed(carry(Arc::clone(cx), target, client, from, stop.clone()));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a link connection; pausing");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
    while connections.join_next().await.is_some() {}
}

/// Carries a connection if it is allowed. Returns the client's address if it is refused.
async fn carry(
    cx: Arc<Context>,
    target: Target,
    client: TcpStream,
    from: SocketAddr,
    stop: CancellationToken,
) -> Option<IpAddr> {
    let original = match target {
        Target::Link(_) => None,
        Target::Peers => Some(redirect::original_destination(&client).ok()?),
    };
    let is_meant = |service: ServiceId| match original {
        Some(original) => Link::address_of(service) == *original.ip(),
        None => target == Target::Link(service),
    };
    let Some(service) = wait_until_allowed(&cx, from.ip(), is_meant).await else {
        return Some(from.ip());
    };
    match original {
        Some(to) => cx.proxy.serve_link_to_port(service, to.port(), client, from, &stop).await,
        None => cx.proxy.serve_link(service, client, from, &stop).await,
    }
    None
}

async fn wait_until_allowed(
    cx: &Context,
    from: IpAddr,
    is_meant: impl Fn(ServiceId) -> bool + Copy,
) -> Option<ServiceId> {
    for _ in 1..LOOKS {
        if let Some(service) = allowed_service(cx, from, is_meant).await {
            return Some(service);
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    // Docker may take longer to report the address of a container that runs already.
    for _ in 0..LOOKS_WHILE_STARTING {
        let is_known = cx.engine.instances().await.iter().any(|it| it.address.ip() == from);
        if is_known || !cx.is_starting_container() {
            break;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    allowed_service(cx, from, is_meant).await
}

/// The service that is meant, among the links and peers of the local container with this address.
async fn allowed_service(
    cx: &Context,
    from: IpAddr,
    is_meant: impl Fn(ServiceId) -> bool,
) -> Option<ServiceId> {
    let all = cx.engine.instances().await;
    let view = cx.map_view();
    let networks = Networks::of(&view);
    let mut here = all.iter().filter(|instance| instance.address.ip() == from);
    here.find_map(|instance| {
        let id = instance.one_of.map_or(instance.service, |many| many.service);
        let container = view.service(&id)?.spec.engine.container()?;
        let links = container.links.values().map(|link| link.service);
        let peers = container.options.peers.values().copied().chain(networks.reached_by(id));
        links.chain(peers).find(|service| is_meant(*service))
    })
}
