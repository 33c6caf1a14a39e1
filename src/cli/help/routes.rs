//! What `flocker route` teaches.

use super::page;
use crate::api::ErrorCode::{Busy, NoAgent, NotFound};

pub(in crate::cli) const ROUTE_ADD: &str = "\
Makes a service reachable under a name, through every node, at once and until it is removed: a host \
(http://shop.example.com, https://...), a port (tcp://:7000), or what clients say by their protocol: \
a user (postgres://anna@, ssh://anna@), a database (mysql:///shop), a mail domain \
(imap://example.com).

The routes of deployment files are the same ones. Deploying a file again leaves others alone.";

pub(in crate::cli) const ROUTE_LS: &str = "\
Lists what leads to which service, and where that is now. With -q it prints the routes alone, one a \
line.";

pub(in crate::cli) const ROUTE_RM: &str = "\
Has a route lead nowhere. Its service goes on, and connections that are open stay so. A deployment \
file that names the route makes it again.";

pub(in crate::cli) fn route_add() -> String {
    page(
        &[
            ("A second name for a shop:", "flocker route add http://www.example.com shop"),
            (
                "HTTPS that ends at the nodes:",
                "flocker route add https://shop.example.com shop --certificate tls",
            ),
            ("Whoever asks for a database:", "flocker route add postgres:///books db"),
            (
                "Switch to another version:",
                "flocker route add http://shop.example.com shop-2 --replace",
            ),
        ],
        &[NoAgent, NotFound, Busy],
    )
}

pub(in crate::cli) fn route_ls() -> String {
    page(
        &[("What leads where?", "flocker route ls"), ("For a program:", "flocker route ls --json")],
        &[NoAgent],
    )
}

pub(in crate::cli) fn route_rm() -> String {
    page(&[("Remove one:", "flocker route rm http://www.example.com")], &[NoAgent, NotFound])
}

pub(in crate::cli) const HTTPS_ENABLE: &str = "\
Switches automatic HTTPS on for the whole cluster. Each public name that has an http:// route and no \
https:// route gets a certificate by ACME, now and whenever one is added. Every node then serves it \
over HTTPS, and redirects HTTP there.

The names must resolve to nodes, and ports 80 and 443 must be open. 'flocker status' shows failures. \
Run this again to retry at once.";

pub(in crate::cli) fn https_enable() -> String {
    let example = "flocker https enable --agree-tos --email ops@example.com";
    page(&[("With Let's Encrypt:", example)], &[NoAgent])
}

pub(in crate::cli) fn https_status() -> String {
    page(&[("Which names have certificates?", "flocker https status")], &[NoAgent])
}

pub(in crate::cli) fn https_disable() -> String {
    page(&[("Back to plain HTTP:", "flocker https disable")], &[NoAgent])
}
