//! Additional connections to another port of an instance that is already connected, such as FTP
//! data connections. They bypass the gate, which their parent connection has passed, and are cut
//! with it in a drain. A peer may ask for one only if the instance has its own IP address.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use flocker_base::sync::locked;
use hyper::header::HeaderValue;
use hyper::{HeaderMap, Request, Response, StatusCode};
use tokio_util::sync::CancellationToken;

use crate::codec::http_headers::{self, INSTANCE, Origin, PORT, SERVICE};
use crate::context::Shared;
use crate::http::error_response::ErrorResponse;
use crate::http::response_body::ResponseBody;
use crate::http::session::Session;
use crate::routing::table::Place;
use crate::service::Service;
use crate::service::activity::ConnectionStatus;
use crate::tunnel::{Kind, Tunnel};
use crate::upstream::connection::{Sent, UpstreamIo};
use crate::upstream::pool::{Route, Source};
use crate::upstream::request_body::RequestBody;

/// A port of an instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SideChannel {
    /// Which of its node's instances it is, by where that listens; only its own node makes anything of it.
    pub(crate) instance: Option<HeaderValue>,
    pub(crate) port: u16,
    client: Option<IpAddr>,
}

impl SideChannel {
    /// What a peer asks for, if it does. Without an instance it asks for a new connection, as for any.
    pub(crate) fn asked(
        headers: &HeaderMap,
        origin: &Origin,
    ) -> Option<Result<Self, ErrorResponse>> {
        let instance = Some(headers.get(INSTANCE)?.clone());
        let port = headers.get(PORT)?.to_str().ok().and_then(|port| port.parse().ok());
        let port = port.filter(|port| *port != 0);
        let malformed = || ErrorResponse::bad_request("the side channel port is malformed");
        Some(port.ok_or_else(malformed).map(|port| Self {
            instance,
            port,
            client: http_headers::client_of(headers, origin),
        }))
    }

    /// Whether the instance is the one that listens there.
    fn is_at(&self, address: SocketAddr) -> bool {
        let said = self.instance.as_ref().and_then(|text| text.to_str().ok()?.parse().ok());
        said == Some(address)
    }
}

/// Makes connections to ports of the instance that a client's connection goes to.
#[derive(Clone, Debug)]
pub(crate) struct SideChannelDialer {
    pub(crate) shared: Arc<Shared>,
    pub(crate) origin: Origin,
    pub(crate) service: Arc<Service>,
    pub(crate) route: Arc<Route>,
    pub(crate) instance: Option<HeaderValue>,
}

impl SideChannelDialer {
    /// Connects to this port of it.
    pub(crate) async fn open(&self, port: u16) -> io::Result<Tunnel> {
        let session = Session::new(Arc::clone(&self.shared), self.origin.clone());
        let beside = SideChannel {
            instance: self.instance.clone(),
            port,
            client: self.origin.client_ip(|| None),
        };
        open(&session, &self.service, &self.route, &beside).await
    }
}

/// Connects to it, on the way that the connection to the instance took.
async fn open(
    session: &Session,
    service: &Service,
    route: &Arc<Route>,
    beside: &SideChannel,
) -> io::Result<Tunnel> {
    let config = &session.shared.config;
    let connecting = async {
        match route.place() {
            Place::Local { address, .. } => {
                let to = (address.ip(), beside.port).into();
                let stream = session.shared.context.connector.tcp(None, to).await?;
                stream.set_nodelay(true)?;
                if !session.shared.context.files.has_room_for_upstream(&stream) {
                    return Err(io::Error::other("this node has reached its open file limit"));
                }
                Ok((UpstreamIo::Backend(stream), Bytes::new()))
            }
            Place::Remote { .. } => ask(session, service, route, beside).await,
            Place::Unknown | Place::Stopped => Err(io::ErrorKind::HostUnreachable.into()),
        }
    };
    let limit = match route.place() {
        Place::Remote { .. } => config.dial_timeout + config.connect_timeout,
        _ => config.connect_timeout,
    };
    let (io, early) = tokio::time::timeout(limit, connecting).await??;
    let (mut slot, route) = (service.tunnel(route.place(), beside.client), Arc::clone(route));
    // A pause in a file is not its end: only the deadline of a drain cuts it.
    slot.asked = CancellationToken::new();
    slot.activity.set(ConnectionStatus { is_busy: true, ..ConnectionStatus::default() });
    Ok(Tunnel {
        io,
        early,
        slot,
        route,
        instance: beside.instance.clone(),
        is_file: true,
        protocol: None,
        kind: Kind::Plain,
    })
}

/// Has the instance's node connect to it.
async fn ask(
    session: &Session,
    service: &Service,
    route: &Arc<Route>,
    beside: &SideChannel,
) -> io::Result<(UpstreamIo, Bytes)> {
    let mut request = Request::new(RequestBody::empty());
    let headers = request.headers_mut();
    http_headers::plain(headers);
    http_headers::name_client(headers, &session.origin);
    headers.insert(SERVICE, service.id_text().clone());
    headers.insert(PORT, beside.port.into());
    if let Some(instance) = &beside.instance {
        headers.insert(INSTANCE, instance.clone());
    }
    let upstream = route.pool().connect(Source::default()).await.map_err(io::Error::other)?;
    match upstream.send(request, &session.context.watch, route).await {
        Sent::Switched(_, io, early) => Ok((io, early)),
        Sent::Response(response, _) => {
            let status = response.status();
            Err(io::Error::other(format!("the service's node refused the connection: {status}")))
        }
        Sent::Unsent(_, error) | Sent::Failed(error) => Err(io::Error::other(error)),
        Sent::Expired(_) | Sent::Lost => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// Answers a peer that asks for it.
pub(crate) async fn answer(
    session: &Session,
    service: &Service,
    beside: &SideChannel,
) -> Result<Response<ResponseBody>, ErrorResponse> {
    let label = service.label();
    let places = service.gate.places();
    let routes = places.as_ref().map_or(&[][..], |places| places.routes());
    let is_it = |route: &&Arc<Route>| match route.place() {
        Place::Local { address, .. } => beside.is_at(address),
        Place::Remote { .. } | Place::Unknown | Place::Stopped => false,
    };
    let Some(route) = routes.iter().find(is_it) else {
        let text = format!("the instance of service '{label}' is no longer on this node");
        return Err(ErrorResponse::unavailable(text));
    };
    if !service.is_apart() {
        let text = format!(
            "service '{label}' has no IP address of its own, so only one port is reachable"
        );
        return Err(ErrorResponse::new(StatusCode::FORBIDDEN, text));
    }
    let tunnel = open(session, service, route, beside).await.map_err(|error| {
        let text = format!("cannot reach port {} of service '{label}': {error}", beside.port);
        ErrorResponse::new(StatusCode::BAD_GATEWAY, text)
    })?;
    *locked(&session.tunnel) = Some(Box::new(tunnel));
    let mut response = Response::new(ResponseBody::Full(None));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    http_headers::plain(response.headers_mut());
    Ok(response)
}
