//! Parses a request and rewrites it for the upstream. Anything unusual is left to the general path;
//! nothing is refused or guessed here.

use std::str;

use httparse::{Header, Status};

use crate::codec::http_headers::{is_disguised, line};
use crate::http::rules::overrides_path;
use crate::service::requests::RequestLine;

/// More than that is unusual.
const MAX_HEADERS: usize = 64;

/// A whole request that can take the short way.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Asked<'a> {
    /// What it says its host is.
    pub(super) host: &'a str,
    /// Its target without the query.
    pub(super) path: &'a str,
    /// Whether a peer sent [`crate::codec::http_headers::CHECKED`].
    pub(super) is_checked: bool,
    /// For which service a peer sent it on.
    pub(super) service: Option<&'a str>,
    /// Whether the answer has no body, whatever it says.
    pub(super) is_head: bool,
    /// Whether the client sent forwarding headers, which `lines` lacks.
    pub(super) had_forwarding: bool,
    /// Its first line and headers as an upstream gets them, without the empty line.
    pub(super) lines: Vec<u8>,
    pub(super) body: &'a [u8],
}

impl Asked<'_> {
    pub(super) fn line(&self) -> RequestLine {
        let mut words = self.lines.split(|byte| *byte == b' ');
        RequestLine::new(words.next().unwrap_or_default(), words.next().unwrap_or_default())
    }
}

/// What becomes of a header.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    Passed,
    /// It concerns this connection only, or is the mesh's own.
    Dropped,
    /// It says who the client is, and is dropped too.
    Forwarding,
    Host,
    Length,
    Connection,
    Service,
    Checked,
    /// The whole request takes the long way.
    Unusual,
}

/// Reads a request if it is all there, nothing follows it, and it asks for nothing but an answer. A peer's may name
/// the service; what it says of the client is passed on.
pub(super) fn read(bytes: &[u8], from_peer: bool) -> Option<Asked<'_>> {
    let mut space = [const { std::mem::MaybeUninit::<Header<'_>>::uninit() }; MAX_HEADERS];
    let mut head = httparse::Request::new(&mut []);
    let Ok(Status::Complete(length)) = head.parse_with_uninit_headers(bytes, &mut space) else {
        return None;
    };
    let (Some(method), Some(target), Some(1)) = (head.method, head.path, head.version) else {
        return None;
    };
    if method == "CONNECT" || !target.starts_with('/') || !target.bytes().all(is_usual) {
        return None;
    }
    let (body, mut announced) = (&bytes[length..], None);
    let (mut host, mut service) = (None, None);
    let (mut had_forwarding, mut is_checked) = (false, false);
    // What the proxy adds has room as well.
    let mut lines = Vec::with_capacity(bytes.len() + 256);
    for part in [method, " ", target, " HTTP/1.1\r\n"] {
        lines.extend_from_slice(part.as_bytes());
    }
    for header in head.headers.iter() {
        match fate(header.name, from_peer) {
            Fate::Passed => {}
            Fate::Dropped => continue,
            Fate::Forwarding => {
                had_forwarding = true;
                continue;
            }
            Fate::Checked => {
                is_checked = true;
                continue;
            }
            Fate::Host if host.is_none() => host = Some(str::from_utf8(header.value).ok()?),
            Fate::Length if announced.is_none() => announced = Some(length_of(header.value)?),
            Fate::Connection if header.value.eq_ignore_ascii_case(b"keep-alive") => continue,
            Fate::Service if service.is_none() => {
                service = Some(str::from_utf8(header.value).ok()?);
                continue;
            }
            Fate::Host | Fate::Length | Fate::Connection | Fate::Service | Fate::Unusual => {
                return None;
            }
        }
        line(&mut lines, header.name.as_bytes(), header.value);
    }
    let is_whole = announced.unwrap_or(0) == body.len() as u64;
    let is_head = method == "HEAD";
    let path = target.split_once('?').map_or(target, |(path, _)| path);
    is_whole.then_some(Asked {
        host: host?,
        path,
        is_checked,
        service,
        is_head,
        had_forwarding,
        lines,
        body,
    })
}

/// A length that is written as it should be.
pub(super) fn length_of(value: &[u8]) -> Option<u64> {
    let is_number = !value.is_empty() && value.iter().all(u8::is_ascii_digit);
    str::from_utf8(value).ok().filter(|_| is_number)?.parse().ok()
}

fn fate(name: &str, from_peer: bool) -> Fate {
    let is = |other: &str| name.eq_ignore_ascii_case(other);
    let of_client = if from_peer { Fate::Passed } else { Fate::Forwarding };
    match name.len() {
        2 if is("te") => Fate::Unusual,
        4 if is("host") => Fate::Host,
        6 if is("expect") => Fate::Unusual,
        7 if is("upgrade") || is("trailer") => Fate::Unusual,
        9 if is("forwarded") || is("x-real-ip") => of_client,
        10 if is("connection") => Fate::Connection,
        10 if is("keep-alive") => Fate::Dropped,
        12 if is("flocker-hops") && from_peer => Fate::Unusual,
        12 if is("flocker-port") && from_peer => Fate::Checked,
        12 if is("flocker-hops") || is("flocker-port") => Fate::Dropped,
        14 if is("content-length") => Fate::Length,
        13 | 14 if overrides_path(name) => Fate::Unusual,
        15 if is("x-forwarded-for") || is("x-forwarded-uri") => of_client,
        15 if is("flocker-service") && from_peer => Fate::Service,
        15 if is("flocker-service") => Fate::Dropped,
        16 if is("x-forwarded-host") || is("x-forwarded-port") => of_client,
        16 if is("proxy-connection") => Fate::Dropped,
        17 if is("x-forwarded-proto") => of_client,
        17 if is("transfer-encoding") || is("flocker-published") => Fate::Unusual,
        18 if is("x-forwarded-prefix") || is("x-forwarded-method") => of_client,
        19 if is("proxy-authorization") => Fate::Dropped,
        9..=18 if !from_peer && is_disguised(name) => Fate::Dropped,
        _ => Fate::Passed,
    }
}

/// What any reader of a target takes for the same.
const fn is_usual(byte: u8) -> bool {
    byte.is_ascii_alphanumeric()
        || matches!(
            byte,
            b'!' | b'$'..=b'/' | b':' | b';' | b'=' | b'?' | b'@' | b'[' | b']' | b'_' | b'~'
        )
}
