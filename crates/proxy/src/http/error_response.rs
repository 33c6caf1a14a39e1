//! The proxy's own error responses. Each says what was attempted, why it failed and what to do;
//! none claims to come from the service.

use std::fmt::Display;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use flocker_base::Clock;
use flocker_base::StoreId;
use hyper::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE,
};
use hyper::{HeaderMap, Response, StatusCode};

use crate::codec::http_headers::{self, REFUSED};
use crate::config::ProxyConfig;
use crate::context::Shared;
use crate::http::response_body::ResponseBody;
use crate::io::deadlines::Expired;
use crate::routing::http_route::Page;
use crate::service::Service;
use crate::service::gate::core::Refusal;

/// Now, as HTTP writes it.
pub(crate) fn date(clock: &dyn Clock) -> String {
    let now = Duration::from_millis(clock.wall().as_millis());
    httpdate::fmt_http_date(SystemTime::UNIX_EPOCH + now)
}

/// An answer of the proxy's own.
#[derive(Debug)]
pub(crate) struct ErrorResponse {
    pub(crate) status: StatusCode,
    pub(crate) text: String,
    /// The client may try again in a second.
    pub(crate) retry: bool,
    /// Nothing of the request was acted on and a peer that forwarded it may send it again.
    pub(crate) handed_back: bool,
    /// The node to which that peer should send it.
    pub(crate) moved_to: Option<StoreId>,
    /// The connection can't be used any further.
    pub(crate) close: bool,
    /// What the client reads instead of the text.
    pub(crate) page: Option<Box<Page>>,
}

impl ErrorResponse {
    pub(crate) fn new(status: StatusCode, text: impl Into<String>) -> Self {
        Self {
            status,
            text: text.into(),
            retry: false,
            handed_back: false,
            moved_to: None,
            close: false,
            page: None,
        }
    }

