//! Opens the listening ports that routes need, on every node, and hands their connections to the
//! proxy. A port that cannot be bound is reported and retried.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use flocker_base::Protocol;
use flocker_base::sync::locked;
use flocker_gossip::map::MapView;
use flocker_gossip::model::RouteKey;
use flocker_tasks::SpawnBoxed as _;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

pub mod published;

use crate::acme::records;
use crate::context::RouteContext;

/// The pause before a port that something else has is tried again.
const RETRY: Duration = Duration::from_secs(1);

/// What a port is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Use {
    /// One service.
    Service,
    /// Services that clients name by this protocol.
    Callers(Protocol),
    /// All TLS routes.
    Tls,
}

/// Keeps the listeners as the map wants them, until told to stop. `tls` is the port for TLS routes.
pub async fn run(
    cx: Arc<RouteContext>,
    http: SocketAddr,
    tls: u16,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut map = cx.map.watch();
    let mut open: BTreeMap<u16, (Use, CancellationToken)> = BTreeMap::new();
    let mut serving = JoinSet::new();
    loop {
        let (mut wanted, contested) = wanted(&map.borrow_and_update(), tls);
        // The HTTP listener serves a route for its own port.
        wanted.retain(|port, what| (*port, *what) != (http.port(), Use::Service));
        open.retain(|port, (was, listening)| {
            let stays = wanted.get(port) == Some(was);
            if !stays {
                listening.cancel();
            }
            stays
        });
        locked(&cx.ingress.closed.routed).retain(|port, _| wanted.contains_key(port));
        for (port, what) in wanted {
            if open.contains_key(&port) {
                continue;
            }
            match TcpListener::bind(SocketAddr::new(http.ip(), port)).await {
                Ok(listener) => {
                    locked(&cx.ingress.closed.routed).remove(&port);
                    let (listening, stop) = (CancellationToken::new(), stop.clone());
                    let proxy = cx.proxy.clone();
                    open.insert(port, (what, listening.clone()));
                    serving.spawn_boxed(async move {
                        match what {
                            Use::Service | Use::Callers(_) => {
                                proxy.serve_port(port, listener, listening, stop).await;
                            }
                            Use::Tls => proxy.serve_tls(listener, listening, stop).await,
                        }
                    });
                }
                Err(error) => cx.ingress.closed.close(port, &error.to_string()),
            }
        }
        for (port, why) in contested {
            cx.ingress.closed.close(port, why);
        }
        let some_closed = !locked(&cx.ingress.closed.routed).is_empty();
        tokio::select! {
            () = stop.cancelled() => break,
            changed = map.changed() => changed.context("the placement map was closed")?,
            () = tokio::time::sleep(RETRY), if some_closed => {}
            Some(ended) = serving.join_next() => ended.context("a port listener failed")?,
        }
    }
    while let Some(ended) = serving.join_next().await {
        ended.context("a port listener failed")?;
    }
    Ok(())
}

/// The ports that the routes need, and those that two uses want, with what becomes of the second.
fn wanted(view: &MapView, tls: u16) -> (BTreeMap<u16, Use>, BTreeMap<u16, &'static str>) {
    let (mut wanted, mut contested) = (BTreeMap::new(), BTreeMap::new());
    let dormant = crate::maintenance::dormant_routes(view);
    let keys = || view.routes().map(|route| &route.spec).chain(&dormant).map(|route| &route.key);
    if keys().any(|key| matches!(key, RouteKey::TlsName(_))) || !records::hosts(view).is_empty() {
        wanted.insert(tls, Use::Tls);
    }
    for key in keys() {
        let Some((port, protocol)) = key.port() else { continue };
        let what = protocol.map_or(Use::Service, Use::Callers);
        let has = *wanted.entry(port).or_insert(what);
        if has != what {
            let why = match has {
                Use::Tls => "it is used by the https routes: see 'up --https-port'",
                Use::Service => "it is used by a tcp route: give the other route its own port",
                Use::Callers(_) => {
                    "it is used by routes of another protocol: give each protocol its own port"
                }
            };
            contested.insert(port, why);
        }
    }
    (wanted, contested)
}
