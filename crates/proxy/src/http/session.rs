//! The per-connection state of HTTP: finds the service of a request, refuses invalid requests and
//! prepares the rest for the upstream. It sends nothing itself.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use flocker_base::sync::locked;
use flocker_base::{BootTime, Clock, StoreId};
use hyper::body::{Body, Incoming};
use hyper::header::{HOST, HeaderValue, TRANSFER_ENCODING};
use hyper::http::request::Parts;
use hyper::http::uri::{Authority, Scheme};
use hyper::{Method, Request, Response, StatusCode, Uri, Version};

use crate::codec::forwarding::name_real_client;
use crate::codec::http_headers::{self, CHECKED, Forwarding, Origin, SERVICE, Wants};
use crate::config::TrustedNet;
use crate::context::sites::Routed;
use crate::context::{RouteEntry, Shared};
use crate::http::access_log::{AccessLine, without_userinfo};
use crate::http::acme;
use crate::http::error_response::ErrorResponse;
use crate::http::exchange::Exchange;
use crate::http::forward_auth::{self, Approval, Verdict};
use crate::http::response_body::ResponseBody;
use crate::http::rules;
use crate::http::side_channel::{self, SideChannel};
use crate::io::deadlines::{Limits, Phase, Watch};
use crate::routing::http_route::HttpRoute;
use crate::routing::path_table::PathError;
use crate::routing::table::{AcmeHost, Publisher, host_key};
use crate::service::Service;
use crate::tunnel::Tunnel;
use crate::upstream::pool::Source;
use crate::upstream::request_body::{BodyContext, BodyFate, RequestBody};

/// One client's connection, as its requests see it.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) shared: Arc<Shared>,
    pub(crate) origin: Origin,
    pub(crate) context: Arc<BodyContext>,
    /// Set when the last response was 101: the connection becomes a tunnel.
    pub(crate) tunnel: Mutex<Option<Box<Tunnel>>>,
    /// What is known of the next request.
    begun: Mutex<Option<Begun>>,
}

/// A request that was counted, and maybe held, before it took another way.
#[derive(Clone, Copy, Debug)]
struct Begun {
    since: Option<BootTime>,
}

impl Session {
    /// A connection that has just been made.
    pub(crate) fn new(shared: Arc<Shared>, origin: Origin) -> Self {
        let forwarded = shared.config.forwarded_response_timeout();
        let (limits, first) = if origin.is_peer() {
            (Limits::peer(&shared.config, forwarded), Phase::Idle)
        } else {
            (Limits::client(&shared.config, forwarded), Phase::Head)
        };
        let watch = Arc::new(Watch::new(Arc::clone(&shared.context.clock), limits, first));
        let context = Arc::new(BodyContext { watch, fate: BodyFate::default() });
        Self { shared, origin, context, tunnel: Mutex::default(), begun: Mutex::default() }
    }

