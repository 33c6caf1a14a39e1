//! What the short way takes, what it leaves to the long one, and that both make the same of a message.

use flocker_base::StoreId;
use proptest::prelude::*;

use super::body::Rest;
use super::response::{self, Extent};
use super::{equivalence, request};
use crate::codec::http_headers::Origin;
use crate::config::ForwardedPolicy;

fn origins() -> [Origin; 2] {
    let from = "10.0.0.9:1000".parse().expect("an address");
    [Origin::client(from, &ForwardedPolicy::Replace), Origin::Peer(StoreId::from_bytes([1; 16]))]
}

#[test]
fn a_usual_request_goes_on_as_it_came() {
    let bytes = b"GET /a?b=c HTTP/1.1\r\nHost: Shop.example\r\nConnection: keep-alive\r\nX-Mine:  1 \r\n\r\n";
    let asked = request::read(bytes, false).expect("it is usual");
    assert_eq!((asked.host, asked.is_head, asked.body), ("Shop.example", false, &b""[..]));
    let lines = b"GET /a?b=c HTTP/1.1\r\nHost: Shop.example\r\nX-Mine: 1\r\n";
    assert_eq!(asked.lines, lines);
    let posted = b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 4\r\n\r\nbody";
    assert_eq!(request::read(posted, false).expect("it is whole").body, b"body");
}

#[test]
fn what_is_unusual_takes_the_long_way() {
    let unusual = [
        "GET / HTTP/1.0\r\nhost: x\r\n\r\n",
        "GET / HTTP/1.1\r\n\r\n",
        "GET / HTTP/1.1\r\nhost: x\r\nhost: x\r\n\r\n",
        "GET / HTTP/1.1\r\nhost: x\r\n",
        "GET / HTTP/1.1\r\nhost: x\r\n\r\nGET / HTTP/1.1\r\nhost: x\r\n\r\n",
        "GET http://x/ HTTP/1.1\r\nhost: x\r\n\r\n",
        "GET /#a HTTP/1.1\r\nhost: x\r\n\r\n",
        "OPTIONS * HTTP/1.1\r\nhost: x\r\n\r\n",
        "CONNECT x:443 HTTP/1.1\r\nhost: x\r\n\r\n",
        "GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n",
        "GET / HTTP/1.1\r\nhost: x\r\nconnection: keep-alive, x-a\r\n\r\n",
        "GET / HTTP/1.1\r\nhost: x\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n",
        "GET / HTTP/1.1\r\nhost: x\r\nte: trailers\r\n\r\n",
        "POST / HTTP/1.1\r\nhost: x\r\nexpect: 100-continue\r\ncontent-length: 0\r\n\r\n",
        "POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 5\r\n\r\nbody",
        "POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 3\r\n\r\nbody",
        "POST / HTTP/1.1\r\nhost: x\r\ncontent-length: +4\r\n\r\nbody",
        "POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 4, 4\r\n\r\nbody",
        "POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 4\r\ncontent-length: 4\r\n\r\nbody",
        "POST / HTTP/1.1\r\nhost: x\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n",
        "POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 4\r\ntransfer-encoding: xchunked\r\n\r\nbody",
    ];
    for bytes in unusual {
        assert_eq!(request::read(bytes.as_bytes(), false), None, "{bytes}");
    }
}

