//! HTTP/1 on a port that is not a route, such as a published one. The bytes pass unchanged. A
//! connection has no state between two requests, so it continues on the new server. An
//! event stream ends between two events instead, and a WebSocket becomes a tunnel.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use flocker_base::ServiceId;
use httparse::{EMPTY_HEADER, Header, Status};

use super::relay::{Follower, Phase, Step};
use super::{Connection, Resume};
use crate::codec::http_start::values;
use crate::context::Shared;
use crate::http::event_stream::{Events, is_event_stream};
use crate::protocol::{Backend, ClientIo, Side};
use crate::routing::table::request_host;
use crate::service::activity::{Activity, ConnectionKind};
use crate::service::pattern::Pattern;
use crate::service::requests::RequestLine;

const MAX_HEAD_BYTES: usize = 64 * 1024;
const MAX_HEADERS: usize = 100;
const MAX_PIPELINED: usize = 64;
const EVENTS_END: &str = "it is an event stream";

/// What comes next from one side.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Part {
    #[default]
    Head,
    Body(u64),
    ChunkSize,
    /// With the line end behind it.
    Chunk(u64),
    Trailer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    Get,
    Head,
    Other,
}

#[derive(Debug, Default)]
pub(super) struct Http {
    request: Part,
    response: Part,
    /// For each request without a final response head, its method.
    unanswered: VecDeque<Method>,
    /// Set while the response is an event stream.
    events: Option<Events>,
    is_draining: bool,
    is_websocket: bool,
    /// The method and path of the last request.
    line: RequestLine,
    /// Of the current connection to the server. Weak, because a connection is listed for as long as this lives.
    activity: Weak<Activity>,
    /// The pattern of the next request, if a move may hold it. It is sent on a connection that is made for it.
    poll: Option<Pattern>,
    /// The current connection was made for the next request.
    is_admitted: bool,
    /// The connection is to a declared port other than the main one.
    is_side_port: bool,
    /// Set on the HTTP listener, where a proxy in front may use one connection for many hosts.
    routes: Option<(Arc<Shared>, ServiceId)>,
    is_rerouted: bool,
}

