//! The iptables rules that redirect containers' TCP and UDP traffic for any port of a service address to
//! one listener each, and the lookup of a redirected connection's original destination.
//!
//! The rules are the same for every agent and stay when it exits, so agents never undo each other's.

use std::io;
use std::net::SocketAddrV4;

use flocker_gossip::model::Link;
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use super::iptables::{self, CHECK_INTERVAL};
use crate::agent::context::Context;

/// Where redirected connections arrive: the one address that no service has, at a port above the ephemeral range.
pub(super) const LISTENER: SocketAddrV4 = SocketAddrV4::new(Link::NETWORK, 61_900);

const CHAIN: &str = "FLOCKER-PEERS";

/// Keeps the rules in place until told to stop, and reports in the node's status if it cannot.
pub(super) async fn maintain(cx: &Context, stop: &CancellationToken) {
    let checking = async {
        loop {
            let problem = install().await.err().map(|error| {
                format!(
                    "name resolution without 'links' needs iptables with NAT on this node: \
                     {error:#}"
                )
            });
            cx.ingress.closed.note_peers(problem);
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = checking => {}
    }
    cx.ingress.closed.note_peers(None);
}

/// The address and port that the client of a redirected connection asked for.
pub(super) fn original_destination(client: &TcpStream) -> io::Result<SocketAddrV4> {
    Ok(rustix::net::sockopt::ip_original_dst(client)?)
}

/// Adds the rules that are missing.
async fn install() -> anyhow::Result<()> {
    let (network, listener) = (format!("{}/{}", Link::NETWORK, Link::BITS), LISTENER.to_string());
    let rules: [(&str, &[&str]); 5] = [
        // A port with a listener on that very address is a link's, possibly of another agent.
        ("--insert", &[CHAIN, "-m", "socket", "-j", "RETURN"]),
        ("--append", &[CHAIN, "-p", "tcp", "-j", "DNAT", "--to-destination", &listener]),
        ("--append", &[CHAIN, "-p", "udp", "-j", "DNAT", "--to-destination", &listener]),
        // Before Docker's rule, which sends published ports of all local addresses to its containers.
        ("--insert", &["PREROUTING", "-d", &network, "-p", "tcp", "-j", CHAIN]),
        ("--insert", &["PREROUTING", "-d", &network, "-p", "udp", "-j", CHAIN]),
    ];
    iptables::ensure("nat", Some(CHAIN), &rules).await
}
