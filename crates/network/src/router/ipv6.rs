//! Routes the IPv6 address that Docker's bridge gave a container. It leads to the node and outside, and never to
//! another container of the router. Only the node can open a connection to it.

use std::io;
use std::net::Ipv6Addr;

use super::Interface;
use crate::kernel::Namespace;
use crate::kernel::links::{Links, NODE_MAC};

/// The router's address on each container's link.
const NEXT_HOP: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
const DEFAULT: (Ipv6Addr, u8) = (Ipv6Addr::UNSPECIFIED, 0);
/// The rules before those of the containers. A TCP segment without SYN cannot open a connection, and may belong to
/// one that is older than the router's connection tracking.
const FIXED: &str = "\
*filter
:FORWARD DROP
-A FORWARD -i uplink -o c+ -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
-A FORWARD -i uplink -o c+ -p tcp --tcp-flags SYN NONE -j ACCEPT
";

/// A container's IPv6 configuration on Docker's bridge.
#[derive(Clone, Copy, Debug)]
pub struct BridgeIpv6 {
    /// Its address.
    pub address: Ipv6Addr,
    /// The length of the bridge's prefix.
    pub bits: u8,
    /// The node's address.
    pub gateway: Ipv6Addr,
}

/// Lets a namespace forward between these interfaces, and answer for other hosts on them.
pub(super) fn enable(namespace: &Namespace, interfaces: [&str; 2]) -> io::Result<()> {
    namespace.sysctl("ipv6/conf/all/forwarding", "1")?;
    namespace.sysctl("ipv6/conf/all/proxy_ndp", "1")?;
    for name in interfaces {
        namespace.sysctl(&format!("ipv6/neigh/{name}/proxy_delay"), "0")?;
        for setting in ["accept_ra", "accept_dad", "disable_ipv6"] {
            namespace.sysctl(&format!("ipv6/conf/{name}/{setting}"), "0")?;
        }
    }
    Ok(())
}

/// Returns the address, unless the container has IPv6 disabled.
pub(super) fn attach(
    router: &Namespace,
    container: &Namespace,
    interface: &Interface,
    BridgeIpv6 { address, bits, gateway }: BridgeIpv6,
) -> io::Result<Option<Ipv6Addr>> {
    let mut inside = Links::of(container)?;
    let own = inside.by_name("eth0")?.index;
    match inside.set_ipv6_route(DEFAULT, own, Some(NEXT_HOP)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => return Ok(None),
        outcome => outcome?,
    }
    inside.set_ipv6_route((address, bits), own, Some(NEXT_HOP))?;
    // A sandbox's adapter answers for the address. The kernel forgets such an entry when the link loses its
    // carrier, so it can only be added after the other end has moved to the router.
    inside.set_ndp_proxies(own, &[address])?;

    enable(router, ["uplink", &interface.name])?;
    let mut middle = Links::of(router)?;
    let uplink = middle.by_name("uplink")?.index;
    middle.add_link_local(interface.index, NEXT_HOP)?;
    middle.set_ipv6_route((address, 128), interface.index, None)?;
    middle.set_ipv6_route((gateway, 128), uplink, None)?;
    middle.set_ipv6_route(DEFAULT, uplink, Some(gateway))?;
    Links::of(Namespace::node()?)?.forget_neighbour(interface.bridge, address);
    Ok(Some(address))
}

/// Opens the way between the bridge and these containers, each given by its interface's name and its address.
pub(super) async fn install(
    router: &Namespace,
    containers: &[(String, Ipv6Addr)],
    admits_node: bool,
) -> io::Result<()> {
    // A node without IPv6 needs no ip6tables.
    if !containers.is_empty() {
        router.restore_ipv6_rules(&rules(containers, admits_node)).await?;
    }
    let addresses: Vec<_> = containers.iter().map(|(_, address)| *address).collect();
    let mut links = Links::of(router)?;
    match links.by_name("uplink") {
        Ok(uplink) => links.set_ndp_proxies(uplink.index, &addresses),
        Err(_) if addresses.is_empty() => Ok(()),
        Err(error) => Err(error),
    }
}

/// The input of `ip6tables-restore`.
fn rules(containers: &[(String, Ipv6Addr)], admits_node: bool) -> String {
    let mut rules = FIXED.to_owned();
    for (name, address) in containers {
        let outgoing = format!("-A FORWARD -i {name} -s {address} -o uplink -j ACCEPT\n");
        let incoming =
            format!("-A FORWARD -i uplink -o {name} -m mac --mac-source {NODE_MAC} -j ACCEPT\n");
        rules.push_str(&outgoing);
        rules.extend(admits_node.then_some(incoming));
    }
    rules + "COMMIT\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_node_connects_from_dockers_bridge() {
        let containers = [("c1".to_owned(), "fd00::2".parse().unwrap())];
        let outgoing = "-A FORWARD -i c1 -s fd00::2 -o uplink -j ACCEPT\n";
        let incoming =
            "-A FORWARD -i uplink -o c1 -m mac --mac-source 02:00:00:00:00:00 -j ACCEPT\n";
        assert_eq!(rules(&containers, true), format!("{FIXED}{outgoing}{incoming}COMMIT\n"));
        assert_eq!(rules(&containers, false), format!("{FIXED}{outgoing}COMMIT\n"));
    }
}
