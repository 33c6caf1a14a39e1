//! Lists the networks that the node reaches, by the routes of all its tables. It changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use rustix::net::netdevice::index_to_name;

use super::policy::field;
use super::{AF_INET, RTA_DST, RTA_OIF, RTM_GETROUTE};
use crate::kernel::netlink::Socket;

const RTN_UNICAST: u8 = 1;
const RTN_LOCAL: u8 = 2;
/// Marks a cached path MTU.
const RTM_F_CLONED: u32 = 0x200;

/// The networks that this node has routes to in any table, and its own addresses, the widest first.
/// Default routes, also in a VPN's two halves, do not count, nor do Docker's bridges, whose containers
/// are reached at cluster addresses.
#[must_use]
pub fn node_routes() -> Vec<(Ipv4Addr, u8)> {
    let Ok(mut socket) = Socket::route() else { return Vec::new() };
    let all = socket.dump(RTM_GETROUTE, &[AF_INET, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    let mut bridges = BTreeMap::new();
    let route = |message: &Vec<u8>| {
        let [_, bits, _, _, _, _, _, kind, flags @ ..] = *message.first_chunk::<12>()?;
        let network = Ipv4Addr::from(field(message, RTA_DST)?);
        let device = field(message, RTA_OIF).map_or(0, u32::from_ne_bytes);
        let is_dockers = *bridges.entry(device).or_insert_with(|| {
            index_to_name(&socket.0, device).is_ok_and(|name| is_docker_bridge(&name))
        });
        let leads_somewhere = matches!(kind, RTN_UNICAST | RTN_LOCAL)
            && u32::from_ne_bytes(flags) & RTM_F_CLONED == 0;
        (bits >= 8 && leads_somewhere && !is_dockers).then_some((bits, network))
    };
    let sorted: BTreeSet<_> = all.unwrap_or_default().iter().filter_map(route).collect();
    sorted.into_iter().map(|(bits, network)| (network, bits)).collect()
}

fn is_docker_bridge(device: &str) -> bool {
    device == "docker0" || device.strip_prefix("br-").is_some_and(|id| id.len() == 12)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;
    use crate::kernel::Namespace;

    #[test]
    fn the_routes_of_every_table_count_as_root() {
        let script = "PATH=$PATH:/usr/sbin:/sbin
            ip link add vpn type veth peer name docker0
            ip link set vpn up
            ip link set docker0 up
            ip address add 172.17.0.1/16 dev docker0
            ip address add 100.124.0.7/32 dev vpn
            ip route add 10.1.2.0/24 dev vpn
            ip route add 172.25.0.0/16 dev vpn table 52
            ip route add 128.0.0.0/1 dev vpn table 51820
            ip route add throw 172.26.0.0/16 table 52";
        let found = Namespace::create().unwrap().enter(|| {
            let status = Command::new("sh").args(["-ec", script]).status()?;
            Ok(status.success().then(node_routes))
        });
        let found = found.unwrap().unwrap().into_iter().map(|(to, bits)| format!("{to}/{bits}"));
        assert_eq!(Vec::from_iter(found), ["172.25.0.0/16", "10.1.2.0/24", "100.124.0.7/32"]);
    }
}
