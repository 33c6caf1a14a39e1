//! The first request on an HTTP/1 connection and the head of its response, as far as they show whether the request
//! may be sent again. Pure.
//!
//! RFC 9110 allows that for an idempotent method (section 9.2.2), and if it is known that the request was not applied.
//! That is known if the server has declined it by its head alone, and so has never had all of it (section 10.1.1).

use httparse::{EMPTY_HEADER, Header, Status};
use hyper::Method;

use super::http_headers::has_token;

/// A request with a longer head is sent once, as it is.
const MAX_HEAD_BYTES: usize = 64 * 1024;
/// So much of a response is looked at.
pub(crate) const MAX_REPLY_BYTES: usize = 4096;
const MAX_HEADERS: usize = 100;
/// An unfinished line of this length is taken for a request line if it begins like one.
const LONG_LINE_BYTES: usize = 512;

/// What a request's head says about sending it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// It has no body, and an idempotent method.
    Idempotent,
    /// It has no body, and another method.
    Once,
    /// Its body can be kept back with [`expect_continue`].
    Body,
    /// Its client has asked for `100 Continue` itself.
    Expecting,
    /// Its head cannot be read, or its body cannot be kept back.
    Opaque,
}

/// How a response begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    /// `100 Continue`, of this length.
    Continue(usize),
    ExpectationFailed,
    /// 503. It `declines_body` if it is of HTTP/1.1, and says that the server reads no further.
    Unavailable {
        declines_body: bool,
    },
    Other,
}

/// Whether a client's first bytes begin with an HTTP/1 request line.
pub(crate) fn is_request(bytes: &[u8]) -> bool {
    let line = bytes.split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default();
    if line.ends_with(b"\n") || line.len() < LONG_LINE_BYTES {
        return line.ends_with(b" HTTP/1.1\r\n") || line.ends_with(b" HTTP/1.0\r\n");
    }
    let methods = ["GET /", "HEAD /", "POST /", "PUT /", "PATCH /", "DELETE /", "OPTIONS /"];
    methods.iter().any(|start| line.starts_with(start.as_bytes()))
}

/// The values of a header.
pub(crate) fn values<'a>(
    headers: &'a [Header<'_>],
    name: &'a str,
) -> impl Iterator<Item = &'a [u8]> {
    let named = headers.iter().filter(move |header| header.name.eq_ignore_ascii_case(name));
    named.map(|header| header.value.trim_ascii())
}

/// Adds `Expect: 100-continue` to a head of [`Kind::Body`].
pub(crate) fn expect_continue(head: &[u8]) -> Vec<u8> {
    let lines = head.strip_suffix(b"\r\n").unwrap_or(head);
    [lines, b"Expect: 100-continue\r\n\r\n"].concat()
}

impl Kind {
    /// The kind of a request, and the length of its head. `None` until that is whole.
    pub(crate) fn of(bytes: &[u8]) -> Option<(Self, usize)> {
        let mut headers = [EMPTY_HEADER; MAX_HEADERS];
        let mut head = httparse::Request::new(&mut headers);
        let length = match head.parse(bytes) {
            Ok(Status::Complete(length)) if bytes[..length].ends_with(b"\r\n\r\n") => length,
            Ok(Status::Partial) if bytes.len() < MAX_HEAD_BYTES => return None,
            _ => return Some((Self::Opaque, bytes.len())),
        };
        let has_body = values(head.headers, "transfer-encoding").next().is_some()
            || values(head.headers, "content-length").any(|length| length != b"0");
        let method = head.method.unwrap_or_default().parse::<Method>();
        let is_idempotent = method.is_ok_and(|it| it.is_idempotent());
        let kind = match has_body {
            false if is_idempotent => Self::Idempotent,
            false => Self::Once,
            true if head.version != Some(1) => Self::Opaque,
            true if values(head.headers, "expect").next().is_some() => Self::Expecting,
            true => Self::Body,
        };
        Some((kind, length))
    }

    pub(crate) const fn has_body(self) -> bool {
        !matches!(self, Self::Idempotent | Self::Once)
    }

    /// Whether such a request may be sent again after a 503. None of its body has been sent.
    pub(crate) const fn may_repeat(self, declines_body: bool) -> bool {
        match self {
            Self::Idempotent => true,
            Self::Body | Self::Expecting => declines_body,
            Self::Once | Self::Opaque => false,
        }
    }
}

