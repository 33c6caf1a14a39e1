//! What containers and peers send, as functions of bytes that assert what must hold for any input.

use std::sync::LazyLock;

pub(crate) mod example;

use crate::dns::message::Query;
use crate::docker_api::view::{Response, View};
use crate::kernel::queue;
use crate::{Directory, packet, tunnel};
use example::{WEB, address};

static DIRECTORY: LazyLock<Directory> = LazyLock::new(example::directory);

/// A DNS query.
pub fn dns(input: &[u8]) {
    let Some(query) = Query::parse(input, false) else { return };
    let reply = query.answer(&DIRECTORY, address(WEB, 0)).unwrap_or_else(|| query.failure());
    assert!(reply.len() <= query.limit && reply[..2] == input[..2]);
    assert!(Query::parse(&reply, false).is_none(), "a reply would be answered");
}

/// Valid inputs of [`dns`].
#[must_use]
pub fn dns_seeds() -> Vec<Vec<u8>> {
    let reverse = format!(
        "{}.in-addr.arpa",
        std::net::Ipv4Addr::from(address(WEB, 1).to_bits().swap_bytes())
    );
    [("web", 1), ("sql.shop_default", 28), (&reverse, 12)]
        .map(|(name, kind)| example::query(name, kind))
        .into()
}

/// A tunnel's stream, and a message of the netfilter queue.
pub fn packets(input: &[u8]) {
    let (mut stream, mut consumed) = (input.into(), 0);
    while let Ok(Some(frame)) = tunnel::next_frame(&mut stream) {
        consumed += 4 + frame.len();
        packet::flow_hash(&frame);
        if let Some(ends) = packet::tcp_addresses(&frame) {
            assert_eq!(Some(ends.map(|it| *it.ip())), packet::addresses(&frame));
        }
    }
    assert_eq!(consumed + stream.len(), input.len());
    queue::parse(input);
}

/// Valid inputs of [`packets`].
#[must_use]
pub fn packet_seeds() -> Vec<Vec<u8>> {
    let syn =
        [0x45, 0, 0, 40, 0, 0, 0, 0, 64, 6, 0, 0, 172, 26, 0, 2, 172, 24, 0, 9, 200, 0, 0, 80];
    let queued =
        [&[56, 0, 0, 0, 0, 3][..], &[0; 14], &[8, 0, 1, 0, 0, 0, 0, 1, 28, 0, 10, 0], &syn]
            .concat();
    vec![[&[0, 0, 0, 24][..], &syn].concat(), queued]
}

/// The target of a request to the Docker socket.
pub fn docker_api(input: &[u8]) {
    static VIEW: LazyLock<View> =
        LazyLock::new(|| View::of(&DIRECTORY, &(address(WEB, 0), String::new())));
    if let Response::Whole(_, body) = VIEW.respond("GET", &String::from_utf8_lossy(input)) {
        assert!(!body.contains("stranger"), "it shows another project");
    }
}

/// Valid inputs of [`docker_api`].
#[must_use]
pub fn docker_api_seeds() -> Vec<Vec<u8>> {
    ["/v1.44/containers/json?filters={\"name\":[\"web\"]}", "/containers/other-stranger-1/json"]
        .map(Vec::from)
        .into()
}
