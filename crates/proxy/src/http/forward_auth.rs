//! Asks another service whether a request is admitted, with the headers that Traefik and Caddy send. The question
//! passes that service's gate, so it waits while the service moves. Only a status of 2xx admits.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, COOKIE, HOST, HeaderName, TRAILER};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, Request, Response, StatusCode, Uri};

use crate::codec::http_headers::{self, Forwarding, Wants, X_FORWARDED_HOST, is_alike};
use crate::http::error_response::ErrorResponse;
use crate::http::exchange::Exchange;
use crate::http::response_body::ResponseBody;
use crate::http::rules;
use crate::http::session::Session;
use crate::routing::http_route::{ForwardAuth, HttpRoute};
use crate::service::Service;
use crate::upstream::request_body::RequestBody;

/// The time for an answer, beyond that for which a request may be held.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The largest answer, such as a login page.
const MAX_ANSWER_BYTES: usize = 1 << 20;

pub(super) enum Verdict {
    Admitted(Approval),
    /// The client gets this answer, such as a redirect to a login page.
    Refused(Box<Response<ResponseBody>>),
}

/// The headers that an admitted request gets.
#[derive(Default)]
pub(super) struct Approval {
    /// Those that the rules name. The request keeps none of its own.
    names: Vec<HeaderName>,
    values: HeaderMap,
}

impl Approval {
    pub(super) fn add_to(self, headers: &mut HeaderMap) {
        if !self.names.is_empty() {
            remove(headers, &self.names.iter());
            headers.extend(self.values);
        }
    }
}

/// Removes a client's own copies of the headers that tell a service of its user. Credentials prove themselves.
pub(super) fn remove_forged(headers: &mut HeaderMap, names: &[HeaderName]) {
    remove(headers, &names.iter().filter(|name| **name != AUTHORIZATION && **name != COOKIE));
}

fn remove<'a>(headers: &mut HeaderMap, names: &(impl Iterator<Item = &'a HeaderName> + Clone)) {
    let found = headers.keys().filter(|own| names.clone().any(|name| is_alike(own.as_str(), name)));
    for name in Vec::from_iter(found.cloned()) {
        headers.remove(name);
    }
}

/// Asks the services of these routes in turn, until one refuses. Cancel safe.
pub(super) async fn ask_all(
    session: &Session,
    routes: &[Arc<HttpRoute>],
    head: &Parts,
) -> Result<Verdict, ErrorResponse> {
    let mut approval = Approval::default();
    let mut asked = Vec::new();
    for route in routes {
        let Some(rule) = route.forward_auth.as_ref().filter(|rule| !asked.contains(rule)) else {
            continue;
        };
        if has_dot_segment(head.uri.path()) {
            return Err(rules::malformed_path());
        }
        asked.push(rule);
        let limit = session.shared.config.max_hold + ANSWER_TIMEOUT;
        let answer = tokio::time::timeout(limit, ask(session, route, rule, head)).await;
        let answer = answer.unwrap_or_else(|_elapsed| Err("it did not answer in time".to_owned()));
        let answer = answer.map_err(|why| {
            ErrorResponse::unavailable(format!("this route's authentication is unavailable: {why}"))
        })?;
        if !answer.status().is_success() {
            return Ok(Verdict::Refused(Box::new(answer.map(ResponseBody::text))));
        }
        for name in &rule.headers {
            approval.names.push(name.clone());
            approval.values.remove(name);
            for value in answer.headers().get_all(name) {
                approval.values.append(name, value.clone());
            }
        }
    }
    Ok(Verdict::Admitted(approval))
}

/// With such a path, the service that is asked and the one that is protected could each see another.
fn has_dot_segment(path: &str) -> bool {
    let path = path.to_ascii_lowercase().replace("%2e", ".");
    path.split('/').any(|segment| matches!(segment, "." | ".."))
}

async fn ask(
    client: &Session,
    route: &HttpRoute,
    rule: &ForwardAuth,
    head: &Parts,
) -> Result<Response<Bytes>, String> {
    let service =
        client.shared.service(rule.service).ok_or("this node does not know its service")?;
    // The question has its own deadlines, and must not end the client's.
    let session = Session::new(Arc::clone(&client.shared), client.origin.clone());
    let attempt = async || {
        let request = question(&session, route, rule, head)?;
        send(&session, Arc::clone(&service), request).await
    };
    let answer = match attempt().await {
        // The connection may have been closed while it was idle, and a question changes nothing.
        Err(error) if error.status == StatusCode::BAD_GATEWAY => attempt().await,
        other => other,
    };
    let (head, body) = answer.map_err(|error| error.text)?.into_parts();
    let body = Limited::new(body, MAX_ANSWER_BYTES).collect().await;
    Ok(Response::from_parts(head, body.map_err(|error| error.to_string())?.to_bytes()))
}

async fn send(
    session: &Session,
    service: Arc<Service>,
    request: Request<RequestBody>,
) -> Result<Response<ResponseBody>, ErrorResponse> {
    service.count_request();
    let weight = http_headers::weight(request.headers(), 0);
    let mut exchange = Exchange::new(session, service, Wants::Answer, weight, Vec::new());
    // The rules of that service's own routes are for its clients.
    exchange.is_checked = true;
    exchange.run(request).await
}

/// The client's request without its body, as a `GET` of the rule's path.
fn question(
    session: &Session,
    route: &HttpRoute,
    rule: &ForwardAuth,
    head: &Parts,
) -> Result<Request<RequestBody>, ErrorResponse> {
    let request = Request::from_parts(head.clone(), RequestBody::empty());
    let mut request =
        session.rewritten(request, Wants::Answer, Forwarding::Replace, &route.trusted_proxies)?;
    let target = head.uri.path_and_query().map_or("/", |target| target.as_str());
    let headers = request.headers_mut();
    rules::confine(headers);
    for name in [CONTENT_LENGTH.as_str(), TRAILER.as_str(), "x-original-method"] {
        headers.remove(name);
    }
    // The host that was routed decides, whatever an earlier proxy has said.
    let host = headers.get(HOST).cloned();
    headers.extend(host.map(|host| (X_FORWARDED_HOST, host)));
    headers.insert("x-forwarded-method", http_headers::value(head.method.as_str()));
    headers.insert("x-forwarded-uri", http_headers::value(target));
    *request.method_mut() = Method::GET;
    *request.uri_mut() = Uri::from(rule.path.clone());
    Ok(request)
}
