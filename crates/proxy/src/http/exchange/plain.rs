//! The last hop of a connection that is not HTTP: to a port of a local instance.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flocker_base::Epoch;
use hyper::{HeaderMap, Request, Response, StatusCode};

use super::{Attempt, Exchange, number};
use crate::codec::http_headers::{self, HISTORY, INSTANCE, ORDERS, POLL, PORT, PUBLISHED};
use crate::http::error_response::ErrorResponse;
use crate::http::response_body::ResponseBody;
use crate::routing::table::Place;
use crate::service::encrypted::Endpoint;
use crate::service::gate::Pass;
use crate::tunnel::Kind;
use crate::tunnel::resumable::Resumable;
use crate::upstream::connection::UpstreamIo;
use crate::upstream::pool::ConnectError;
use crate::upstream::request_body::RequestBody;

/// A container that refuses may have just exited. These give the agent time to notice, and to close the gate.
const CLOSED_PORT_RETRIES: u8 = 40;
const CLOSED_PORT_PAUSE: Duration = Duration::from_millis(50);

impl Exchange<'_> {
    /// Connects to the service itself, for a client that speaks another protocol than HTTP.
    pub(super) async fn plain(
        &mut self,
        request: Request<RequestBody>,
        pass: Pass,
    ) -> Result<Attempt, ErrorResponse> {
        let wanted = request.headers().get(PORT).and_then(|port| port.to_str().ok()?.parse().ok());
        let declared = wanted.and_then(|port| self.service.port_for(&[port]));
        // Any other port only if the instance has its own address: at a shared one it may be another service's.
        let is_main = |port| matches!(pass.route().place(), Place::Local { address, .. } if address.port() == port);
        let undeclared =
            wanted.filter(|port| declared.is_none() && self.service.is_apart() && !is_main(*port));
        let port = declared.or(undeclared);
        if let (Place::Local { address, .. }, Some(port)) = (pass.route().place(), port) {
            let address = SocketAddr::new(address.ip(), port);
            if self.session.shared.held_ports.has(address) {
                self.held_port = Some(address);
                return Ok(Attempt::Again(request, pass));
            }
        }
        let round = number(request.headers(), ORDERS);
        let barrier = self.session.shared.barrier(&self.service);
        if let Some(barrier) = barrier.as_ref().filter(|it| round != Some(it.round().into())) {
            barrier.opened.cancelled().await;
        }
        let address = self.client.filter(|_| request.headers().contains_key(PUBLISHED));
        match pass.route().pool().open(port, self.session.source(address)).await {
            Ok((io, _slot)) => {
                let mut response = Response::new(ResponseBody::Full(None));
                *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
                http_headers::plain(response.headers_mut());
                // Checked before the history is read: a barrier renews that before it opens.
                let barrier = barrier.filter(|it| !it.opened.is_cancelled());
                let mut kind = Kind::Plain;
                if let Place::Local { address, epoch } = pass.route().place() {
                    if request.headers().contains_key(HISTORY) {
                        kind = self.resumable(epoch, response.headers_mut());
                    }
                    response
                        .headers_mut()
                        .insert(INSTANCE, http_headers::value(&address.to_string()));
                }
                let is_reachable =
                    matches!(kind, Kind::ForPeer(_)) || !self.session.origin.is_peer();
                let endpoint = self.endpoint(&io, &pass);
                let activity = self.carry(io, Bytes::new(), &pass, None, kind);
                if let Some(endpoint) = endpoint {
                    activity.encrypted.watch(endpoint);
                }
                if round.is_some() && is_reachable && !self.service.is_shared() {
                    activity.coordinate();
                    if let Some(barrier) = barrier {
                        barrier.admit(&activity);
                    }
                    response.headers_mut().insert(ORDERS, activity.order().to_word().into());
                }
                Ok(Attempt::Done(response))
            }
            Err(error) if error.is_limit() => Err(self.busy(&error)),
            // This says nothing about the instance, so the gate must not hold other clients for it.
            Err(_) if undeclared.is_some() => Err(self.closed_port()),
            Err(error) => {
                let is_refused = matches!(&error, ConnectError::Backend(_, it) if it.kind() == ErrorKind::ConnectionRefused);
                self.is_port_closed = is_refused && wanted.is_some() && self.service.is_apart();
                tracing::debug!(service = %self.service.label(), %error, "endpoint unreachable");
                Ok(Attempt::Again(request, pass))
            }
        }
    }

    /// `None` for a service without a volume, which no move asks about its transactions.
    fn endpoint(&self, io: &UpstreamIo, pass: &Pass) -> Option<Endpoint> {
        let socket = io.socket().filter(|_| io.is_backend() && !self.service.is_shared())?;
        let port = socket.peer_addr().ok()?.port();
        let source_port = socket.local_addr().ok()?.port();
        Some(Endpoint { route: Arc::clone(pass.route()), port, source_port })
    }

    /// Offers to resume sessions with the local instance, if its service allows that.
    fn resumable(&self, epoch: Epoch, response: &mut HeaderMap) -> Kind {
        let Some(history) = self.session.shared.continuity.history(self.service.id, epoch) else {
            return Kind::Plain;
        };
        if !self.session.origin.is_peer() {
            return Kind::Resumable(Resumable::local(history));
        }
        response.insert(HISTORY, history.into());
        response.insert(POLL, self.service.activities.held_filter().0.into());
        Kind::ForPeer(Arc::clone(&self.service.sessions))
    }

    /// Passes the gate again without closing it, which would hold up the clients of other ports.
    pub(super) async fn retry_closed_port(
        &self,
        spent: Pass,
        retries: &mut u8,
    ) -> Result<Pass, ErrorResponse> {
        drop(spent);
        *retries += 1;
        if *retries > CLOSED_PORT_RETRIES {
            return Err(self.closed_port());
        }
        tokio::time::sleep(CLOSED_PORT_PAUSE).await;
        self.service.gate.enter(self.weight, self.since).await.map_err(|why| self.refused(why))
    }

    /// Waits outside the gate, so that no drain waits for this connection, and then passes the gate again.
    pub(super) async fn await_port(
        &mut self,
        spent: Pass,
        address: SocketAddr,
    ) -> Result<Pass, ErrorResponse> {
        let shared = &self.session.shared;
        let now = shared.context.clock.boot();
        let since = *self.since.insert(self.since.or(spent.since()).unwrap_or(now));
        drop(spent);
        let left = shared.config.max_hold.saturating_sub(now.saturating_since(since));
        let released = tokio::time::timeout(left, shared.held_ports.until_released(address)).await;
        released.map_err(|_late| self.closed_port())?;
        self.service.gate.enter(self.weight, self.since).await.map_err(|why| self.refused(why))
    }

    fn closed_port(&self) -> ErrorResponse {
        let text =
            format!("the port of service '{}' is not accepting connections", self.service.label());
        ErrorResponse::new(StatusCode::BAD_GATEWAY, text)
    }
}