impl Reply {
    /// `None` until enough of the response has come.
    pub(crate) fn of(bytes: &[u8]) -> Option<Self> {
        let mut headers = [EMPTY_HEADER; MAX_HEADERS];
        let mut head = httparse::Response::new(&mut headers);
        let length = match head.parse(bytes) {
            Ok(Status::Complete(length)) => Some(length),
            Ok(Status::Partial) if bytes.len() < MAX_REPLY_BYTES => return None,
            _ => None,
        };
        let closes = || values(head.headers, "connection").any(|it| has_token(it, "close"));
        Some(match (head.code, length) {
            (Some(100), Some(length)) => Self::Continue(length),
            (Some(417), _) => Self::ExpectationFailed,
            (Some(503), _) => {
                let declines_body = length.is_some() && head.version == Some(1) && closes();
                Self::Unavailable { declines_body }
            }
            _ => Self::Other,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_versions_and_lines_longer_than_one_read_are_recognized() {
        let long = format!("GET /callback?state={}", "a".repeat(1004));
        for start in ["GET / HTTP/1.1\r\n", "POST /a HTTP/1.0\r\nHost", &long] {
            assert!(is_request(start.as_bytes()), "{start}");
        }
        for start in ["GET /key\r\n", "GET /", &format!("{long}\r\n"), &"a".repeat(1024)] {
            assert!(!is_request(start.as_bytes()), "{start}");
        }
    }

    #[test]
    fn only_an_idempotent_request_or_one_whose_body_was_declined_is_repeated() {
        let closing = "HTTP/1.1 503 Loading\r\nConnection: close\r\n\r\n";
        let open = "HTTP/1.1 503 Loading\r\nContent-Length: 0\r\n\r\n";
        let old = "HTTP/1.0 503 Loading\r\nConnection: close\r\n\r\n";
        for (head, response, expected) in [
            ("GET / HTTP/1.0", old, true),
            ("DELETE / HTTP/1.1\r\nContent-Length: 0", open, true),
            ("POST / HTTP/1.1", closing, false),
            ("PATCH / HTTP/1.1\r\nContent-Length: 0", closing, false),
            ("POST / HTTP/1.1\r\nContent-Length: 1", closing, true),
            (
                "POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nExpect: 100-continue",
                closing,
                true,
            ),
            ("POST / HTTP/1.1\r\nContent-Length: 1", open, false),
            ("POST / HTTP/1.1\r\nContent-Length: 1", old, false),
            ("PUT / HTTP/1.0\r\nContent-Length: 1", closing, false),
            ("GET / HTTP/1.1\r\nno header", closing, false),
        ] {
            let (kind, _) = Kind::of(format!("{head}\r\n\r\n").as_bytes()).expect(head);
            let Some(Reply::Unavailable { declines_body }) = Reply::of(response.as_bytes()) else {
                panic!("{response} is not recognized");
            };
            assert_eq!(kind.may_repeat(declines_body), expected, "{head}, {response}");
        }
    }

    #[test]
    fn a_head_is_awaited_only_up_to_a_limit() {
        let head = "POST / HTTP/1.1\r\nContent-Length: 2\r\n\r\n";
        assert_eq!(Kind::of(&head.as_bytes()[..head.len() - 1]), None);
        assert_eq!(Kind::of(format!("{head}hi").as_bytes()), Some((Kind::Body, head.len())));
        let endless = format!("GET / HTTP/1.1\r\nCookie: {}", "a".repeat(MAX_HEAD_BYTES));
        assert_eq!(Kind::of(endless.as_bytes()), Some((Kind::Opaque, endless.len())));

        assert_eq!(Reply::of(b"HTTP/1.1 100 Continue\r\n"), None);
        assert_eq!(Reply::of(b"HTTP/1.1 100 Continue\r\n\r\nHTTP"), Some(Reply::Continue(25)));
        let endless = format!("HTTP/1.1 200 OK\r\nLink: {}", "a".repeat(MAX_REPLY_BYTES));
        assert_eq!(Reply::of(endless.as_bytes()), Some(Reply::Other));
    }
}
