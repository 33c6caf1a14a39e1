//! Links between containers. A linked service has a virtual address that is the same on every node;
//! the agent accepts connections there and forwards them, so either end can move.
//!
//! Only containers whose service declares the link may connect.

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

use super::{RETRY, local_route};
use crate::agent::context::Context;

/// A container may connect before its address is known here: it is looked for so often.
const LOOKS: u32 = 10;
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// The pause after a connection that could not be accepted.
const PAUSE: Duration = Duration::from_millis(50);
/// Refused connections are told of once in this time.
const TELL_EVERY: Duration = Duration::from_secs(10);

/// Keeps the listeners as the map wants them, until told to stop.
pub(crate) async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let mut map = cx.map.watch();
    let mut open: BTreeMap<SocketAddr, (ServiceId, CancellationToken)> = BTreeMap::new();
    let mut serving = JoinSet::new();
    // Whether the addresses are this machine's.
    let mut taken = false;
    loop {
        let wanted = wanted(&map.borrow_and_update());
        open.retain(|at, (service, listening)| {
            let stays = wanted.get(at) == Some(service);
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
        for (at, service) in &wanted {
            if !taken || open.contains_key(at) {
                continue;
            }
            match TcpListener::bind(at).await {
                Ok(listener) => {
                    let listening = stop.child_token();
                    open.insert(*at, (*service, listening.clone()));
                    serving.spawn(serve(Arc::clone(&cx), *service, listener, listening));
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

/// Where something links to which service.
fn wanted(view: &MapView) -> BTreeMap<SocketAddr, ServiceId> {
    let links = view.services().flat_map(|service| links_of(&service.spec));
    let there = links.filter(|link| view.service(&link.service).is_some());
    there.map(|link| (link.at().into(), link.service)).collect()
}

fn links_of(service: &ServiceSpec) -> impl Iterator<Item = &Link> {
    service.engine.container().into_iter().flat_map(|container| container.links.values())
}

async fn serve(
    cx: Arc<Context>,
    service: ServiceId,
    listener: TcpListener,
    stop: CancellationToken,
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
                    tracing::warn!(%from, %service, "refused a connection to a service that nothing there links to");
                }
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((client, from)) => {
                connections.spawn(carry(Arc::clone(&cx), service, client, from, stop.clone()));
            }
            Err(error) => {
                tracing::warn!(%error, "accepting a link's connection failed; pausing");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
    while connections.join_next().await.is_some() {}
}

/// Carries a connection if it may come. Who was refused.
async fn carry(
    cx: Arc<Context>,
    service: ServiceId,
    client: TcpStream,
    from: SocketAddr,
    stop: CancellationToken,
) -> Option<IpAddr> {
    for look in 0..LOOKS {
        if look > 0 {
            tokio::time::sleep(LOOK_EVERY).await;
        }
        if has_link(&cx, from.ip(), service).await {
            cx.proxy.serve_link(service, client, from, &stop).await;
            return None;
        }
    }
    Some(from.ip())
}

/// Whether this is the address of a container here whose service links to that one.
async fn has_link(cx: &Context, from: IpAddr, to: ServiceId) -> bool {
    let view = cx.map_view();
    let all = cx.engine.instances().await;
    let mut here = all.iter().filter(|instance| instance.address.ip() == from);
    here.any(|instance| {
        let id = instance.one_of.map_or(instance.service, |many| many.service);
        let service = view.service(&id);
        service.is_some_and(|it| links_of(&it.spec).any(|link| link.service == to))
    })
}