    pub(crate) fn bad_request(text: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, text).closing()
    }

    pub(crate) fn unavailable(text: impl Into<String>) -> Self {
        Self { retry: true, ..Self::new(StatusCode::SERVICE_UNAVAILABLE, text) }
    }

    pub(crate) fn too_large(limit: u64) -> Self {
        let text = format!("the request body exceeds this node's limit of {limit} bytes");
        Self::new(StatusCode::PAYLOAD_TOO_LARGE, text).closing()
    }

    /// The gate did not let a request in.
    pub(crate) fn refused(shared: &Shared, service: &Service, why: Refusal) -> Self {
        let response = Self::of_refusal(&service.label(), &shared.config, why);
        let page = shared.outage_pages.load().get(&service.id).cloned().map(Box::new);
        Self { page: page.filter(|_| response.is_failure()), ..response }
    }

    /// A page is what the operator has asked for, so it is neither logged nor counted as a failure.
    pub(crate) fn maintenance(page: &Page) -> Response<ResponseBody> {
        let page = Some(Box::new(page.clone()));
        Self { page, ..Self::unavailable("") }.into_response(false)
    }

    fn of_refusal(label: &str, config: &ProxyConfig, why: Refusal) -> Self {
        match why {
            Refusal::TooMany => Self::unavailable(format!(
                "service '{label}' is moving or unavailable, and this node's limit of {} waiting \
                 requests is reached; nothing was sent to the service; try again",
                config.max_held
            )),
            Refusal::TooManyBytes => Self::unavailable(format!(
                "service '{label}' is moving or unavailable, and this node's limit of {} bytes \
                 for waiting requests is reached; nothing was sent to the service; try again",
                config.max_held_bytes
            )),
            Refusal::TooLong => Self::unavailable(format!(
                "service '{label}' is moving or unavailable: the request waited {:?}, this node's \
                 limit; nothing was sent to the service; try again",
                config.max_hold
            )),
            Refusal::Removed => {
                Self::new(StatusCode::NOT_FOUND, format!("service '{label}' was removed"))
            }
            Refusal::Stopped => {
                Self::new(StatusCode::SERVICE_UNAVAILABLE, format!("service '{label}' is stopped"))
            }
        }
    }

    /// The connection failed after a request had gone out.
    pub(crate) fn broken(label: &str, error: &dyn Display) -> Self {
        Self::new(
            StatusCode::BAD_GATEWAY,
            format!(
                "service '{label}' closed the connection without a response ({error}); it may \
                 have acted on the request, so the request was not retried"
            ),
        )
    }

    /// The node that had the request answers nobody, and the service is elsewhere.
    pub(crate) fn lost(label: &str) -> Self {
        Self::new(
            StatusCode::BAD_GATEWAY,
            format!(
                "a node stopped responding during the request, and service '{label}' now runs \
                 elsewhere; it may have acted on the request, so the request was not retried"
            ),
        )
    }

    /// Somebody took too long.
    pub(crate) fn expired(label: &str, what: Expired) -> Self {
        match what {
            Expired::Body => {
                Self::new(StatusCode::REQUEST_TIMEOUT, "timed out reading the request body")
                    .closing()
            }
            Expired::Response => Self::new(
                StatusCode::GATEWAY_TIMEOUT,
                format!(
                    "service '{label}' did not respond in time; it may have acted on the request, \
                     so the request was not retried"
                ),
            ),
        }
    }

    /// The service goes on in a protocol that nobody asked for.
    pub(crate) fn switched(label: &str) -> Self {
        let text = format!("service '{label}' switched protocols without an upgrade request");
        Self::new(StatusCode::BAD_GATEWAY, text).closing()
    }

    pub(crate) fn closing(self) -> Self {
        Self { close: true, ..self }
    }

    pub(crate) fn handed_back(self) -> Self {
        Self { handed_back: true, ..self }
    }

    /// Whether the client is told of a failure that is not its own.
    pub(crate) fn is_failure(&self) -> bool {
        self.status.is_server_error()
    }

    /// What the client reads of it.
    pub(crate) fn body(&self) -> Bytes {
        match &self.page {
            Some(page) => page.html.clone(),
            None => format!("flocker: {}\n", self.text).into(),
        }
    }

    /// All but the body, as HTTP/1.1 writes it. `is_last`: the connection ends with it.
    pub(crate) fn head(&self, date: &str, to_peer: bool, is_last: bool) -> Vec<u8> {
        let mut bytes = format!("HTTP/1.1 {}\r\n", self.status).into_bytes();
        let mut line =
            |name: &str, value: &[u8]| http_headers::line(&mut bytes, name.as_bytes(), value);
        let own = self.headers(to_peer);
        for (name, value) in own.iter().filter(|(name, _)| **name != CONNECTION) {
            line(name.as_str(), value.as_bytes());
        }
        if is_last {
            line(CONNECTION.as_str(), b"close");
        }
        line("date", date.as_bytes());
        line("content-length", self.body().len().to_string().as_bytes());
        bytes.extend_from_slice(b"\r\n");
        bytes
    }

    pub(crate) fn into_response(self, to_peer: bool) -> Response<ResponseBody> {
        let mut response = Response::new(ResponseBody::text(self.body()));
        *response.status_mut() = self.status;
        *response.headers_mut() = self.headers(to_peer);
        response
    }

    fn headers(&self, to_peer: bool) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        if self.retry {
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        if let Some(page) = &self.page {
            headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8"));
            headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
            headers.insert(RETRY_AFTER, page.retry_after.as_secs().into());
        }
        if self.status == StatusCode::UNAUTHORIZED {
            let challenge = r#"Basic realm="Restricted", charset="UTF-8""#;
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        }
        if self.close {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        if self.handed_back && to_peer {
            let node = self.moved_to.map(|node| http_headers::value(&node.to_string()));
            headers.insert(REFUSED, node.unwrap_or(HeaderValue::from_static("unsent")));
        }
        headers
    }
}
