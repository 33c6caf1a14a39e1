//! Plain TCP forwarding for connections that belong to one service by port or by TLS server name. A
//! connection waits at the gate like a request, then becomes a tunnel to one instance.

use std::sync::Arc;

use bytes::Bytes;
use flocker_base::sync::locked;
use hyper::Request;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use crate::codec::http_headers::{self, Origin, PORT, Wants};
use crate::codec::proxy_protocol;
use crate::context::Shared;
use crate::http::error_response::ErrorResponse;
use crate::http::exchange::Exchange;
use crate::http::session::Session;
use crate::service::Service;
use crate::tunnel::{self, Tunnel};
use crate::upstream::request_body::RequestBody;

/// Roughly what a connection occupies while it waits.
const WEIGHT_BYTES: u64 = 2_048;

/// Carries a client's connection to the service that the door belongs to; by a link, nobody is introduced.
pub(crate) async fn serve(
    shared: Arc<Shared>,
    service: Option<Arc<Service>>,
    origin: Origin,
    client: TcpStream,
    is_link: bool,
    shutdown: &CancellationToken,
) {
    match service {
        Some(service) => {
            let port = client.local_addr().ok().and_then(|at| service.port_for(&[at.port()]));
            let early =
                if is_link { Bytes::new() } else { introduction(&service, &origin, &client) };
            carry(shared, service, origin, client, early, port, shutdown).await;
        }
        None => tracing::debug!("a connection to what no service has any more"),
    }
}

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
    let length = early.len() as u64;
    let reached =
        reach(Arc::clone(&shared), &service, origin, &client, length, port, shutdown).await;
    // There is no word for a refusal that every protocol knows: the connection is closed.
    if let Some(Ok(tunnel)) = reached {
        tunnel::run_plain(client, early, tunnel, shared.config.tunnel_idle, shutdown).await;
    }
}

/// Makes the way to a service's instance for a client's connection, of which `early` bytes are kept meanwhile. Without
/// a `port` the service's main port is meant. Nothing if the client went away, or the proxy shuts
/// down; a refusal has been logged.
pub(crate) async fn reach(
    shared: Arc<Shared>,
    service: &Arc<Service>,
    origin: Origin,
    client: &TcpStream,
    early: u64,
    port: Option<u16>,
    shutdown: &CancellationToken,
) -> Option<Result<Tunnel, ErrorResponse>> {
    service.count_request();
    let session = Session::new(Arc::clone(&shared), origin);
    let mut request = Request::new(RequestBody::empty());
    http_headers::plain(request.headers_mut());
    if let Some(port) = port {
        request.headers_mut().insert(PORT, port.into());
    }
    let weight = WEIGHT_BYTES + early;
    let exchange = Exchange::new(&session, Arc::clone(service), Wants::Plain, weight, Vec::new());
    // The peer that hosts the service may hold the connection itself.
    let deadline = shared.config.max_hold + shared.config.forwarded_response_timeout();
    let made = tokio::select! {
        made = exchange.run(request) => made.map(drop),
        () = broken(client) => return None,
        () = shutdown.cancelled() => return None,
        () = tokio::time::sleep(deadline) => Err(ErrorResponse::unavailable("the peer did not answer")),
    };
    if let Err(answer) = made {
        session.log(&answer, Some(service));
        return Some(Err(answer));
    }
    locked(&session.tunnel).take().map(Ok)
}

/// Ends if the client's connection fails while nothing is read from it. One that has merely said all
/// that it has to say may still wait for an answer.
async fn broken(client: &TcpStream) {
    if client.peek(&mut [0]).await.is_ok() {
        std::future::pending::<()>().await;
    }
}