/// How the body begins; `None` if the headers do not say. Anything ambiguous is not followed.
fn framing(headers: &[Header<'_>]) -> Result<Option<Part>, Step> {
    let mut codings = values(headers, "transfer-encoding");
    let mut lengths = values(headers, "content-length");
    match (codings.next(), lengths.next(), codings.next().or_else(|| lengths.next())) {
        (None, None, None) => Ok(None),
        (Some(coding), None, None) if coding.eq_ignore_ascii_case(b"chunked") => {
            Ok(Some(Part::ChunkSize))
        }
        (None, Some(length), None) => {
            let length = std::str::from_utf8(length).ok().and_then(|text| text.parse().ok());
            let length = length.ok_or(Step::Unfollow)?;
            Ok(Some(if length == 0 { Part::Head } else { Part::Body(length) }))
        }
        _ => Err(Step::Unfollow),
    }
}

/// The length of a head, once it is whole.
fn head_length(parsed: httparse::Result<usize>, seen: usize) -> Result<usize, Step> {
    match parsed {
        Ok(Status::Complete(length)) => Ok(length),
        Ok(Status::Partial) if seen < MAX_HEAD_BYTES => Err(Step::Incomplete),
        _ => Err(Step::Unfollow),
    }
}

impl Part {
    /// How many of the bytes are the next part of a body.
    fn advance(&mut self, bytes: &[u8]) -> Result<usize, Step> {
        if let Self::Body(left) | Self::Chunk(left) = self {
            let length = usize::try_from(*left).unwrap_or(usize::MAX).min(bytes.len());
            *left -= length as u64;
            *self = match *self {
                Self::Body(0) => Self::Head,
                Self::Chunk(0) => Self::ChunkSize,
                unfinished => unfinished,
            };
            return Ok(length);
        }
        let Some(end) = bytes.iter().position(|byte| *byte == b'\n') else {
            return Err(if bytes.len() < MAX_HEAD_BYTES {
                Step::Incomplete
            } else {
                Step::Unfollow
            });
        };
        *self = match (*self, &bytes[..=end]) {
            (Self::Trailer, b"\r\n") => Self::Head,
            (Self::Trailer, _) => Self::Trailer,
            (_, line) => match httparse::parse_chunk_size(line) {
                Ok(Status::Complete((_, 0))) => Self::Trailer,
                Ok(Status::Complete((_, size))) => Self::Chunk(size.saturating_add(2)),
                _ => return Err(Step::Unfollow),
            },
        };
        Ok(end + 1)
    }
}

impl Http {
    pub(super) fn new(
        server: &Backend,
        Connection { service, port, .. }: &Connection<'_>,
        routes: Option<(Arc<Shared>, ServiceId)>,
    ) -> Self {
        Self {
            activity: Arc::downgrade(&server.slot.activity),
            is_side_port: service.is_side_port(*port),
            routes,
            ..Self::default()
        }
    }

    fn request_head(&mut self, bytes: &[u8]) -> Result<usize, Step> {
        let mut headers = [EMPTY_HEADER; MAX_HEADERS];
        let mut head = httparse::Request::new(&mut headers);
        let bytes = &bytes[..bytes.len().min(MAX_HEAD_BYTES)];
        let length = head_length(head.parse(bytes), bytes.len())?;
        self.is_rerouted = self.routes.as_ref().is_some_and(|(routes, service)| {
            routes.is_restricted(*service)
                || routes.has_hosts()
                    && request_host(&head).is_some_and(|key| routes.has_host(&key))
        });
        if self.is_rerouted {
            return Err(Step::AwaitServer);
        }
        // These schemes authenticate the connection, not the request.
        let binds_connection = values(head.headers, "authorization").any(|value| {
            let scheme = value.split(|byte| *byte == b' ').next().unwrap_or_default();
            scheme.eq_ignore_ascii_case(b"ntlm") || scheme.eq_ignore_ascii_case(b"negotiate")
        });
        if binds_connection
            || head.method == Some("CONNECT")
            || self.unanswered.len() >= MAX_PIPELINED
        {
            return Err(Step::Unfollow);
        }
        let body = framing(head.headers)?.unwrap_or_default();
        let [method, target] = [head.method, head.path].map(|it| it.unwrap_or_default().as_bytes());
        let line = RequestLine::new(method, target);
        let held = self.activity.upgrade().map(|it| it.held_filter()).unwrap_or_default();
        let is_checked = !std::mem::take(&mut self.is_admitted) && !held.is_empty();
        self.poll =
            is_checked.then(|| Pattern::of(line.as_bytes())).filter(|it| held.may_contain(*it));
        if self.poll.is_some() {
            return Err(Step::AwaitServer);
        }
        (self.request, self.line) = (body, line);
        self.unanswered.push_back(match method {
            b"GET" => Method::Get,
            b"HEAD" => Method::Head,
            _ => Method::Other,
        });
        Ok(length)
    }

    fn response_head(&mut self, bytes: &[u8]) -> Result<usize, Step> {
        let mut headers = [EMPTY_HEADER; MAX_HEADERS];
        let mut head = httparse::Response::new(&mut headers);
        let bytes = &bytes[..bytes.len().min(MAX_HEAD_BYTES)];
        let length = head_length(head.parse(bytes), bytes.len())?;
        let has = |option: &[u8]| {
            values(head.headers, "connection").any(|it| it.eq_ignore_ascii_case(option))
        };
        let is_last = has(b"close") || head.version != Some(1) && !has(b"keep-alive");
        if head.code == Some(101) {
            self.is_websocket =
                values(head.headers, "upgrade").any(|it| it.eq_ignore_ascii_case(b"websocket"));
            return if self.is_websocket { Ok(length) } else { Err(Step::Unfollow) };
        }
        if matches!(head.code, Some(100..=199)) {
            return Ok(length);
        }
        let method = self.unanswered.pop_front().ok_or(Step::Unfollow)?;
        if method != Method::Head && !matches!(head.code, Some(204 | 304)) {
            self.response = framing(head.headers)?.unwrap_or(Part::Body(u64::MAX));
        }
        let is_open_ended = method == Method::Get
            && matches!(self.response, Part::ChunkSize | Part::Body(u64::MAX));
        if is_open_ended
            && self.is_side_port
            && values(head.headers, "content-type").next().is_none()
        {
            // Peers such as etcd's tunnel their own protocol in such a response, which never ends.
            return Err(Step::Unfollow);
        }
        if is_open_ended
            && values(head.headers, "content-type").any(is_event_stream)
            && values(head.headers, "content-encoding").next().is_none()
        {
            self.events = Some(Events::default());
        } else if is_last {
            // Never idle again: the server is about to close the connection.
            self.response = Part::Body(u64::MAX);
        }
        Ok(length)
    }

    /// Whether the response is an event stream that can end here.
    fn is_between_events(&self) -> bool {
        matches!(self.response, Part::ChunkSize | Part::Body(_))
            && self.events.as_ref().is_some_and(Events::is_between)
    }

    /// Follows the body of a response. In a drain, an event stream goes no further than the end of an event.
    fn response_body(&mut self, bytes: &[u8]) -> Result<Step, Step> {
        if self.is_draining && self.is_between_events() {
            return Err(Step::End(EVENTS_END));
        }
        let before = self.response;
        let Some(events) = &mut self.events else {
            return self.response.advance(bytes).map(Step::Pass);
        };
        let mut after = before;
        let mut length = after.advance(bytes)?;
        match (before, after) {
            (Part::Body(_), _) => length = events.take(&bytes[..length], self.is_draining),
            (Part::Chunk(left), _) => {
                let data = usize::try_from(left.saturating_sub(2)).unwrap_or(usize::MAX);
                events.take(&bytes[..length.min(data)], false);
            }
            (_, Part::Chunk(size)) if self.is_draining && size <= MAX_HEAD_BYTES as u64 => {
                let end = length + usize::try_from(size).unwrap_or(MAX_HEAD_BYTES);
                let data = bytes.get(length..end).ok_or(Step::Incomplete)?;
                let data = &data[..events.take(&data[..data.len() - 2], true)];
                let chunk = [format!("{:x}\r\n", data.len()).as_bytes(), data, b"\r\n"].concat();
                return Ok(Step::Replace(end, chunk));
            }
            (_, Part::Trailer) => self.events = None,
            _ => {}
        }
        self.response = after;
        Ok(Step::Pass(length))
    }
}

impl Follower for Http {
    fn client(&mut self, bytes: &[u8], pause: bool) -> Step {
        let passed = match self.request {
            _ if self.is_websocket => Err(Step::Hold),
            Part::Head if pause => Err(Step::Hold),
            Part::Head => self.request_head(bytes),
            _ => self.request.advance(bytes),
        };
        passed.map_or_else(|step| step, Step::Pass)
    }

    fn server(&mut self, bytes: &[u8]) -> Step {
        let step = match self.response {
            _ if self.is_websocket => Err(Step::Hold),
            Part::Head => self.response_head(bytes).map(Step::Pass),
            _ => self.response_body(bytes),
        };
        step.unwrap_or_else(|step| step)
    }

    fn is_stream(&self) -> bool {
        self.events.is_some()
    }

    fn end_stream(&mut self) {
        self.is_draining = true;
    }

    fn is_websocket(&self) -> bool {
        self.is_websocket
    }

    fn is_busy(&self) -> bool {
        self.events.is_none() && self.phase() == Phase::Busy
    }

    fn phase(&self) -> Phase {
        if self.is_between_events() {
            return Phase::Unless(Duration::ZERO, EVENTS_END);
        }
        let is_between = (self.request, self.response) == (Part::Head, Part::Head);
        if is_between && self.unanswered.is_empty() { Phase::Idle } else { Phase::Busy }
    }
}

#[async_trait]
impl Resume for Http {
    fn follower(&mut self) -> &mut dyn Follower {
        self
    }

    fn kind(&self) -> ConnectionKind {
        if self.events.is_some() { ConnectionKind::Stream } else { ConnectionKind::Http }
    }

    fn detail(&self) -> &[u8] {
        self.line.as_bytes()
    }

    fn poll(&self) -> Option<Pattern> {
        self.poll
    }

    fn is_rerouted(&self) -> bool {
        self.is_rerouted
    }

    fn is_stateless(&self) -> bool {
        true
    }

    async fn restore(
        &mut self,
        server: Backend,
        _: &mut Side<ClientIo>,
    ) -> io::Result<Option<Backend>> {
        (self.is_draining, self.is_admitted) = (false, self.poll.take().is_some());
        self.activity = Arc::downgrade(&server.slot.activity);
        Ok(Some(server))
    }

    fn farewell(&self) -> Vec<u8> {
        let is_chunked = self.events.is_some() && self.response == Part::ChunkSize;
        if is_chunked { b"0\r\n\r\n".to_vec() } else { Vec::new() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::session::relay::feed;

    #[test]
    fn a_drain_shortens_the_chunk_in_which_an_event_ends() {
        let mut http = Http::default();
        let head = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n";
        assert_eq!(feed(b"GET / HTTP/1.1\r\n\r\n", 3, |it| http.client(it, false)), None);
        assert_eq!(
            feed(format!("{head}7\r\ndata: a\r\n").as_bytes(), 3, |it| http.server(it)),
            None
        );
        http.end_stream();
        assert_eq!((http.phase(), http.is_busy()), (Phase::Busy, false));
        let chunk = b"9\r\n\n\ndata: b\r\n";
        assert_eq!(http.server(&chunk[..9]), Step::Incomplete);
        assert_eq!(http.server(chunk), Step::Replace(14, b"2\r\n\n\n\r\n".to_vec()));
        assert_eq!(http.server(chunk), Step::End(EVENTS_END));
        assert_eq!(http.farewell(), b"0\r\n\r\n");
    }

    #[test]
    fn a_connection_is_idle_only_behind_a_whole_response() {
        let chunks = "transfer-encoding: chunked\r\n\r\n2;a\r\nhi\r\n0\r\nx: 1\r\n\r\n";
        let (upload, download) =
            (format!("PUT / HTTP/1.1\r\n{chunks}"), format!("HTTP/1.1 200 OK\r\n{chunks}"));
        let exchanges = [
            ("GET / HTTP/1.1\r\n\r\n", &*download),
            ("HEAD / HTTP/1.1\r\n\r\n", "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n"),
            (
                "GET / HTTP/1.0\r\nConnection: keep-alive\r\n\r\n",
                "HTTP/1.0 200 OK\r\nConnection: Keep-Alive\r\nContent-Length: 2\r\n\r\nok",
            ),
            (&upload, "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n"),
            (
                "POST / HTTP/1.1\r\nContent-Length: 2\r\n\r\nhi",
                "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok",
            ),
        ];
        for (request, response) in exchanges {
            for length in 0..=response.len() {
                let mut http = Http::default();
                assert_eq!(feed(request.as_bytes(), 3, |it| http.client(it, false)), None);
                feed(&response.as_bytes()[..length], 3, |it| http.server(it));
                assert_eq!(http.phase() == Phase::Idle, length == response.len(), "{response}");
                assert_eq!(http.client(b"GET", true), Step::Hold);
            }
        }
    }
}
