//! Carries one request through the gate to an endpoint. It retries, there or at the next endpoint,
//! only if the upstream cannot have acted on the request.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flocker_base::sync::locked;
use flocker_base::{BootTime, StoreId};
use hyper::body::{Body, Incoming};
use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE, EXPECT, HeaderName, HeaderValue, UPGRADE};
use hyper::{HeaderMap, Method, Request, Response, Uri, Version};

use crate::codec::http_headers::{
    self, CHECKED, HISTORY, HOPS, INSTANCE, ORDERS, POLL, PUBLISHED, REFUSED, SERVICE, Wants,
};
use crate::http::error_response::ErrorResponse;
use crate::http::event_stream::is_event_stream;
use crate::http::response_body::ResponseBody;
use crate::http::session::Session;
use crate::io::deadlines::Phase;
use crate::routing::table::Place;
use crate::service::Service;
use crate::service::activity::Activity;
use crate::service::gate::Pass;
use crate::service::gate::core::Refusal;
use crate::service::orders::Order;
use crate::service::pattern::{Pattern, PatternFilter};
use crate::service::requests::RequestLine;
use crate::tunnel::resumable::{self, Resumable};
use crate::tunnel::{Kind, Tunnel};
use crate::upstream::connection::{Sent, Upstream, UpstreamIo};
use crate::upstream::pool::ConnectError;
use crate::upstream::replay::ReplaySource;
use crate::upstream::request_body::{Continue, RequestBody};

mod plain;

/// A request on its way, with what it takes to send it again.
pub(crate) struct Exchange<'a> {
    session: &'a Session,
    service: Arc<Service>,
    wants: Wants,
    weight: u64,
    hops: Vec<StoreId>,
    client: Option<IpAddr>,
    /// The server is to get the client's own forwarding headers.
    is_verbatim: bool,
    /// The head and body of a forwarded request, in case the peer hands it back.
    spare: Option<Spare>,
    /// Releases a body that waits for the peer's `100 Continue`.
    proceed: Option<Arc<Continue>>,
    /// When it first waited, if it did before this.
    pub(crate) since: Option<BootTime>,
    /// Whether a peer is sent [`CHECKED`].
    pub(crate) is_checked: bool,
    /// Whether the sender holds the body back until it gets `100 Continue`.
    pub(crate) expects_continue: bool,
    /// A container has just refused the port that the client asked for.
    is_port_closed: bool,
    /// The address of that port, if its container has yet to serve there.
    held_port: Option<SocketAddr>,
    /// The node that a peer has just named as the service's new one.
    moved_to: Option<StoreId>,
}

struct Spare {
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Option<ReplaySource>,
}

/// Where an attempt led.
enum Attempt {
    Done(Response<ResponseBody>),
    /// Nothing was sent, or the peer acted on nothing: it waits for another chance.
    Again(Request<RequestBody>, Pass),
}

impl<'a> Exchange<'a> {
    /// `weight`: roughly the bytes it occupies while held; `hops`: the nodes it came through.
    pub(crate) const fn new(
        session: &'a Session,
        service: Arc<Service>,
        wants: Wants,
        weight: u64,
        hops: Vec<StoreId>,
    ) -> Self {
        Self {
            session,
            service,
            wants,
            weight,
            hops,
            client: None,
            is_verbatim: false,
            spare: None,
            proceed: None,
            since: None,
            is_checked: false,
            expects_continue: false,
            is_port_closed: false,
            held_port: None,
            moved_to: None,
        }
    }

