//! Points a container's `resolv.conf` at its resolver, and chooses where that forwards to. Pure.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::{ADDRESS, Upstream};

/// What Docker writes if the node's resolvers are all on loopback.
const DOCKERS_FALLBACK: [[u8; 4]; 2] = [[8, 8, 8, 8], [8, 8, 4, 4]];
const MAX_UPSTREAMS: usize = 3;

fn servers(text: &str) -> Vec<IpAddr> {
    let server = |line: &str| {
        line.trim().strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok()
    };
    text.lines().filter_map(server).collect()
}

/// The file that Docker wrote, with the resolver as its only server.
#[must_use]
pub fn rewrite(text: &str) -> String {
    with_server(text, ADDRESS)
}

/// The same for a resolver at another address.
#[must_use]
pub fn with_server(text: &str, server: Ipv4Addr) -> String {
    let kept = text.lines().filter(|line| !line.trim().starts_with("nameserver"));
    let kept: String = kept.flat_map(|line| [line, "\n"]).collect();
    // Without this, a service's name is first tried in each search domain.
    let options = if text.contains("ndots:") { "" } else { "options ndots:0\n" };
    format!("nameserver {server}\n{kept}{options}")
}

/// The servers that Docker's embedded resolver would use. `generated` is the container's file, `node` the
/// node's, and `uplinks` that of systemd-resolved's own servers. `is_explicit`: the service has `dns`.
#[must_use]
pub fn upstreams(generated: &str, node: &str, uplinks: &str, is_explicit: bool) -> Vec<Upstream> {
    let (generated, node) = (servers(generated), servers(node));
    let inherited =
        [node.clone(), servers(uplinks), DOCKERS_FALLBACK.map(IpAddr::from).into()].concat();
    let is_nodes =
        !is_explicit && !node.is_empty() && generated.iter().all(|it| inherited.contains(it));
    let chosen = if is_nodes { node } else { generated };
    let usable = chosen.into_iter().filter(|it| is_nodes || *it != ADDRESS).take(MAX_UPSTREAMS);
    usable.map(|it| Upstream { address: SocketAddr::new(it, 53), is_nodes }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nodes_resolver_is_used_unless_another_is_configured() {
        for (generated, is_explicit, expected) in [
            ("10.0.0.2", false, vec!["127.0.0.53:53"]),
            ("8.8.8.8", false, vec!["127.0.0.53:53"]),
            ("8.8.8.8", true, vec!["8.8.8.8:53"]),
            ("10.9.9.9", false, vec!["10.9.9.9:53"]),
            ("127.0.0.11", true, vec![]),
        ] {
            let found = upstreams(
                &format!("nameserver {generated}"),
                "nameserver\t127.0.0.53 # stub\r\n",
                "nameserver 10.0.0.2",
                is_explicit,
            );
            assert_eq!(Vec::from_iter(found.iter().map(|it| it.address.to_string())), expected);
        }
        assert_eq!(
            rewrite("nameserver 10.0.0.2\nsearch lan"),
            "nameserver 127.0.0.11\nsearch lan\noptions ndots:0\n"
        );
    }
}
