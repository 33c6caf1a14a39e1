//! Accepts connections from clients and peers within the limits, gives each its own task,
//! dispatches it by the kind of port, and shuts them down in order.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use flocker_base::{ServiceId, StoreId};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::codec::http_headers::Origin;
use crate::codec::proxy_protocol;
use crate::context::Shared;
use crate::http::connection::{FIRST_BYTES, PARTING, serve_one, serve_session};
use crate::http::h2::{self, Spoken};
use crate::http::session::Session;
use crate::io::connection_limits::{ConnectionLimits, ConnectionSlot};
use crate::io::peer_socket::PeerSocket;
use crate::io::rewind::Rewind;
use crate::io::stream::Stream;
use crate::protocol::{self, session};

mod published;
pub(crate) mod tls;

const FULL: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\ncontent-type: text/plain\r\n\
    retry-after: 1\r\nconnection: close\r\ncontent-length: 62\r\n\r\n\
    flocker: this node has reached its connection limit; try again";
/// A client that says nothing for so long is asked whether it is there, and again so often; it is gone after so many
/// times without an answer.
const GONE_ASKED_AFTER: Duration = Duration::from_secs(60);
const GONE_ASKED_EVERY: Duration = Duration::from_secs(20);
const GONE_AFTER_TRIES: u32 = 4;

/// What the connections to a public port are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PortKind {
    /// HTTP, for any service.
    Http,
    /// TLS, for the service that the client names.
    Tls,
    /// Anything, for the service that has this port, or for those that its clients ask for by their protocol.
    Port(u16),
    /// Anything, for this port of this service.
    Published(ServiceId, u16),
    /// Anything, for this service, and for this port of it if one is given.
    Link(ServiceId, Option<u16>),
}

