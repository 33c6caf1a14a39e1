//! HTTP/1.1 on a port that is not a route, such as a published one. The bytes pass unchanged. A
//! connection has no state between two requests, so it continues on the new server.

use std::collections::VecDeque;
use std::io;

use async_trait::async_trait;
use httparse::{EMPTY_HEADER, Header, Status};

use super::Resume;
use super::relay::{Follower, Phase, Step};
use crate::http::event_stream::is_event_stream;
use crate::protocol::Backend;
use crate::service::activity::ConnectionKind;

const MAX_HEAD_BYTES: usize = 64 * 1024;
const MAX_HEADERS: usize = 100;
const MAX_PIPELINED: usize = 64;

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

#[derive(Debug, Default)]
pub(super) struct Http {
    request: Part,
    response: Part,
    /// For each request without a final response head, whether its method is `HEAD`.
    unanswered: VecDeque<bool>,
}

/// Whether a client's first bytes begin with an HTTP/1.1 request line.
pub(super) fn is_request(bytes: &[u8]) -> bool {
    let line = bytes.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default();
    line.ends_with(b" HTTP/1.1\r\n")
}

fn values<'a>(headers: &'a [Header<'_>], name: &'a str) -> impl Iterator<Item = &'a [u8]> {
    let named = headers.iter().filter(move |header| header.name.eq_ignore_ascii_case(name));
    named.map(|header| header.value.trim_ascii())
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
    fn request_head(&mut self, bytes: &[u8]) -> Result<usize, Step> {
        let mut headers = [EMPTY_HEADER; MAX_HEADERS];
        let mut head = httparse::Request::new(&mut headers);
        let bytes = &bytes[..bytes.len().min(MAX_HEAD_BYTES)];
        let length = head_length(head.parse(bytes), bytes.len())?;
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
        self.request = framing(head.headers)?.unwrap_or_default();
        self.unanswered.push_back(head.method == Some("HEAD"));
        Ok(length)
    }

    fn response_head(&mut self, bytes: &[u8]) -> Result<usize, Step> {
        let mut headers = [EMPTY_HEADER; MAX_HEADERS];
        let mut head = httparse::Response::new(&mut headers);
        let bytes = &bytes[..bytes.len().min(MAX_HEAD_BYTES)];
        let length = head_length(head.parse(bytes), bytes.len())?;
        let is_last = head.version != Some(1)
            || values(head.headers, "connection").any(|it| it.eq_ignore_ascii_case(b"close"));
        if head.code == Some(101) || values(head.headers, "content-type").any(is_event_stream) {
            return Err(Step::Unfollow);
        }
        if matches!(head.code, Some(100..=199)) {
            return Ok(length);
        }
        let is_head = self.unanswered.pop_front().ok_or(Step::Unfollow)?;
        if !is_head && !matches!(head.code, Some(204 | 304)) {
            self.response = framing(head.headers)?.unwrap_or(Part::Body(u64::MAX));
        }
        if is_last {
            // Never idle again: the server is about to close the connection.
            self.response = Part::Body(u64::MAX);
        }
        Ok(length)
    }
}

impl Follower for Http {
    fn client(&mut self, bytes: &[u8], pause: bool) -> Step {
        let passed = match self.request {
            Part::Head if pause => Err(Step::Hold),
            Part::Head => self.request_head(bytes),
            _ => self.request.advance(bytes),
        };
        passed.map_or_else(|step| step, Step::Pass)
    }

    fn server(&mut self, bytes: &[u8]) -> Step {
        let passed = match self.response {
            Part::Head => self.response_head(bytes),
            _ => self.response.advance(bytes),
        };
        passed.map_or_else(|step| step, Step::Pass)
    }

    fn phase(&self) -> Phase {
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
        ConnectionKind::Http
    }

    fn is_stateless(&self) -> bool {
        true
    }

    async fn save(&mut self, _server: &mut Backend) -> io::Result<()> {
        Ok(())
    }

    async fn restore(&mut self, server: Backend) -> io::Result<Option<Backend>> {
        Ok(Some(server))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::session::relay::feed;

    #[test]
    fn a_connection_is_idle_only_behind_a_whole_response() {
        let chunks = "transfer-encoding: chunked\r\n\r\n2;a\r\nhi\r\n0\r\nx: 1\r\n\r\n";
        let (upload, download) =
            (format!("PUT / HTTP/1.1\r\n{chunks}"), format!("HTTP/1.1 200 OK\r\n{chunks}"));
        let exchanges = [
            ("GET / HTTP/1.1\r\n\r\n", &*download),
            ("HEAD / HTTP/1.1\r\n\r\n", "HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n"),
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