    /// The response, or the proxy's own answer instead of one.
    pub(crate) async fn run(
        mut self,
        mut request: Request<RequestBody>,
    ) -> Result<Response<ResponseBody>, ErrorResponse> {
        let from_peer = self.session.origin.is_peer();
        self.session
            .context
            .watch
            .set_lasting(self.wants == Wants::Call || self.is_for_publisher());
        self.is_verbatim = self.wants != Wants::Plain && request.headers().contains_key(PUBLISHED);
        let gate = Arc::clone(&self.service.gate);
        if from_peer && self.service.is_shared() && !gate.serves_here() {
            return Err(self.disagreement());
        }
        self.client = http_headers::client_of(request.headers(), &self.session.origin);
        let held = self.service.activities.held(|| match self.wants {
            Wants::Plain => number(request.headers(), POLL).map(Pattern),
            _ => Some(Pattern::of(line_of(&request).as_bytes())),
        });
        if let Some(released) = held {
            released.cancelled().await;
        }
        let mut pass =
            gate.enter(self.weight, self.since).await.map_err(|why| self.refused(why))?;
        let (mut tried, is_get) = (Vec::new(), request.method() == Method::GET);
        let mut retries = 0;
        loop {
            if self.follow_redirect(&mut pass, &tried) || pass.turn(from_peer, &tried) {
                let line = (self.wants != Wants::Plain).then(|| line_of(&request));
                pass.work = line.map(|it| self.service.activities.requests.enter(self.client, it));
                let (back, spent) = match self.attempt(request, pass).await? {
                    Attempt::Done(mut response) => {
                        if is_get && has_events(response.headers()) {
                            response.body_mut().follow_events();
                        } else if self.wants == Wants::Call {
                            response.body_mut().follow_call();
                        }
                        return Ok(response);
                    }
                    Attempt::Again(request, pass) => (request, pass),
                };
                self.session.context.watch.enter(Phase::Held);
                tried.push(spent.route().place());
                (request, pass) = (back, spent);
                continue;
            }
            if let Some(address) = self.held_port.take() {
                tried.clear();
                pass = Box::pin(self.await_port(pass, address)).await?;
                continue;
            }
            if from_peer && pass.is_shared() {
                // The node that has the client tries another.
                return Err(self.disagreement());
            }
            tried.clear();
            if std::mem::take(&mut self.is_port_closed) {
                pass = Box::pin(self.retry_closed_port(pass, &mut retries)).await?;
                continue;
            }
            let (entry, probe) = gate.enter_again(pass, self.weight);
            if let Some(probe) = probe {
                self.session.shared.probe(&self.service, probe);
            }
            pass = entry.verdict().await.map_err(|why| self.refused(why))?;
        }
    }

    /// Returns whether a peer has named a node that was not tried yet. The pass is then for that node.
    fn follow_redirect(&mut self, pass: &mut Pass, tried: &[Place]) -> bool {
        let node = self.moved_to.take().filter(|&node| !tried.contains(&Place::Remote { node }));
        let node = node.filter(|_| tried.len() < self.session.shared.config.max_hops);
        let route = node.and_then(|node| self.session.shared.route_to(node));
        route.inspect(|route| pass.redirect(route)).is_some()
    }

    /// Sends the request to the place that the pass is for.
    async fn attempt(
        &mut self,
        request: Request<RequestBody>,
        pass: Pass,
    ) -> Result<Attempt, ErrorResponse> {
        let node = match pass.route().place() {
            Place::Remote { node } => Some(node),
            Place::Local { .. } if self.wants == Wants::Plain => {
                return self.plain(request, pass).await;
            }
            Place::Local { .. } | Place::Unknown | Place::Stopped => None,
        };
        let mut request = match node {
            Some(node) => self.addressed(request, node)?,
            None => {
                let mut request = request;
                http_headers::unmark_verbatim(request.headers_mut());
                request.headers_mut().remove(SERVICE);
                request.headers_mut().remove(HOPS);
                request.headers_mut().remove(CHECKED);
                request.headers_mut().remove(EXPECT);
                self.release_body();
                request
            }
        };
        let source = self.session.source(self.client.filter(|_| self.is_for_publisher()));
        // A connection that lay unused may have been closed just now. As long as nothing was
        // written, the next is as good; a new one settles it.
        loop {
            let connected = tokio::select! {
                biased;
                connected = pass.route().pool().get(self.wants == Wants::Call, source) => connected,
                () = pass.route().until_lost() => return Ok(Attempt::Again(request, pass)),
            };
            let (upstream, is_new) = match connected {
                Ok(got) => got,
                Err(error) if error.is_limit() => return Err(self.busy(&error)),
                Err(error) => {
                    tracing::debug!(service = %self.service.label(), %error, "endpoint unreachable");
                    return Ok(Attempt::Again(request, pass));
                }
            };
            let watch = &self.session.context.watch;
            watch.enter_waiting(node.is_some(), self.session.shared.context.clock.boot());
            match upstream.send(request, watch, pass.route()).await {
                Sent::Unsent(back, error) => {
                    request = *back;
                    if is_new || pass.route().is_lost() {
                        tracing::debug!(service = %self.service.label(), %error, "request not sent");
                        return Ok(Attempt::Again(request, pass));
                    }
                }
                Sent::Response(response, upstream) => {
                    return self.responded(response, upstream, pass);
                }
                Sent::Switched(response, io, early) => {
                    return self.switched(response, io, early, &pass);
                }
                // None of the client's bytes is sent before the peer has answered.
                Sent::Failed(_) | Sent::Lost if self.wants == Wants::Plain => {
                    tracing::debug!(service = %self.service.label(), "the peer did not answer");
                    return self.handed_back(pass);
                }
                Sent::Failed(error) => return Err(self.broken(&error)),
                Sent::Expired(what) => {
                    return Err(ErrorResponse::expired(&self.service.label(), what));
                }
                Sent::Lost => return Err(ErrorResponse::lost(&self.service.label())),
            }
        }
    }