/// Accepts public connections while it is `listening`, and serves them until `shutdown`; then lets them finish for a
/// while.
pub(crate) async fn serve(
    shared: Arc<Shared>,
    protocols: Arc<protocol::State>,
    listener: TcpListener,
    kind: PortKind,
    listening: CancellationToken,
    shutdown: CancellationToken,
) {
    keep_alive(&listener);
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            biased;
            () = shutdown.cancelled() => break,
            () = listening.cancelled() => break,
            Some(ended) = connections.join_next(), if !connections.is_empty() => {
                note_end(ended);
                continue;
            }
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((stream, from)) => {
                let Some(place) = admit(&shared, &shared.clients, &stream) else {
                    turn_away(&shared, &stream, from, kind);
                    continue;
                };
                let client = (stream, from, kind, place);
                spawn_client(&mut connections, &shared, &protocols, client, &shutdown);
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection; pausing");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    drop(listener);
    let grace = shared.config.shutdown_grace;
    let mut all = Box::pin(async {
        while let Some(ended) = connections.join_next().await {
            note_end(ended);
        }
    });
    if shutdown.run_until_cancelled(&mut all).await.is_some() {
        return;
    }
    let is_late = tokio::time::timeout(grace, all).await.is_err();
    if is_late {
        tracing::warn!(left = connections.len(), ?grace, "connections aborted at shutdown");
        connections.shutdown().await;
    }
}

/// Carries a connection that belongs to a service.
pub(crate) async fn serve_link(
    shared: Arc<Shared>,
    protocols: &Arc<protocol::State>,
    kind: PortKind,
    client: TcpStream,
    from: SocketAddr,
    shutdown: &CancellationToken,
) {
    match admit(&shared, &shared.linked, &client) {
        Some(place) => {
            // Dropping the set ends the connection.
            let mut task = JoinSet::new();
            spawn_client(&mut task, &shared, protocols, (client, from, kind, place), shutdown);
            task.join_next().await.into_iter().for_each(note_end);
        }
        None => turn_away(&shared, &client, from, kind),
    }
}

/// Serves a connection on the worker thread that has the fewest.
fn spawn_client(
    tasks: &mut JoinSet<()>,
    shared: &Arc<Shared>,
    protocols: &Arc<protocol::State>,
    (stream, from, kind, mut place): (TcpStream, SocketAddr, PortKind, ConnectionSlot),
    shutdown: &CancellationToken,
) {
    let (shared, protocols, shutdown) =
        (Arc::clone(shared), Arc::clone(protocols), shutdown.clone());
    let desk = shared.workers.desk();
    let runtime = desk.runtime.clone();
    // The socket is registered again with that thread's runtime.
    let moved = stream.into_std();
    let serving = async move {
        let _desk = desk;
        let opening = Box::pin(async {
            let stream = moved.and_then(TcpStream::from_std);
            let stream =
                stream.inspect_err(|error| tracing::debug!(%error, "client connection lost"));
            serve_client(shared, &protocols, stream.ok()?, from, kind, &mut place, &shutdown).await
        });
        // Most idle connections are HTTP/1.1, and hold only what this needs.
        let Some((session, stream)) = opening.await else { return };
        serve_session(session, stream, &shutdown).await;
    };
    tasks.spawn_on(serving, &runtime);
}

/// A place for a connection, if neither places nor open files run short.
fn admit(
    shared: &Shared,
    among: &Arc<ConnectionLimits>,
    stream: &TcpStream,
) -> Option<ConnectionSlot> {
    let has_room = shared.context.files.has_room_for_client(stream);
    has_room.then(|| among.admit(&shared.config)).flatten()
}

/// Serves the requests that a peer forwards on one stream.
pub(crate) async fn serve_forwarded(shared: Arc<Shared>, from: StoreId, stream: Box<dyn Stream>) {
    let (shutdown, origin) = (shared.context.closing.clone(), Origin::Peer(from));
    let mut stream = stream;
    // The peer opens streams ahead of need, and closes those that it has no use for.
    let Some(Ok(said)) = shutdown.run_until_cancelled(beginning(&mut stream)).await else { return };
    let calls = said.starts_with(&h2::BEGINNING);
    let stream = Rewind::new(said, stream);
    if calls {
        h2::serve(shared, origin, stream, &shutdown).await;
    } else {
        serve_one(shared, origin, stream, &shutdown).await;
    }
}

/// The same for a peer's TCP connection, on the worker thread that has the fewest.
pub(crate) async fn serve_forwarded_socket(shared: Arc<Shared>, from: StoreId, stream: TcpStream) {
    if !shared.context.files.has_room_for_upstream(&stream) {
        return;
    }
    let (desk, moved) = (shared.workers.desk(), stream.into_std());
    let serving = async move {
        if let Ok(stream) = moved.and_then(TcpStream::from_std) {
            serve_forwarded(shared, from, PeerSocket::boxed(stream)).await;
        }
    };
    // Dropping the set ends the connection.
    let mut task = JoinSet::new();
    task.spawn_on(serving, &desk.runtime);
    task.join_next().await.into_iter().for_each(note_end);
}

/// Reads enough of a stream to see which HTTP it is.
async fn beginning(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Bytes> {
    let mut said = BytesMut::with_capacity(FIRST_BYTES);
    while said.len() < h2::BEGINNING.len() {
        if stream.read_buf(&mut said).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(said.freeze())
}

/// Serves a connection to its end, unless it is HTTP/1.1. That is returned with its session.
async fn serve_client(
    shared: Arc<Shared>,
    protocols: &protocol::State,
    mut stream: TcpStream,
    from: SocketAddr,
    kind: PortKind,
    place: &mut ConnectionSlot,
    shutdown: &CancellationToken,
) -> Option<(Arc<Session>, TcpStream)> {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, %from, "the client disconnected immediately");
        return None;
    }
    let from = match told_address(&shared, &mut stream, from, kind).await {
        Ok(from) => from,
        Err(error) => {
            tracing::warn!(%from, %error, "refused a connection without a valid PROXY protocol header");
            return None;
        }
    };
    // A service's own connections are as many as it likes.
    if !matches!(kind, PortKind::Link(..)) && !place.is_of(from.ip().to_canonical(), &shared.config)
    {
        // A socket that has come to another thread can't be written to at once.
        let _in_time = tokio::time::timeout(PARTING, stream.writable()).await;
        turn_away(&shared, &stream, from, kind);
        return None;
    }
    let origin =
        Origin::client(from, &shared.config.forwarded).with_cleartext(kind != PortKind::Tls);
    // Boxed but for the commonest: every connection would be as large as the largest of them.
    match kind {
        PortKind::Http => return open_http(shared, origin, stream, shutdown).await,
        PortKind::Published(service, port) => {
            let (target, early) = ((service, port), Bytes::new());
            Box::pin(published::carry(shared, target, origin, stream, early, shutdown)).await;
        }
        PortKind::Tls => Box::pin(tls::serve_tls(shared, origin, stream, shutdown)).await,
        PortKind::Port(port) => {
            if let Some(listing) = shared.callers(port) {
                // The node may end the client's TLS or SSH later.
                let origin = origin.with_cleartext(false);
                Box::pin(protocol::serve(shared, protocols, listing, origin, stream, shutdown))
                    .await;
                return None;
            }
            let service = shared.port(port).map(|found| {
                found.note_connection();
                found.service
            });
            let way = session::Way::Port;
            Box::pin(session::serve(shared, service, origin, stream, way, shutdown)).await;
        }
        PortKind::Link(service, port) => {
            let (service, way) = (shared.service(service), session::Way::Link(port));
            let origin = origin.published();
            Box::pin(session::serve(shared, service, origin, stream, way, shutdown)).await;
        }
    }
    None
}

/// The same for a connection to the HTTP listener.
async fn open_http(
    shared: Arc<Shared>,
    origin: Origin,
    stream: TcpStream,
    shutdown: &CancellationToken,
) -> Option<(Arc<Session>, TcpStream)> {
    let origin = origin.at(published::local_address(&shared, &stream).map(|local| local.ip()));
    let passthrough = tokio::select! {
        biased;
        route = published::passthrough(&shared, &stream) => route,
        () = shutdown.cancelled() => return None,
    };
    if let Some(route) = passthrough {
        let (service, way) =
            (shared.service(route.service), session::Way::DefaultRoute(route.target));
        Box::pin(session::serve(shared, service, origin.published(), stream, way, shutdown)).await;
        return None;
    }
    let spoken = tokio::select! {
        spoken = h2::spoken(&stream, shared.config.header_timeout) => spoken,
        () = shutdown.cancelled() => return None,
    };
    match spoken {
        Spoken::Http1 => return Some((Arc::new(Session::new(shared, origin)), stream)),
        Spoken::Http2 => Box::pin(h2::serve(shared, origin, stream, shutdown)).await,
        Spoken::Nothing => {}
    }
    None
}

/// Whose connection it is: the sender's own, unless that is a proxy that says for whom it asks.
async fn told_address(
    shared: &Shared,
    stream: &mut TcpStream,
    from: SocketAddr,
    kind: PortKind,
) -> io::Result<SocketAddr> {
    let is_link = matches!(kind, PortKind::Link(..));
    if is_link || !shared.config.proxies.iter().any(|net| net.contains(from.ip())) {
        return Ok(from);
    }
    let told = Box::pin(proxy_protocol::read(stream, shared.config.header_timeout)).await?;
    Ok(told.unwrap_or(from))
}

/// Has the system find out which clients are gone without a word. What is accepted is as its listener.
fn keep_alive(listener: &TcpListener) {
    use rustix::net::sockopt;
    let set = sockopt::set_socket_keepalive(listener, true)
        .and_then(|()| sockopt::set_tcp_keepidle(listener, GONE_ASKED_AFTER))
        .and_then(|()| sockopt::set_tcp_keepintvl(listener, GONE_ASKED_EVERY))
        .and_then(|()| sockopt::set_tcp_keepcnt(listener, GONE_AFTER_TRIES));
    if let Err(error) = set {
        tracing::warn!(%error, "cannot enable TCP keepalive; dead clients may go undetected");
    }
}

/// Tells a client, as far as that can be done without waiting, that there is no room.
fn turn_away(shared: &Shared, stream: &TcpStream, from: SocketAddr, kind: PortKind) {
    let told = kind == PortKind::Http && stream.try_write(FULL).is_ok();
    if let Some(held_back) = shared.log_limit.allow(shared.context.clock.boot()) {
        tracing::warn!(%from, told, held_back, "connection refused: connection limit reached");
    }
}

fn note_end(ended: Result<(), tokio::task::JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "a connection handler panicked");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size_of_result<A, B, C, T>(_: impl FnOnce(A, B, C) -> T) -> usize {
        size_of::<T>()
    }

    #[test]
    fn an_idle_connection_does_not_hold_the_state_of_a_request() {
        let bytes = size_of_result(serve_session::<TcpStream>) + size_of::<Session>();
        assert!(bytes <= 900, "{bytes}");
    }
}
