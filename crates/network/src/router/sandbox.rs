//! The adapter for a container under gVisor or Kata. These runtimes copy Docker's address into a network stack of
//! their own, where it cannot be replaced. A namespace in between stands in for the container, and translates.
//!
//! ```text
//!   sandbox (bridge address) ── adapter (cluster address, DNS) ── router
//! ```

use std::io;
use std::net::Ipv4Addr;

use super::{BridgeIpv6, bridge_port, forwarding_namespace, ipv6};
use crate::kernel::Namespace;
use crate::kernel::links::Links;

/// Takes a sandbox off Docker's bridge, and returns a namespace that can be attached in its place. The sandbox
/// reaches that namespace's port 53 at `address`.
///
/// # Errors
/// The kernel's, or if iptables fails.
pub async fn adapter(
    sandbox: &Namespace,
    address: Ipv4Addr,
    bridge_address: Ipv4Addr,
    bridge_ipv6: Option<BridgeIpv6>,
) -> io::Result<Namespace> {
    let mut node = Links::of(Namespace::node()?)?;
    let (_, port) = bridge_port(&mut node, &mut Links::of(sandbox)?)?;
    let adapter = forwarding_namespace()?;
    let mut links = Links::of(&adapter)?;
    links.add_veth("eth0", "vethsandbox%d", Namespace::node()?)?;
    let outer = links.by_name("eth0")?;
    // The router's ARP requests come from the bridge address, which here is behind the other interface.
    adapter.sysctl("ipv4/conf/eth0/rp_filter", "0")?;
    node.join_bridge(outer.peer, port.master)?;
    node.set_up(outer.peer, port.mtu)?;
    links.set_up(outer.index, port.mtu)?;
    links.add_address(outer.index, (bridge_address, 32))?;

    node.move_to(port.index, &adapter, "sandbox")?;
    let inner = links.by_name("sandbox")?.index;
    adapter.sysctl("ipv4/conf/sandbox/proxy_arp", "1")?;
    adapter.sysctl("ipv4/neigh/sandbox/proxy_delay", "0")?;
    links.set_up(inner, port.mtu)?;
    links.set_route((bridge_address, 32), inner, None)?;
    // Reading a link applies its new carrier state.
    links.by_index(inner)?;
    Links::of(sandbox)?.by_name("eth0")?;
    if let Some(BridgeIpv6 { address, gateway, .. }) = bridge_ipv6 {
        ipv6::enable(&adapter, ["eth0", "sandbox"])?;
        links.set_ipv6_route((address, 128), inner, None)?;
        links.set_ndp_proxies(inner, &[gateway])?;
    }
    let rules = format!(
        "*nat\n\
         -A PREROUTING -i sandbox -p udp --dport 53 -j ACCEPT\n\
         -A PREROUTING -i sandbox -p tcp --dport 53 -j ACCEPT\n\
         -A PREROUTING -d {address} -j DNAT --to-destination {bridge_address}\n\
         -A POSTROUTING -s {bridge_address} -j SNAT --to-source {address}\n\
         COMMIT\n"
    );
    adapter.restore_rules(&rules, true).await?;
    Ok(adapter)
}