    fn is_for_publisher(&self) -> bool {
        self.wants != Wants::Plain && self.session.shared.publisher(self.service.id).is_some()
    }

    fn release_body(&mut self) {
        if let Some(proceed) = self.proceed.take() {
            proceed.release();
        }
    }

    fn busy(&self, error: &ConnectError) -> ErrorResponse {
        let label = self.service.label();
        ErrorResponse::unavailable(format!("service '{label}' is busy: {error}; try again"))
    }

    /// Adds what a peer needs to know, and keeps a copy in case the peer hands the request back.
    fn addressed(
        &mut self,
        mut request: Request<RequestBody>,
        node: StoreId,
    ) -> Result<Request<RequestBody>, ErrorResponse> {
        let config = &self.session.shared.config;
        if self.hops.contains(&node) || self.hops.len() >= config.max_hops {
            return Err(self.disagreement());
        }
        let size = request.body().size_hint();
        let fits = size.upper().is_some_and(|length| length <= config.replay_bytes as u64);
        // What this node relays ends with it, and it may have been drained in order to stop.
        // So it relays only what the peer cannot send again.
        let can_resend = self.wants != Wants::Call && (fits || self.expects_continue);
        if self.session.origin.is_peer() && can_resend {
            return Err(ErrorResponse { moved_to: Some(node), ..self.disagreement() });
        }
        self.service.count_forwarded();
        let headers = request.headers_mut();
        if let Some(client) =
            self.client.filter(|_| self.is_verbatim && !headers.contains_key(PUBLISHED))
        {
            http_headers::mark_verbatim(headers, client);
        }
        headers.insert(SERVICE, self.service.id_text().clone());
        if self.is_checked {
            headers.insert(CHECKED, HeaderValue::from(0));
        }
        if self.hops.is_empty() {
            headers.remove(HOPS);
        } else {
            headers.insert(HOPS, http_headers::hops_value(&self.hops));
        }
        if request.body().is_end_stream() {
            self.keep(&request, None);
            return Ok(request);
        }
        let waits = self.wants != Wants::Call && !fits;
        if (waits || size.lower() <= config.replay_bytes as u64)
            && let Some(body) = request.body_mut().take_live()
        {
            let source = ReplaySource::new(body, config.replay_bytes);
            *request.body_mut() = self.replayed(&source)?;
            self.keep(&request, Some(source));
        }
        if waits {
            // The body may not fit the replay buffer, so it stays with the client until the service reads it.
            self.proceed = Some(Continue::expect(&mut request));
        }
        Ok(request)
    }

    fn disagreement(&self) -> ErrorResponse {
        let label = self.service.label();
        ErrorResponse::unavailable(format!(
            "the nodes do not yet agree on the location of service '{label}'; the request was not \
             processed; try again"
        ))
        .handed_back()
    }

    fn keep(&mut self, request: &Request<RequestBody>, body: Option<ReplaySource>) {
        self.spare = Some(Spare {
            method: request.method().clone(),
            uri: request.uri().clone(),
            headers: request.headers().clone(),
            body,
        });
    }

    fn replayed(&self, source: &ReplaySource) -> Result<RequestBody, ErrorResponse> {
        let limit = self.session.shared.config.max_body_bytes.unwrap_or(u64::MAX);
        let body = source.give().ok_or_else(|| {
            ErrorResponse::unavailable("the request body cannot be resent; try again")
        })?;
        Ok(RequestBody::replay(body, limit, Arc::clone(&self.session.context)))
    }

    fn responded(
        &mut self,
        mut response: Response<Incoming>,
        mut upstream: Upstream,
        pass: Pass,
    ) -> Result<Attempt, ErrorResponse> {
        let forwarded = matches!(pass.route().place(), Place::Remote { .. });
        if forwarded && let Some(refusal) = response.headers().get(REFUSED) {
            self.moved_to = refusal.to_str().ok().and_then(|node| node.parse().ok());
            drop((response, upstream));
            return self.handed_back(pass);
        }
        self.release_body();
        if let Some(seconds) = http_headers::keep_alive_seconds(response.headers()) {
            let said = Duration::from_secs(seconds) / 2;
            upstream.idle_limit = upstream.idle_limit.min(said);
        }
        http_headers::prepare_response(response.headers_mut(), false);
        let watch = Arc::clone(&self.session.context.watch);
        watch.enter(Phase::Sending);
        let service = Arc::clone(&self.service);
        let (mut head, body) = response.into_parts();
        head.extensions.clear();
        head.version = Version::HTTP_11;
        let body = ResponseBody::passed(body, upstream, pass, service, watch);
        Ok(Attempt::Done(Response::from_parts(head, body)))
    }

