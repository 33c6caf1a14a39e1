//! The help of `flocker dns`.

use flocker_api::ErrorCode::{NoAgent, NotFound};

use super::page;

pub(crate) const ADD: &str = "\
Replaces the name's A and AAAA records with the addresses of the nodes that can serve, and keeps \
them current while a majority of the nodes is up. Run it again to change a setting; the others stay.

For RFC 2136, the credentials set RFC2136_NAMESERVER, RFC2136_TSIG_ALGORITHM, RFC2136_TSIG_KEY and \
RFC2136_TSIG_SECRET. A command may run on any node. It gets the credentials, FLOCKER_DNS_NAME, \
FLOCKER_DNS_TYPE, FLOCKER_DNS_TTL and FLOCKER_DNS_ADDRESSES as variables, and has 20 seconds.";

pub(crate) fn add() -> String {
    page(
        &[
            ("Update BIND or Knot:", "flocker dns add shop.example.com --credentials dns.env"),
            (
                "Use a script:",
                "flocker dns add shop.example.com --command /usr/local/bin/set-records",
            ),
        ],
        &[NoAgent],
    )
}

pub(crate) fn ls() -> String {
    page(&[("List names:", "flocker dns ls")], &[NoAgent])
}

pub(crate) fn rm() -> String {
    page(&[("Stop updating a name:", "flocker dns rm shop.example.com")], &[NoAgent, NotFound])
}
