//! What `flocker route` teaches.

use flocker_api::ErrorCode::{Busy, NoAgent, NotFound};

use super::page;

pub(crate) const ROUTE_ADD: &str = "\
Adds a route to a service. The route takes effect immediately on every node and stays until it is \
removed. It matches a host (http://shop.example.com, https://...), a port (tcp://:7000), or a \
value in the client's protocol: a user (postgres://anna@, ssh://anna@), a database \
(mysql:///shop) or a mail domain (imap://example.com).

These are the same routes as in deployment files. A deployment leaves an added route alone, unless \
its file has the same URL. An added route gets its service's access rules. \
An HTTP route may have a path or a wildcard (http://*.example.com/api); redirects and access \
rules are set only in the file.";

pub(crate) const ROUTE_LS: &str = "\
Lists routes with their service, its current node and their rules. With -q, prints only the \
routes, one per line.";

pub(crate) const ROUTE_RM: &str = "\
Removes a route. The service keeps running and existing connections stay open. Deploying a file \
that lists the route creates it again.";

pub(crate) fn route_add() -> String {
    page(
        &[
            ("Add a second host name:", "flocker route add http://www.example.com shop"),
            (
                "Terminate HTTPS on the nodes:",
                "flocker route add https://shop.example.com shop --certificate tls",
            ),
            ("Route by database name:", "flocker route add postgres:///books db"),
            (
                "Switch to another version:",
                "flocker route add http://shop.example.com shop-2 --replace",
            ),
        ],
        &[NoAgent, NotFound, Busy],
    )
}

pub(crate) fn route_ls() -> String {
    page(
        &[("List routes:", "flocker route ls"), ("Print as JSON:", "flocker route ls --json")],
        &[NoAgent],
    )
}

pub(crate) fn route_rm() -> String {
    page(&[("Remove a route:", "flocker route rm http://www.example.com")], &[NoAgent, NotFound])
}

pub(crate) const HTTPS_ENABLE: &str = "\
Routes each NAME to the service that publishes port 80, unless it has a route, and enables \
automatic HTTPS for the whole cluster. Every current or future public name with an \
http:// route and no https:// route gets a certificate through ACME. Every node then serves that \
name over HTTPS and redirects HTTP to it.

Without --dns, the names must resolve to nodes, and ports 80 and 443 must be open. 'flocker status' shows \
failures. Run this command again to retry immediately.";

pub(crate) fn https_enable() -> String {
    page(
        &[
            ("Use Let's Encrypt:", "flocker https enable shop.example.com www.example.com"),
            (
                "Choose the service, in a script:",
                "flocker https enable api.example.com --service api --agree-tos",
            ),
            (
                "Get a wildcard certificate:",
                "flocker https enable '*.example.com' --dns rfc2136 --credentials dns.env",
            ),
        ],
        &[NoAgent, NotFound, Busy],
    )
}

pub(crate) fn https_status() -> String {
    page(&[("List certificates:", "flocker https status")], &[NoAgent])
}

pub(crate) fn https_disable() -> String {
    page(&[("Return to plain HTTP:", "flocker https disable")], &[NoAgent])
}

pub(crate) fn network_ls() -> String {
    page(&[("List addresses:", "flocker network ls")], &[NoAgent])
}

pub(crate) fn network_range() -> String {
    page(&[("Avoid a company's 172.16.0.0/12:", "flocker network range 10.208.0.0/14")], &[NoAgent])
}

pub(crate) const NETWORK_TRUST: &str = "\
Send traffic between the nodes in a range unencrypted, at the kernel's speed.

Containers' packets and forwarded requests then travel over VXLAN, on UDP port
4526. Any machine in the range can read and forge them, as on Swarm's default
overlay. This suits a private network, WireGuard or Tailscale.

Gossip, leases, secrets, snapshots and requests that arrived over TLS stay
encrypted. Two nodes keep the encrypted tunnel while VXLAN does not work between
them. No container restarts.";

pub(crate) fn network_trust() -> String {
    page(&[("Trust a private network:", "flocker network trust 10.0.0.0/24")], &[NoAgent])
}

pub(crate) fn network_untrust() -> String {
    page(&[("Encrypt it again:", "flocker network untrust 10.0.0.0/24")], &[NoAgent, NotFound])
}
