//! Plain TCP forwarding for connections that belong to one service by port or by TLS server name. A
//! connection waits at the gate like a request, then becomes a tunnel to one instance.

use std::sync::Arc;

use bytes::Bytes;
use flocker_base::sync::locked;
use hyper::Request;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use crate::codec::http_headers::{self, HISTORY, ORDERS, Origin, POLL, PORT, Wants};
use crate::codec::proxy_protocol;
use crate::context::Shared;
use crate::http::error_response::ErrorResponse;
use crate::http::exchange::Exchange;
use crate::http::session::Session;
use crate::service::Service;
use crate::service::pattern::Pattern;
use crate::tunnel::{self, Tunnel};
use crate::upstream::request_body::RequestBody;

/// Roughly what a connection occupies while it waits.
const WEIGHT_BYTES: u64 = 2_048;

/// What a service is told of a client before that says anything, if it asks for it.
pub(crate) fn introduction(service: &Service, origin: &Origin, client: &TcpStream) -> Bytes {
    match (service.told(), origin.address(), client.local_addr()) {
        (Some(version), Some(from), Ok(to)) => proxy_protocol::header(from, to, version).into(),
        _ => Bytes::new(),
    }
}

/// Carries a connection of which `early` was read already. Without a `port` it goes to the main one.
pub(crate) async fn carry(
    shared: Arc<Shared>,
    service: Arc<Service>,
    origin: Origin,
    client: TcpStream,
    early: Bytes,
    port: Option<u16>,
    shutdown: &CancellationToken,
) {
    let target = Target { port, early: early.len() as u64, ..Target::default() };
    let reached =
        reach(Arc::clone(&shared), &service, origin, Some(&client), target, shutdown).await;
    // There is no word for a refusal that every protocol knows: the connection is closed.
    if let Some(Ok(tunnel)) = reached {
        tunnel::run_plain(client, early, tunnel, shared.config.tunnel_idle, shutdown).await;
    }
}

/// What a connection asks of a service.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Target {
    /// Without one, the service's main port.
    pub(crate) port: Option<u16>,
    /// How many bytes of the client's are kept while it waits.
    pub(crate) early: u64,
    /// Whether the caller handles drains itself if the tunnel is [`tunnel::Kind::Resumable`].
    pub(crate) is_resumable: bool,
    /// The connection is for an HTTP request with this pattern, and waits while a move holds those.
    pub(crate) poll: Option<Pattern>,
    /// The round of the drain whose barrier waits for this session.
    pub(crate) returning: Option<u32>,
}

/// Makes the way to a service's instance for a client's connection. Nothing if the client went away, or the proxy
/// shuts down; a refusal has been logged.
pub(crate) async fn reach(
    shared: Arc<Shared>,
    service: &Arc<Service>,
    origin: Origin,
    client: Option<&TcpStream>,
    Target { port, early, is_resumable, poll, returning }: Target,
    shutdown: &CancellationToken,
) -> Option<Result<Tunnel, ErrorResponse>> {
    service.count_request();
    let session = Session::new(Arc::clone(&shared), origin);
    let mut request = Request::new(RequestBody::empty());
    http_headers::plain(request.headers_mut());
    http_headers::name_client(request.headers_mut(), &session.origin);
    if let Some(port) = port {
        request.headers_mut().insert(PORT, port.into());
    }
    if is_resumable && shared.continuity.is_enabled(service.id) {
        request.headers_mut().insert(HISTORY, 0.into());
    }
    if is_resumable {
        request.headers_mut().insert(ORDERS, returning.unwrap_or(0).into());
    }
    if let Some(Pattern(pattern)) = poll {
        request.headers_mut().insert(POLL, pattern.into());
    }
    let weight = WEIGHT_BYTES + early;
    let exchange = Exchange::new(&session, Arc::clone(service), Wants::Plain, weight, Vec::new());
    // The peer that hosts the service may hold the connection itself.
    let deadline = shared.config.max_hold + shared.config.forwarded_response_timeout();
    let made = tokio::select! {
        made = exchange.run(request) => made.map(drop),
        () = broken(client) => return None,
        () = shutdown.cancelled() => return None,
        () = tokio::time::sleep(deadline) => Err(ErrorResponse::unavailable("the peer did not respond")),
    };
    if let Err(answer) = made {
        session.log(&answer, Some(service));
        return Some(Err(answer));
    }
    locked(&session.tunnel).take().map(|boxed| Ok(*boxed))
}

/// Ends if the client's connection fails while nothing is read from it. One that has merely said all
/// that it has to say may still wait for an answer.
async fn broken(client: Option<&TcpStream>) {
    match client {
        Some(client) if client.peek(&mut [0]).await.is_err() => {}
        _ => std::future::pending().await,
    }
}