    /// The peer acted on nothing of it.
    /// It is tried again from here, or by the node it came from.
    fn handed_back(&mut self, pass: Pass) -> Result<Attempt, ErrorResponse> {
        if self.session.origin.is_peer() {
            // The node that has the client is the one to try again: its routes may be newer.
            return Err(self.disagreement());
        }
        let Some(spare) = self.spare.take() else {
            return Err(ErrorResponse::unavailable(format!(
                "the nodes do not yet agree on the location of service '{}', and the request body \
                 is too large to resend; try again",
                self.service.label()
            )));
        };
        let body = match &spare.body {
            Some(source) => self.replayed(source)?,
            None => RequestBody::empty(),
        };
        let mut request = Request::new(body);
        *request.method_mut() = spare.method.clone();
        *request.uri_mut() = spare.uri.clone();
        *request.headers_mut() = spare.headers.clone();
        self.spare = Some(spare);
        Ok(Attempt::Again(request, pass))
    }

    fn switched(
        &self,
        mut response: Response<Incoming>,
        io: UpstreamIo,
        early: Bytes,
        pass: &Pass,
    ) -> Result<Attempt, ErrorResponse> {
        if self.wants == Wants::Answer {
            return Err(ErrorResponse::switched(&self.service.label()));
        }
        http_headers::prepare_response(response.headers_mut(), true);
        let instance = response.headers().get(INSTANCE).cloned();
        let history = number(response.headers(), HISTORY);
        let upgrade = response.headers().get(UPGRADE).map_or(&[][..], HeaderValue::as_bytes);
        let kind = match history {
            Some(history) if self.wants == Wants::Plain && !self.session.origin.is_peer() => {
                Kind::Resumable(Resumable::remote(history))
            }
            _ if upgrade.eq_ignore_ascii_case(b"websocket") => Kind::WebSocket,
            _ => Kind::Plain,
        };
        let is_resumable = matches!(kind, Kind::Resumable(_));
        let activity = self.carry(io, early, pass, instance, kind);
        if is_resumable && let Some(filter) = number(response.headers(), POLL) {
            activity.set_held_filter(PatternFilter(filter));
        }
        if is_resumable && let Some(order) = number(response.headers(), ORDERS) {
            activity.set_order(Order::from_word(order));
            activity.coordinate();
        }
        let (mut head, _) = response.into_parts();
        head.extensions.clear();
        Ok(Attempt::Done(Response::from_parts(head, ResponseBody::Full(None))))
    }

    /// The client's connection becomes a tunnel to there, once it has its answer.
    fn carry(
        &self,
        io: UpstreamIo,
        early: Bytes,
        pass: &Pass,
        instance: Option<HeaderValue>,
        kind: Kind,
    ) -> Arc<Activity> {
        let route = Arc::clone(pass.route());
        let slot = self.service.tunnel(route.place(), self.client);
        let activity = Arc::clone(&slot.activity);
        let tunnel =
            Tunnel { io, early, slot, route, instance, is_file: false, protocol: None, kind };
        *locked(&self.session.tunnel) = Some(Box::new(resumable::unframe(tunnel)));
        activity
    }

    /// The connection failed after the request had gone out.
    fn broken(&self, error: &hyper::Error) -> ErrorResponse {
        let fate = &self.session.context.fate;
        if fate.is_too_large() {
            return ErrorResponse::too_large(
                self.session.shared.config.max_body_bytes.unwrap_or(u64::MAX),
            );
        }
        if fate.is_client_fault() {
            return ErrorResponse::bad_request("the request body is truncated or malformed");
        }
        ErrorResponse::broken(&self.service.label(), error)
    }

    fn refused(&self, why: Refusal) -> ErrorResponse {
        ErrorResponse::refused(&self.session.shared, &self.service, why)
    }
}

fn line_of(request: &Request<RequestBody>) -> RequestLine {
    RequestLine::new(request.method().as_str().as_bytes(), request.uri().path().as_bytes())
}

fn number(headers: &HeaderMap, name: HeaderName) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

/// Whether a response is an event stream in which the events can be seen.
fn has_events(headers: &HeaderMap) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|kind| is_event_stream(kind.as_bytes()))
        && !headers.contains_key(CONTENT_ENCODING)
}
