//! Published ports: connections for one port of one service. A service that publishes the port of the
//! HTTP or TLS listener gets that listener's connections for names without a route.

use std::sync::Arc;

use bytes::Bytes;
use flocker_base::ServiceId;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use crate::codec::http_headers::Origin;
use crate::context::Shared;
use crate::io::peek;
use crate::protocol::session;
use crate::routing::table::{DefaultRoute, host_key};
use crate::tcp;

/// How much of a first request is searched for its host.
const MAX_HEAD_BYTES: usize = 8192;
const MAX_HEADERS: usize = 100;

/// Carries a connection of which `early` was read already.
pub(super) async fn carry(
    shared: Arc<Shared>,
    (service, port): (ServiceId, u16),
    origin: Origin,
    client: TcpStream,
    early: Bytes,
    shutdown: &CancellationToken,
) {
    let Some(service) = shared.service(service) else { return };
    let origin = origin.published();
    if early.is_empty() {
        let way = session::Way::Published(port);
        return session::serve(shared, Some(service), origin, client, way, shutdown).await;
    }
    let early = [tcp::introduction(&service, &origin, &client), early].concat().into();
    tcp::carry(shared, service, origin, client, early, Some(port), shutdown).await;
}

/// The default route of the address that the client connected to.
pub(super) fn default_route(shared: &Shared, client: &TcpStream) -> Option<DefaultRoute> {
    let routes = shared.default_routes.load();
    let local = routes.first().and_then(|_| client.local_addr().ok())?;
    let is_meant = |route: &&DefaultRoute| {
        route.published == local.port()
            && route.address.is_none_or(|it| it == local.ip().to_canonical())
    };
    routes.iter().find(is_meant).copied()
}

/// The default route that takes this connection to the HTTP listener as a whole, if there is one. The
/// first request decides.
pub(super) async fn passthrough(shared: &Shared, client: &TcpStream) -> Option<DefaultRoute> {
    let route = default_route(shared, client).filter(|route| !route.takes_requests())?;
    if !shared.has_hosts() {
        return Some(route);
    }
    let mut head = vec![0; MAX_HEAD_BYTES];
    let look = peek::until(client, &mut head, |head| Ok(is_routed(shared, head)));
    let routed = tokio::time::timeout(shared.config.header_timeout, look).await;
    matches!(routed, Ok(Ok(false))).then_some(route)
}

/// Whether a request's host has a route; `None` until its head is complete.
fn is_routed(shared: &Shared, head: &[u8]) -> Option<bool> {
    let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
    let parsed = httparse::Request::new(&mut headers).parse(head);
    if parsed.is_ok_and(|status| status.is_partial()) && head.len() < MAX_HEAD_BYTES {
        return None;
    }
    let host = headers.iter().find(|header| header.name.eq_ignore_ascii_case("host"));
    let key = host.and_then(|host| host_key(std::str::from_utf8(host.value).ok()?));
    Some(key.is_some_and(|key| shared.host(&key).is_some()))
}