#[test]
fn the_end_of_a_response_is_known_by_what_it_says() {
    let read = |text: &str, to_head| response::read(text.as_bytes(), to_head);
    let told = |text: &str| read(text, false).expect("valid").expect("whole");
    let ended = |text: &str| (told(text).body, told(text).goes_on);
    assert_eq!(ended("HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\n"), (Extent::Bytes(3), true));
    let both = "HTTP/1.1 200 OK\r\ncontent-length: 3\r\ntransfer-encoding: chunked\r\n\r\n";
    assert_eq!(ended(both), (Extent::Chunks, true));
    assert!(!told(both).lines.ends_with(b"3\r\n"), "the length is not believed");
    assert_eq!(ended("HTTP/1.1 200 OK\r\n\r\n"), (Extent::Connection, false));
    assert_eq!(ended("HTTP/1.0 200 OK\r\ncontent-length: 3\r\n\r\n"), (Extent::Bytes(3), false));
    assert_eq!(ended("HTTP/1.1 304 No\r\ncontent-length: 3\r\n\r\n"), (Extent::None, true));
    let closing = "HTTP/1.1 204 No\r\nconnection: close, x-a\r\nx-a: 1\r\n\r\n";
    assert_eq!(ended(closing), (Extent::None, false));
    assert_eq!(told(closing).lines, b"HTTP/1.1 204 No\r\n");
    let to_head = read("HTTP/1.1 200 OK\r\ncontent-length: 3\r\n\r\n", true);
    assert_eq!(to_head.expect("valid").expect("whole").body, Extent::None);
    assert_eq!(read("HTTP/1.1 200 OK\r\nx: 1\r\n", false), Ok(None));
    for wrong in [
        "SSH-2.0-x\r\n\r\n",
        "HTTP/1.1 200 OK\r\ncontent-length: 3\r\ncontent-length: 4\r\n\r\n",
        "HTTP/1.1 200 OK\r\ncontent-length: -3\r\n\r\n",
        "HTTP/1.1 200 OK\r\ntransfer-encoding: gzip, chunked\r\n\r\n",
        "HTTP/1.0 200 OK\r\ntransfer-encoding: chunked\r\n\r\n",
    ] {
        assert!(read(wrong, false).is_err(), "{wrong}");
    }
}

#[test]
fn pieces_are_written_anew_and_trailers_dropped() {
    let mut rest = Rest::new(Extent::Chunks);
    let mut out = Vec::new();
    let came = b"5;note=\"x\"\r\nhello\r\n00\r\nx-sum: 1\r\n\r\nrest";
    assert_eq!(rest.take(came, &mut out), Ok(came.len() - 4));
    assert_eq!((rest.is_over(), &out[..]), (true, &b"5\r\nhello\r\n0\r\n\r\n"[..]));
    for wrong in
        ["x\r\n", "\r\n", "5\r\nhello!\r\n", "5\nhello\r\n", "11111111111111111\r\n", "-1\r\n"]
    {
        let taken = Rest::new(Extent::Chunks).take(wrong.as_bytes(), &mut Vec::new());
        assert!(taken.is_err(), "{wrong}");
    }
    let endless = [b"0\r\n".to_vec(), b"x: 1\r\n".repeat(20_000)].concat();
    assert!(Rest::new(Extent::Chunks).take(&endless, &mut Vec::new()).is_err());
    let mut open = Rest::new(Extent::Connection);
    out.clear();
    assert_eq!(open.take(b"abc", &mut out), Ok(3));
    assert!(open.end(&mut out) && open.is_over());
    assert_eq!(out, b"3\r\nabc\r\n0\r\n\r\n");
    assert!(!Rest::new(Extent::Bytes(2)).end(&mut out), "half of it is not all");
}

/// Headers that mean something to proxies, and others, in any order and case.
fn lines() -> impl Strategy<Value = String> {
    let names = "(?i)(x-[a-c]|host|te|date|connection|keep-alive|content-length|transfer-encoding|forwarded|\
        x-forwarded-(for|host|port|proto)|x-real-ip|proxy-(connection|authorization|authenticate)|upgrade|\
        expect|trailer|flocker-(service|hops|port|refused|instance)|cookie)";
    let values = "(keep-alive|close|x-a|x-a, x-b|4|chunked|timeout=5|h2c|a=b; c=d|[ -~]{0,12})";
    let line = (names, values).prop_map(|(name, value)| format!("{name}: {value}\r\n"));
    proptest::collection::vec(line, 0..7).prop_map(|lines| lines.concat())
}

proptest! {
    #[test]
    fn both_ways_make_the_same_of_a_request(lines in lines(), target in "/[ -~]{0,9}", body in "|body") {
        let length = if body.is_empty() { "" } else { "content-length: 4\r\n" };
        for start in ["", "host: x\r\n"] {
            let bytes = format!("GET {target} HTTP/1.1\r\n{start}{length}{lines}\r\n{body}");
            for origin in origins() {
                equivalence::request(bytes.as_bytes(), &origin);
            }
        }
    }

    #[test]
    fn both_ways_make_the_same_of_a_response(lines in lines(), body in "(4\r\nbody\r\n){0,3}(0\r\n\r\n)?.{0,3}") {
        equivalence::response(format!("HTTP/1.1 200 OK\r\n{lines}\r\n{body}").as_bytes());
    }
}
