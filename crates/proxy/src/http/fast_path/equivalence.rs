//! Asserts that the fast path and the general path treat a message alike. For tests and fuzzing.

use httparse::EMPTY_HEADER;
use hyper::header::{CONTENT_LENGTH, HeaderName, HeaderValue, TRANSFER_ENCODING};
use hyper::{HeaderMap, Method};

use super::body::Rest;
use super::request;
use super::response::{self, Extent, Told};
use crate::codec::http_headers::{
    self, Forwarding, Origin, Wants, prepare_request, prepare_response, wants,
};

/// A request as a client or a peer sends it.
pub(crate) fn request(bytes: &[u8], origin: &Origin) {
    let Some(asked) = request::read(bytes, origin.is_peer()) else { return };
    let mut lines = asked.lines.clone();
    if let Origin::Client(client) = origin
        && !client.introduce(|name, value| http_headers::line(&mut lines, name, value))
    {
        return;
    }
    lines.extend_from_slice(b"\r\n");
    let (first, ours) = parsed(&lines).expect("it can be read");
    let (same_first, mut theirs) = parsed(bytes).expect("it could be read");
    assert_eq!(wants(&theirs, origin), Wants::Answer);
    assert!(!theirs.contains_key(TRANSFER_ENCODING));
    let length = theirs.get(CONTENT_LENGTH).map_or("0", |it| it.to_str().expect("a number"));
    assert_eq!(length.parse(), Ok(asked.body.len()));
    prepare_request(&mut theirs, origin, Wants::Answer, Forwarding::Replace);
    assert_eq!((first, ours), (same_first, theirs));
    assert!(bytes.ends_with(asked.body));
}

/// A response, and how its body is taken in pieces.
pub(crate) fn response(bytes: &[u8]) {
    let Ok(Some(told)) = response::read(bytes, false) else { return };
    let mut headers = [EMPTY_HEADER; 100];
    let mut head = httparse::Response::new(&mut headers);
    head.parse(bytes).expect("it could be read");
    let mut theirs = map(head.headers);
    prepare_response(&mut theirs, false);
    let mut lines = told.lines.clone();
    lines.extend_from_slice(b"\r\n");
    let mut headers = [EMPTY_HEADER; 100];
    let mut head = httparse::Response::new(&mut headers);
    assert!(head.parse(&lines).expect("it can be read").is_complete());
    assert_eq!(head.code, Some(told.status));
    let mut ours = map(head.headers);
    let length = ours.remove(CONTENT_LENGTH).map(|it| it.to_str().expect("text").parse::<u64>());
    if let Extent::Bytes(count) = told.body {
        assert_eq!(length, Some(Ok(count)));
    }
    theirs.remove(CONTENT_LENGTH);
    assert_eq!(ours, theirs);
    in_pieces(&told, &bytes[told.length..]);
}

/// However a body is cut on its way, the client gets the same of it.
fn in_pieces(told: &Told, came: &[u8]) {
    let take = |size: usize| {
        let (mut rest, mut data, mut taken) = (Rest::new(told.body), Vec::new(), 0);
        for piece in came.chunks(size) {
            let mut out = Vec::new();
            match rest.take(piece, &mut out) {
                Ok(count) => taken += count,
                Err(why) => return Err(why),
            }
            data.extend(if rest.is_in_pieces() || told.body == Extent::Chunks {
                unchunked(&out)
            } else {
                out
            });
            if rest.is_over() {
                break;
            }
        }
        Ok((data, taken, rest.is_over()))
    };
    let whole = take(came.len().max(1));
    for size in [1, 2, 3, 7] {
        assert_eq!(take(size), whole);
    }
}

/// What is in pieces that were written here.
fn unchunked(mut bytes: &[u8]) -> Vec<u8> {
    let mut data = Vec::new();
    while let Ok(httparse::Status::Complete((start, size))) = httparse::parse_chunk_size(bytes) {
        let end = start + usize::try_from(size).expect("a size");
        data.extend_from_slice(&bytes[start..end]);
        assert_eq!(&bytes[end..end + 2], b"\r\n");
        bytes = &bytes[end + 2..];
    }
    assert!(bytes.is_empty());
    data
}

fn parsed(bytes: &[u8]) -> Option<((Method, String), HeaderMap)> {
    let mut headers = [EMPTY_HEADER; 100];
    let mut head = httparse::Request::new(&mut headers);
    head.parse(bytes).ok().filter(httparse::Status::is_complete)?;
    let method = Method::from_bytes(head.method?.as_bytes()).ok()?;
    Some(((method, head.path?.to_owned()), map(head.headers)))
}

fn map(headers: &[httparse::Header<'_>]) -> HeaderMap {
    let mut all = HeaderMap::new();
    for header in headers {
        let name = HeaderName::from_bytes(header.name.as_bytes()).expect("a name");
        all.append(name, HeaderValue::from_bytes(header.value).expect("a value"));
    }
    all
}
