//! Parses an upstream's response head and rewrites it for the client.

use httparse::{Header, Status};

use super::request::length_of;
use crate::codec::http_headers::{has_token, kept_for, line};
use crate::http::event_stream::is_event_stream;

/// As many as the long way takes.
const MAX_HEADERS: usize = 100;

/// The beginning of a response.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Told {
    pub(super) status: u16,
    /// Its first line and headers as a client gets them, but for how long it is, and without the empty line.
    pub(super) lines: Vec<u8>,
    /// How its end is known.
    pub(super) body: Extent,
    /// How many bytes the upstream's head takes.
    pub(super) length: usize,
    /// Whether the upstream takes another request on the connection.
    pub(super) goes_on: bool,
    /// For how many seconds it does, if it says so.
    pub(super) idle_seconds: Option<u64>,
    /// A peer that acted on nothing of the request.
    pub(super) is_refusal: bool,
    pub(super) is_dated: bool,
}

/// How the end of a body is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extent {
    None,
    Bytes(u64),
    Chunks,
    /// It ends with the connection.
    Connection,
}

/// What a header of a response is about.
#[derive(Clone, Copy, PartialEq, Eq)]
enum About {
    TheAnswer,
    Length,
    Coding,
    Connection,
    KeepAlive,
    Refusal,
    Date,
    /// What concerned the upstream's connection only.
    TheWay,
}

/// Reads the head of a response; nothing if more of it has to come. An error says what is wrong with it.
pub(super) fn read(bytes: &[u8], to_head: bool) -> Result<Option<Told>, &'static str> {
    let mut space = [const { std::mem::MaybeUninit::<Header<'_>>::uninit() }; MAX_HEADERS];
    let mut head = httparse::Response::new(&mut []);
    let parsed = httparse::ParserConfig::default()
        .parse_response_with_uninit_headers(&mut head, bytes, &mut space);
    let length = match parsed {
        Ok(Status::Complete(length)) => length,
        Ok(Status::Partial) => return Ok(None),
        Err(_) => return Err("invalid HTTP response"),
    };
    let (status, version) = (head.code.unwrap_or(0), head.version.unwrap_or(0));
    let mut told = Told {
        status,
        lines: Vec::with_capacity(length + 256),
        body: Extent::Connection,
        length,
        goes_on: version == 1,
        idle_seconds: None,
        is_refusal: false,
        is_dated: false,
    };
    let reason = head.reason.unwrap_or("");
    let digits = [100, 10, 1].map(|unit| b'0' + u8::try_from(status / unit % 10).unwrap_or(0));
    for part in [&b"HTTP/1.1 "[..], &digits, b" ", reason.as_bytes(), b"\r\n"] {
        told.lines.extend_from_slice(part);
    }
    let (mut announced, mut is_chunked) = (None, false);
    let names_others = head.headers.iter().any(|header| {
        let is_plain = |word| header.value.eq_ignore_ascii_case(word);
        about(header.name) == About::Connection && !is_plain(b"keep-alive") && !is_plain(b"close")
    });
    for header in head.headers.iter() {
        match about(header.name) {
            About::TheAnswer | About::Date
                if names_others && is_named(head.headers, header.name) => {}
            about @ (About::TheAnswer | About::Date) => {
                told.is_dated |= about == About::Date;
                line(&mut told.lines, header.name.as_bytes(), header.value);
            }
            About::TheWay => {}
            About::Length => {
                let said = length_of(header.value).ok_or("invalid Content-Length")?;
                if announced.replace(said).is_some_and(|before| before != said) {
                    return Err("multiple Content-Length values");
                }
            }
            About::Coding if version == 1 && is_chunks(header.value) => {
                is_chunked = true;
            }
            About::Coding => return Err("unsupported Transfer-Encoding"),
            About::Connection => {
                told.goes_on &= !has_token(header.value, "close");
                told.goes_on |= version == 0 && has_token(header.value, "keep-alive");
            }
            About::KeepAlive => told.idle_seconds = kept_for(header.value),
            About::Refusal => told.is_refusal = true,
        }
    }
    told.body = match announced {
        _ if to_head || matches!(status, 100..=199 | 204 | 304) => Extent::None,
        _ if is_chunked => Extent::Chunks,
        Some(bytes) => Extent::Bytes(bytes),
        None => Extent::Connection,
    };
    told.goes_on &= told.body != Extent::Connection;
    // The coding is what counts; a length beside it must not reach a client that believes it.
    if let Some(bytes) = announced.filter(|_| !is_chunked && !matches!(status, 100..=199 | 204)) {
        line(&mut told.lines, b"content-length", bytes.to_string().as_bytes());
    }
    Ok(Some(told))
}

impl Told {
    /// Whether it is an event stream of unknown length in which the events can be seen.
    pub(super) fn has_events(&self) -> bool {
        let value = |name: &[u8]| {
            let mut lines = self.lines.split(|byte| *byte == b'\n');
            lines.find_map(|line| {
                let (start, value) = line.split_at_checked(name.len())?;
                start.eq_ignore_ascii_case(name).then_some(value)
            })
        };
        matches!(self.body, Extent::Chunks | Extent::Connection)
            && value(b"content-type:").is_some_and(is_event_stream)
            && value(b"content-encoding:").is_none()
    }
}

fn about(name: &str) -> About {
    let is = |other: &str| name.eq_ignore_ascii_case(other);
    match name.len() {
        2 if is("te") => About::TheWay,
        4 if is("date") => About::Date,
        7 if is("upgrade") => About::TheWay,
        10 if is("connection") => About::Connection,
        10 if is("keep-alive") => About::KeepAlive,
        14 if is("content-length") => About::Length,
        15 if is("flocker-refused") => About::Refusal,
        16 if is("proxy-connection") => About::TheWay,
        17 if is("transfer-encoding") => About::Coding,
        18 if is("proxy-authenticate") => About::TheWay,
        _ => About::TheAnswer,
    }
}

/// Whether the upstream says of this header that it concerns the connection only.
fn is_named(headers: &[Header<'_>], name: &str) -> bool {
    let mut connection = headers.iter().filter(|it| about(it.name) == About::Connection);
    connection.any(|it| has_token(it.value, name))
}

fn is_chunks(value: &[u8]) -> bool {
    value.eq_ignore_ascii_case(b"chunked")
}
