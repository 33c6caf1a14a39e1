//! The first request on an HTTP/1 connection, as far as it shows whether it may be sent again. Pure.
//!
//! RFC 9110, section 9.2.2, allows a proxy that only for an idempotent method. No response proves that another
//! request had no effect: a server can act on a head alone, and then answer 503.

use httparse::{EMPTY_HEADER, Header, Status};
use hyper::Method;

/// A request with a longer head, or a longer body, is sent once, as it is.
const MAX_BYTES: usize = 64 * 1024;
const MAX_HEADERS: usize = 100;
/// An unfinished line of this length is taken for a request line if it begins like one.
const LONG_LINE_BYTES: usize = 512;

/// What a request's head says about sending it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// It is kept whole, and has an idempotent method.
    Idempotent,
    /// It is kept whole, and has another method.
    Once,
    /// Its body is not kept, or its head cannot be read.
    Opaque,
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

/// The length of a body that is short, and that its client sends without waiting for a response.
fn short_body(headers: &[Header<'_>]) -> Option<usize> {
    let count = |name: &'static str| values(headers, name).count();
    if count("transfer-encoding") + count("expect") > 0 || count("content-length") > 1 {
        return None;
    }
    let Some(length) = values(headers, "content-length").next() else { return Some(0) };
    str::from_utf8(length).ok()?.parse::<usize>().ok().filter(|length| *length <= MAX_BYTES)
}

impl Kind {
    /// The kind of a request, and the length of what is kept of it. `None` until that has come.
    pub(crate) fn of(bytes: &[u8]) -> Option<(Self, usize)> {
        let mut headers = [EMPTY_HEADER; MAX_HEADERS];
        let mut head = httparse::Request::new(&mut headers);
        let length = match head.parse(bytes) {
            Ok(Status::Complete(length)) => length,
            Ok(Status::Partial) if bytes.len() < MAX_BYTES => return None,
            _ => return Some((Self::Opaque, bytes.len())),
        };
        let Some(body) = short_body(head.headers) else { return Some((Self::Opaque, length)) };
        let method = head.method.unwrap_or_default().parse::<Method>();
        let kind =
            if method.is_ok_and(|it| it.is_idempotent()) { Self::Idempotent } else { Self::Once };
        (bytes.len() >= length + body).then_some((kind, length + body))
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
    fn only_a_short_idempotent_request_may_be_repeated() {
        for (head, expected) in [
            ("GET / HTTP/1.0", Kind::Idempotent),
            ("DELETE / HTTP/1.1\r\nContent-Length: 0", Kind::Idempotent),
            ("POST / HTTP/1.1", Kind::Once),
            ("PATCH / HTTP/1.1\r\nContent-Length: 0", Kind::Once),
            ("POST / HTTP/1.1\r\nContent-Length: 1\r\nIdempotency-Key: 1", Kind::Once),
            ("PUT / HTTP/1.1\r\nContent-Length: 1", Kind::Idempotent),
            ("QUERY / HTTP/1.1\r\nContent-Length: 1", Kind::Idempotent),
            ("PUT / HTTP/1.1\r\nContent-Length: 65537", Kind::Opaque),
            ("PUT / HTTP/1.1\r\nContent-Length: 1\r\nContent-Length: 2", Kind::Opaque),
            ("PUT / HTTP/1.1\r\nContent-Length: 1\r\nExpect: 100-continue", Kind::Opaque),
            ("GET / HTTP/1.1\r\nTransfer-Encoding: chunked", Kind::Opaque),
            ("GET / HTTP/1.1\r\nno header", Kind::Opaque),
        ] {
            let (kind, _) = Kind::of(format!("{head}\r\n\r\na").as_bytes()).expect(head);
            assert_eq!(kind, expected, "{head}");
        }
    }

    #[test]
    fn a_request_is_awaited_only_up_to_a_limit() {
        let request = "POST / HTTP/1.1\r\nContent-Length: 2\r\n\r\nhi";
        for length in 0..request.len() {
            assert_eq!(Kind::of(&request.as_bytes()[..length]), None, "{length}");
        }
        assert_eq!(Kind::of(format!("{request}GET").as_bytes()), Some((Kind::Once, request.len())));
        let endless = format!("GET / HTTP/1.1\r\nCookie: {}", "a".repeat(MAX_BYTES));
        assert_eq!(Kind::of(endless.as_bytes()), Some((Kind::Opaque, endless.len())));
    }
}
