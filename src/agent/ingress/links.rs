//! Links and peers between containers. A service has a virtual address that is the same on every node;
//! the agent accepts connections there and forwards them, so either end can move.
//!
//! A link's port has its own listener. All other ports share one, by way of [`redirect`]. Only
//! containers whose service has the other as a link or peer may connect.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use flocker_base::ServiceId;
use flocker_gossip::map::MapView;
use flocker_gossip::model::{Link, ServiceSpec};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::{RETRY, local_route, redirect};
use crate::agent::context::Context;

/// A container may connect before its address is known here: it is looked for so often.
const LOOKS: u32 = 10;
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
            let done = tokio::task::spawn_blocking(|| local_route::take(Link::NETWORK, Link::BITS));
            match done.await.context("taking addresses")? {
                Ok(()) => taken = true,
                Err(error) => {
                    trouble = Some(format!("their addresses can't be this machine's: {error}"));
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
                    serving.spawn(serve(Arc::clone(&cx), *target, listener, listening));
                }
                Err(error) => trouble = Some(format!("cannot listen on {at}: {error}")),
            }
        }
        cx.ingress.closed.note_links(trouble);
        tokio::select! {
            () = stop.cancelled() => break,
            changed = map.changed() => changed.context("the map is gone")?,
            () = tokio::time::sleep(RETRY), if open.len() < wanted.len() => {}
            Some(ended) = serving.join_next() => ended.context("a link's listener")?,
        }
    }
    while let Some(ended) = serving.join_next().await {
        ended.context("a link's listener")?;
    }
    Ok(())
}

/// The listeners that the map's links and peers need.
fn wanted(view: &MapView) -> BTreeMap<SocketAddr, Target> {
    let links = view.services().flat_map(|service| links_of(&service.spec));
    let there = links.filter(|link| view.service(&link.service).is_some());
    let mut containers = view.services().filter_map(|service| service.spec.engine.container());
    let has_peers = containers.any(|container| !container.options.peers.is_empty());
    let peers = has_peers.then_some((redirect::LISTENER.into(), Target::Peers));
    there.map(|link| (link.at().into(), Target::Link(link.service))).chain(peers).collect()
}

fn links_of(service: &ServiceSpec) -> impl Iterator<Item = &Link> {
    service.engine.container().into_iter().flat_map(|container| container.links.values())
}

async fn serve(cx: Arc<Context>, target: Target, listener: TcpListener, stop: CancellationToken) {
    let rules = async {
        if target == Target::Peers {
            redirect::maintain(&cx, &stop).await;
        }
    };
    tokio::join!(rules, accept(&cx, target, listener, &stop));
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
                    tracing::warn!(%from, ?target, "refused a connection to a service that nothing there links to");
                }
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((client, from)) => {
                connections.spawn(carry(Arc::clone(cx), target, client, from, stop.clone()));
            }
            Err(error) => {
                tracing::warn!(%error, "accepting a link's connection failed; pausing");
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
    for look in 0..LOOKS {
        if look > 0 {
            tokio::time::sleep(LOOK_EVERY).await;
        }
        let Some(service) = allowed_service(&cx, from.ip(), is_meant).await else { continue };
        match original {
            Some(to) => cx.proxy.serve_link_to_port(service, to.port(), client, from, &stop).await,
            None => cx.proxy.serve_link(service, client, from, &stop).await,
        }
        return None;
    }
    Some(from.ip())
}

/// The service that is meant, among the links and peers of the local container with this address.
async fn allowed_service(
    cx: &Context,
    from: IpAddr,
    is_meant: impl Fn(ServiceId) -> bool,
) -> Option<ServiceId> {
    let all = cx.engine.instances().await;
    let view = cx.map_view();
    let mut here = all.iter().filter(|instance| instance.address.ip() == from);
    here.find_map(|instance| {
        let id = instance.one_of.map_or(instance.service, |many| many.service);
        let container = view.service(&id)?.spec.engine.container()?;
        let links = container.links.values().map(|link| link.service);
        links.chain(container.options.peers.values().copied()).find(|service| is_meant(*service))
    })
}