    /// Answers one request. Every failure becomes an answer.
    pub(crate) async fn exchange(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<ResponseBody>, Infallible> {
        self.context.watch.enter(Phase::Held);
        self.context.fate.reset();
        // A peer's requests are told of where their clients are.
        let line = match &self.origin {
            Origin::Client(_) => AccessLine::of(&request, || self.origin.shown(), self.clock()),
            Origin::Peer(_) => None,
        };
        let own = host_of(&request).ok().and_then(|host| self.acme(host)).and_then(|(host, it)| {
            acme::answer(&it, &host, request.uri(), self.shared.tls_port.get().copied())
        });
        let answered = match own {
            Some(response) => {
                self.context.watch.enter(Phase::Idle);
                Ok(response)
            }
            None => self.answer(request).await,
        };
        let response = match answered {
            Ok(response) => response,
            Err((answer, service)) => {
                self.log(&answer, service.as_deref());
                self.context.watch.enter(Phase::Idle);
                answer.into_response(self.origin.is_peer())
            }
        };
        Ok(match line {
            Some(line) => line.follow(response),
            None => response,
        })
    }

    /// Whom an upstream connection is for, if its backend is to see this address.
    pub(crate) const fn source(&self, address: Option<IpAddr>) -> Source {
        Source { address, is_cleartext: self.origin.is_cleartext() }
    }

    /// The next request was counted already. `since`: when it first waited, if it did.
    pub(crate) fn begun(&self, since: Option<BootTime>) {
        *locked(&self.begun) = Some(Begun { since });
    }

    fn clock(&self) -> &Arc<dyn Clock> {
        &self.shared.context.clock
    }

    async fn answer(
        &self,
        request: Request<Incoming>,
    ) -> Result<Response<ResponseBody>, (ErrorResponse, Option<Arc<Service>>)> {
        let (routed, hops) = self.route(&request).map_err(|answer| (answer, None))?;
        let forwarding = self.forwarding(&routed);
        let Routed { entry, restrictions, rewrite, is_checked, identity_headers } = routed;
        if let Some(page) = rewrite.as_deref().and_then(|route| {
            rules::maintenance_page(&self.shared, &self.origin, route, request.headers())
        }) {
            self.context.watch.enter(Phase::Idle);
            return Ok(ErrorResponse::maintenance(page));
        }
        let RouteEntry { service, counts } = entry;
        let began = self.clock().boot();
        let blame = Arc::clone(&service);
        let exchanged = async {
            let mut request = self.checked(request)?;
            let begun = locked(&self.begun).take();
            if let Some(names) = &identity_headers {
                forward_auth::remove_forged(request.headers_mut(), names);
            }
            let mut approval = Approval::default();
            if !restrictions.is_empty() {
                let (head, body) = request.into_parts();
                match Box::pin(self.admit(&restrictions, &head)).await? {
                    Verdict::Admitted(given) => approval = given,
                    Verdict::Refused(response) => {
                        self.context.watch.enter(Phase::Idle);
                        return Ok(*response);
                    }
                }
                request = Request::from_parts(head, body);
            }
            if let Some(route) = &rewrite
                && let Some(to) = &route.redirect
            {
                self.context.watch.enter(Phase::Idle);
                return rules::redirect(to, route.prefix(), request.uri());
            }
            if is_checked {
                rules::confine(request.headers_mut());
            }
            if begun.is_none() {
                service.count_request();
            }
            let wants = http_headers::wants(request.headers(), &self.origin);
            let is_call =
                request.version() == Version::HTTP_2 && http_headers::is_call(request.headers());
            let wants = match wants {
                _ if is_call => Wants::Call,
                wants if request.body().is_end_stream() => wants,
                _ => Wants::Answer,
            };
            if wants == Wants::Plain
                && let Some(beside) = SideChannel::asked(request.headers(), &self.origin)
            {
                return side_channel::answer(self, &service, &beside?).await;
            }
            let expects_continue = request.headers().contains_key(hyper::header::EXPECT);
            let proxies = rewrite.as_ref().map_or(&[][..], |route| &route.trusted_proxies);
            let mut request = self.rewritten(request, wants, forwarding, proxies)?;
            if let Some(route) = rewrite.as_ref().filter(|route| route.strip_prefix) {
                rules::strip(&mut request, route.prefix())?;
            }
            // This comes last, so that the client cannot have them removed through `Connection`.
            approval.add_to(request.headers_mut());
            let target = request.uri().path().len() + request.uri().query().map_or(0, str::len);
            let weight = http_headers::weight(request.headers(), target);
            let mut exchange = Exchange::new(self, service, wants, weight, hops);
            exchange.since = begun.and_then(|begun| begun.since);
            exchange.expects_continue = expects_continue;
            exchange.is_checked = is_checked;
            exchange.run(request).await
        };
        let answered = exchanged.await;
        if let Some(counts) = counts {
            let status = answered.as_ref().map_or_else(|answer| answer.status, Response::status);
            counts.note(self.clock().boot() - began, status.is_server_error());
        }
        answered.map_err(|answer| (answer, Some(blame)))
    }

    /// Applies the access rules of these routes. Cancel safe.
    async fn admit(
        &self,
        routes: &[Arc<HttpRoute>],
        head: &Parts,
    ) -> Result<Verdict, ErrorResponse> {
        rules::authorize(&self.shared, &self.origin, routes, &head.headers).await?;
        forward_auth::ask_all(self, routes, head).await
    }

    /// Which service the request is for, and through which nodes it came.
    fn route(&self, request: &Request<Incoming>) -> Result<(Routed, Vec<StoreId>), ErrorResponse> {
        let most = self.shared.config.max_hops;
        let mut hops = Vec::new();
        if let Origin::Peer(from) = &self.origin {
            hops = http_headers::parse_hops(request.headers(), most).ok_or_else(|| {
                ErrorResponse::bad_request("the list of forwarding nodes is malformed")
            })?;
            hops.push(*from);
            if let Some(id) = request.headers().get(SERVICE) {
                let id = id.to_str().ok().and_then(|id| id.parse().ok());
                let id =
                    id.ok_or_else(|| ErrorResponse::bad_request("the service ID is malformed"))?;
                return match self.shared.service(id) {
                    Some(service) => Ok((self.forwarded(request, service)?, hops)),
                    // This node's routes are behind the sender's.
                    None => Err(ErrorResponse::unavailable(format!(
                        "service {id} is not yet known to this node"
                    ))
                    .handed_back()),
                };
            }
        }
        Ok((self.named(host_of(request)?, request.uri().path())?, hops))
    }

    /// Takes a peer's request, unless the client's node did not know that the service has access rules.
    fn forwarded(
        &self,
        request: &Request<Incoming>,
        service: Arc<Service>,
    ) -> Result<Routed, ErrorResponse> {
        let is_http = http_headers::wants(request.headers(), &self.origin) != Wants::Plain;
        let is_checked = is_http && request.headers().contains_key(CHECKED);
        if is_http && !is_checked && self.shared.is_restricted(service.id) {
            // Not handed back: the peer would send it again as it is.
            let text = "the node that took the request lacks the service's access rules; try again";
            return Err(ErrorResponse::unavailable(text));
        }
        Ok(Routed { is_checked, ..Routed::from(RouteEntry { service, counts: None }) })
    }

    /// The ACME settings of a host, if this is a client's plain HTTP.
    pub(crate) fn acme(&self, host: &str) -> Option<(String, AcmeHost)> {
        if self.origin.is_peer() || self.origin.is_secure() { None } else { self.shared.acme(host) }
    }

    /// The route of a host and path. The name in the TLS handshake has no say, because browsers use a
    /// connection for all names of its certificate.
    pub(crate) fn named(&self, host: &str, path: &str) -> Result<Routed, ErrorResponse> {
        let key = host_key(host).ok_or_else(|| {
            ErrorResponse::bad_request(match without_userinfo(host) {
                bare if bare == host => format!("'{}' is not a valid Host", shown(host)),
                bare => format!("'...@{}' is not a valid Host", shown(bare)),
            })
        })?;
        match self.shared.request_route(self.origin.is_secure(), &key, path) {
            Some(Ok(routed)) => return Ok(routed),
            Some(Err(PathError::Malformed)) => return Err(rules::malformed_path()),
            Some(Err(PathError::NoRoute)) => {
                let text = format!("no route for this path of host '{}'", shown(&key));
                return Err(ErrorResponse::new(StatusCode::NOT_FOUND, text));
            }
            None if self.origin.is_secure() => {
                let text = format!("this node does not terminate TLS for '{}'", shown(&key));
                return Err(ErrorResponse::new(StatusCode::MISDIRECTED_REQUEST, text));
            }
            None => {}
        }
        let default = self
            .shared
            .http_port
            .get()
            .and_then(|port| self.shared.default_route(*port, self.origin.local()));
        if default.is_some_and(|route| !route.is_main) {
            let text = format!("host '{}' needs a connection of its own", shown(&key));
            return Err(ErrorResponse::new(StatusCode::MISDIRECTED_REQUEST, text).closing());
        }
        let service = default.and_then(|route| self.shared.service(route.service));
        service.map(|service| RouteEntry { service, counts: None }.into()).ok_or_else(|| {
            let defaults = self.shared.default_routes.load();
            let hint = if defaults.iter().any(|route| self.shared.is_restricted(route.service)) {
                "a service with access rules gets only its routed hosts"
            } else {
                "`flocker service ls` lists the routed hosts"
            };
            let text = format!("no route for host '{}' ({hint})", shown(&key));
            ErrorResponse::new(StatusCode::NOT_FOUND, text)
        })
    }

    /// A server that has the HTTP port gets any header from any client there, so it does on its routes too.
    pub(crate) fn forwarding(&self, routed: &Routed) -> Forwarding {
        let id = routed.entry.service.id;
        let is_routed = routed.entry.counts.is_some();
        let has_http_port = !self.origin.is_peer()
            && !routed.is_checked
            && self.shared.publisher(id) == Some(Publisher::Direct)
            && self.shared.default_routes.load().iter().any(|route| {
                route.service == id
                    && route.is_main
                    && (route.address.is_none() || !is_routed)
                    && self.shared.http_port.get() == Some(&route.published)
            });
        match (has_http_port, is_routed) {
            (false, _) => Forwarding::Replace,
            (true, true) => Forwarding::Append,
            (true, false) => Forwarding::Verbatim,
        }
    }

    /// Refuses what this proxy does not pass on, and wraps the body with its limit.
    fn checked(&self, request: Request<Incoming>) -> Result<Request<RequestBody>, ErrorResponse> {
        if request.method() == Method::CONNECT {
            let text = "CONNECT is not supported: this is not a forward proxy";
            return Err(ErrorResponse::new(StatusCode::METHOD_NOT_ALLOWED, text).closing());
        }
        let limit = self.shared.config.max_body_bytes.unwrap_or(u64::MAX);
        if request.body().size_hint().lower() > limit {
            return Err(ErrorResponse::too_large(limit));
        }
        let (head, body) = request.into_parts();
        let body = if body.is_end_stream() {
            RequestBody::empty()
        } else {
            RequestBody::live(body, limit, Arc::clone(&self.context))
        };
        Ok(Request::from_parts(head, body))
    }

    /// The request as an upstream gets it. Its route trusts these `proxies`.
    pub(super) fn rewritten(
        &self,
        request: Request<RequestBody>,
        wants: Wants,
        forwarding: Forwarding,
        proxies: &[TrustedNet],
    ) -> Result<Request<RequestBody>, ErrorResponse> {
        let (mut head, body) = request.into_parts();
        if let Some(authority) = head.uri.authority() {
            // The target is an absolute URI: its host is the one that counts (RFC 9112, 3.2.2).
            let Ok(host) = HeaderValue::from_str(authority.as_str()) else {
                return Err(ErrorResponse::bad_request("the target's host is malformed"));
            };
            head.headers.insert(HOST, host);
            head.uri = match head.uri.path_and_query() {
                Some(path) => Uri::from(path.clone()),
                None => Uri::from_static("/"),
            };
        }
        if head.version == Version::HTTP_2 {
            http_headers::join_cookies(&mut head.headers);
        }
        head.version = Version::HTTP_11;
        head.extensions.clear();
        let trusting = (!proxies.is_empty()).then(|| self.origin.clone().trusting(proxies));
        let origin = trusting.as_ref().unwrap_or(&self.origin);
        http_headers::prepare_request(&mut head.headers, origin, wants, forwarding);
        if let Some(sender) = origin.trusted_proxy().filter(|_| forwarding != Forwarding::Verbatim)
        {
            let trusted = [proxies, self.shared.config.forwarded.trusted()];
            name_real_client(&mut head.headers, sender, trusted);
        }
        if wants != Wants::Call && !body.is_end_stream() && body.size_hint().exact().is_none() {
            // Without it, hyper takes a GET for one without a body.
            head.headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        if wants == Wants::Call {
            head.version = Version::HTTP_2;
            head.uri = with_host(head.uri, head.headers.remove(HOST))?;
        }
        Ok(Request::from_parts(head, body))
    }

    pub(crate) fn log(&self, answer: &ErrorResponse, service: Option<&Service>) {
        // What is handed back to a peer is tried elsewhere: no client is told of it.
        let failed = answer.is_failure() && !(answer.handed_back && self.origin.is_peer());
        if let (Some(service), true) = (service, failed) {
            service.count_failure();
        }
        let Some(held_back) = self.shared.log_limit.allow(self.shared.context.clock.boot()) else {
            return;
        };
        let status = answer.status.as_u16();
        let (from, text) = (self.origin.shown(), &answer.text);
        if failed {
            tracing::warn!(status, from, held_back, "request failed: {text}");
        } else {
            tracing::info!(status, from, held_back, "request refused: {text}");
        }
    }
}

fn host_of(request: &Request<Incoming>) -> Result<&str, ErrorResponse> {
    if let Some(authority) = request.uri().authority() {
        return Ok(authority.as_str());
    }
    let mut hosts = request.headers().get_all(HOST).iter();
    match (hosts.next(), hosts.next()) {
        (Some(host), None) => match host.to_str() {
            Ok(host) => Ok(host),
            Err(_) => Err(ErrorResponse::bad_request("the Host header is malformed")),
        },
        (None, _) => Err(ErrorResponse::bad_request("the Host header is missing")),
        (Some(_), Some(_)) => {
            Err(ErrorResponse::bad_request("the request has more than one Host header"))
        }
    }
}

/// The target as HTTP/2 has it: with the host in it.
fn with_host(target: Uri, host: Option<HeaderValue>) -> Result<Uri, ErrorResponse> {
    let mut parts = target.into_parts();
    let host = host.and_then(|host| Authority::try_from(host.as_bytes()).ok());
    (parts.scheme, parts.authority) = (Some(Scheme::HTTP), host);
    Uri::from_parts(parts)
        .map_err(|_invalid| ErrorResponse::bad_request("the target's host is malformed"))
}

/// A stranger's text, as far as a message shows it.
fn shown(text: &str) -> String {
    text.chars().take(100).flat_map(char::escape_default).collect()
}
