//! Interfaces, addresses and routes (rtnetlink(7)).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd as _;

use super::Namespace;
use super::netlink::{ACK, CREATE_OR_REPLACE, NESTED, Socket, attribute, find};

mod origin;
mod policy;
mod routes;
mod vxlan;

pub(crate) use origin::NODE_MAC;
pub use routes::node_routes;

const RTM_NEWLINK: u16 = 16;
const RTM_GETLINK: u16 = 18;
const RTM_SETLINK: u16 = 19;
const RTM_NEWADDR: u16 = 20;
const RTM_DELADDR: u16 = 21;
const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
const RTM_GETROUTE: u16 = 26;
const RTM_NEWNEIGH: u16 = 28;
const RTM_DELNEIGH: u16 = 29;
const RTM_GETNEIGH: u16 = 30;
const RTM_NEWRULE: u16 = 32;
const NLM_F_CREATE: u16 = 0x400;
const IFLA_ADDRESS: u16 = 1;
const IFLA_IFNAME: u16 = 3;
const IFLA_MTU: u16 = 4;
const IFLA_LINK: u16 = 5;
const IFLA_MASTER: u16 = 10;
const IFLA_PROTINFO: u16 = 12;
const IFLA_LINKINFO: u16 = 18;
const IFLA_NET_NS_FD: u16 = 28;
const IFLA_INFO_KIND: u16 = 1;
const IFLA_INFO_DATA: u16 = 2;
const IFLA_BRPORT_ISOLATED: u16 = 33;
const VETH_INFO_PEER: u16 = 1;
const IFA_LOCAL: u16 = 2;
const NDA_DST: u16 = 1;
const RTA_DST: u16 = 1;
const RTA_OIF: u16 = 4;
const RTA_GATEWAY: u16 = 5;
const RTA_PRIORITY: u16 = 6;
const FRA_FWMARK: u16 = 10;
const AF_INET: u8 = 2;
const AF_BRIDGE: u8 = 7;
const AF_INET6: u8 = 10;
const IFA_F_NODAD: u8 = 2;
const NTF_PROXY: u8 = 8;
const NEIGHBOUR_HEADER_BYTES: usize = 12;
const IFF_UP: u32 = 1;
const IFF_NOARP: u32 = 0x80;
const MAIN_TABLE: u8 = 254;
const MARKED_TABLE: u8 = 100;
const SCOPE_LINK: u8 = 253;
const LINK_HEADER_BYTES: usize = 16;
pub(crate) const LOOPBACK: u32 = 1;
pub(crate) const DEFAULT: Prefix = (Ipv4Addr::UNSPECIFIED, 0);

type Prefix = (Ipv4Addr, u8);

/// An interface. `peer` is the index of a veth's other end, and `master` that of its bridge, or 0.
#[derive(Clone, Copy)]
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) peer: u32,
    pub(crate) master: u32,
    pub(crate) mtu: u32,
}

/// The interfaces of one namespace.
#[derive(Debug)]
pub(crate) struct Links(Socket);

fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_ne_bytes())
}

fn named(name: &str) -> Vec<u8> {
    attribute(IFLA_IFNAME, &[name.as_bytes(), &[0]].concat())
}

fn within(namespace: &Namespace) -> Vec<u8> {
    attribute(IFLA_NET_NS_FD, &namespace.0.as_raw_fd().to_ne_bytes())
}

/// `struct ifinfomsg`, which sets `flags`.
fn link_header(family: u8, index: u32, flags: u32) -> Vec<u8> {
    [[family, 0, 0, 0], index.to_ne_bytes(), flags.to_ne_bytes(), flags.to_ne_bytes()].concat()
}

/// A static unicast route of the main table.
fn route((network, bits): Prefix, index: u32, gateway: Option<Ipv4Addr>) -> [Vec<u8>; 4] {
    let scope = if gateway.is_some() { 0 } else { SCOPE_LINK };
    [
        vec![AF_INET, bits, 0, 0, MAIN_TABLE, 3, scope, 1, 0, 0, 0, 0],
        attribute(RTA_DST, &network.octets()),
        number(RTA_OIF, index),
        gateway.map(|it| attribute(RTA_GATEWAY, &it.octets())).unwrap_or_default(),
    ]
}

/// An address on loopback gets link scope, so that it is never the source on another interface.
fn address(index: u32, (address, bits): Prefix) -> [Vec<u8>; 2] {
    let scope = if index == LOOPBACK { SCOPE_LINK } else { 0 };
    [
        [[AF_INET, bits, 0, scope], index.to_ne_bytes()].concat(),
        attribute(IFA_LOCAL, &address.octets()),
    ]
}

/// `struct ndmsg`, and the neighbour's address.
fn neighbour(index: u32, address: IpAddr, flags: u8) -> [Vec<u8>; 2] {
    let (family, address) = match address {
        IpAddr::V4(address) => (AF_INET, attribute(NDA_DST, &address.octets())),
        IpAddr::V6(address) => (AF_INET6, attribute(NDA_DST, &address.octets())),
    };
    [[[family, 0, 0, 0], index.to_ne_bytes(), [0, 0, flags, 0]].concat(), address]
}

impl Links {
    pub(crate) fn of(namespace: &Namespace) -> io::Result<Self> {
        namespace.enter(Socket::route).map(Self)
    }

    fn change(&mut self, what: &str, kind: u16, flags: u16, parts: &[Vec<u8>]) -> io::Result<()> {
        let outcome = self.0.request(kind, ACK | flags, &parts.concat());
        outcome
            .map(drop)
            .map_err(|error| io::Error::new(error.kind(), format!("cannot {what}: {error}")))
    }

    pub(crate) fn by_name(&mut self, name: &str) -> io::Result<Link> {
        self.get(&[link_header(0, 0, 0), named(name)].concat())
    }

    pub(crate) fn by_index(&mut self, index: u32) -> io::Result<Link> {
        self.get(&link_header(0, index, 0))
    }

    fn get(&mut self, request: &[u8]) -> io::Result<Link> {
        let reply = self.0.request(RTM_GETLINK, 0, request)?;
        let read = |bytes: Option<&[u8]>| {
            bytes.and_then(<[u8]>::first_chunk).map_or(0, |it| u32::from_ne_bytes(*it))
        };
        let field = |kind| read(reply.get(LINK_HEADER_BYTES..).and_then(|all| find(all, &[kind])));
        Ok(Link {
            index: read(reply.get(4..)),
            peer: field(IFLA_LINK),
            master: field(IFLA_MASTER),
            mtu: field(IFLA_MTU),
        })
    }

    /// Creates a veth pair with its other end in another namespace. That end has a high MAC address,
    /// because a bridge may take the lowest of its ports.
    pub(crate) fn add_veth(&mut self, name: &str, peer: &str, there: &Namespace) -> io::Result<()> {
        let mac = [&[0xfe, 0xff][..], &std::process::id().to_be_bytes()].concat();
        let peer =
            [link_header(0, 0, 0), named(peer), within(there), attribute(IFLA_ADDRESS, &mac)]
                .concat();
        let info = [
            attribute(IFLA_INFO_KIND, b"veth"),
            attribute(IFLA_INFO_DATA, &attribute(VETH_INFO_PEER, &peer)),
        ];
        let parts = [link_header(0, 0, 0), named(name), attribute(IFLA_LINKINFO, &info.concat())];
        self.change("create a veth pair", RTM_NEWLINK, NLM_F_CREATE, &parts)
    }

    pub(crate) fn set_up(&mut self, index: u32, mtu: u32) -> io::Result<()> {
        self.change(
            "enable an interface",
            RTM_SETLINK,
            0,
            &[link_header(0, index, IFF_UP), number(IFLA_MTU, mtu)],
        )
    }

    /// The indices of all interfaces.
    pub(crate) fn indices(&mut self) -> io::Result<Vec<u32>> {
        let all = self.0.dump(RTM_GETLINK, &link_header(0, 0, 0))?;
        let index = |link: &Vec<u8>| Some(u32::from_ne_bytes(*link.get(4..)?.first_chunk()?));
        all.iter().map(index).collect::<Option<_>>().ok_or(io::ErrorKind::InvalidData.into())
    }

    pub(crate) fn set_down(&mut self, index: u32) -> io::Result<()> {
        // The flags are empty, and the mask after them says which to change.
        let header = [[0; 4], index.to_ne_bytes(), [0; 4], IFF_UP.to_ne_bytes()].concat();
        self.change("disable an interface", RTM_SETLINK, 0, &[header])
    }

    /// Enables one end of a veth pair that has no IP addresses. Without ARP, frames go to the sender's own MAC
    /// address, so both ends get the same.
    pub(crate) fn set_up_without_arp(&mut self, index: u32) -> io::Result<()> {
        let mac = attribute(IFLA_ADDRESS, &[0xfe, 0xff, 0, 0, 0, 0]);
        let parts = [link_header(0, index, IFF_UP | IFF_NOARP), mac];
        self.change("enable an interface", RTM_SETLINK, 0, &parts)
    }

    pub(crate) fn move_to(&mut self, index: u32, there: &Namespace, name: &str) -> io::Result<()> {
        self.change(
            "move an interface",
            RTM_SETLINK,
            0,
            &[link_header(0, index, 0), within(there), named(name)],
        )
    }

    /// Makes it an isolated port of the bridge, which forwards nothing between two such ports.
    pub(crate) fn join_bridge(&mut self, index: u32, bridge: u32) -> io::Result<()> {
        self.change(
            "join Docker's bridge",
            RTM_SETLINK,
            0,
            &[link_header(0, index, 0), number(IFLA_MASTER, bridge)],
        )?;
        let isolated = attribute(IFLA_PROTINFO | NESTED, &attribute(IFLA_BRPORT_ISOLATED, &[1]));
        self.change(
            "isolate a bridge port",
            RTM_SETLINK,
            0,
            &[link_header(AF_BRIDGE, index, 0), isolated],
        )
    }

    pub(crate) fn add_address(&mut self, index: u32, prefix: Prefix) -> io::Result<()> {
        self.change("add an address", RTM_NEWADDR, CREATE_OR_REPLACE, &address(index, prefix))
    }

    pub(crate) fn remove_address(&mut self, index: u32, old: Ipv4Addr) -> io::Result<()> {
        self.change("remove an address", RTM_DELADDR, 0, &address(index, (old, 32)))
    }

    pub(crate) fn set_route(
        &mut self,
        to: Prefix,
        index: u32,
        gateway: Option<Ipv4Addr>,
    ) -> io::Result<()> {
        self.change("add a route", RTM_NEWROUTE, CREATE_OR_REPLACE, &route(to, index, gateway))
    }

    pub(crate) fn remove_route(&mut self, to: Prefix, index: u32) -> io::Result<()> {
        self.change("remove a route", RTM_DELROUTE, 0, &route(to, index, None))
    }

    /// Delivers the packets with this mark locally, whatever their destination.
    pub(crate) fn deliver_marked(&mut self, mark: u32) -> io::Result<()> {
        // Scope `host`, type `local`.
        let local = vec![AF_INET, 0, 0, 0, MARKED_TABLE, 3, 254, 2, 0, 0, 0, 0];
        self.change(
            "add a local route",
            RTM_NEWROUTE,
            CREATE_OR_REPLACE,
            &[local, number(RTA_OIF, LOOPBACK)],
        )?;
        let lookup = vec![AF_INET, 0, 0, 0, MARKED_TABLE, 0, 0, 1, 0, 0, 0, 0];
        self.change(
            "add a routing rule",
            RTM_NEWRULE,
            NLM_F_CREATE,
            &[lookup, number(FRA_FWMARK, mark)],
        )
    }

    /// Removes an entry of the neighbour cache, if there is one.
    pub(crate) fn forget_neighbour(&mut self, index: u32, address: impl Into<IpAddr>) {
        drop(self.change(
            "remove a neighbour",
            RTM_DELNEIGH,
            0,
            &neighbour(index, address.into(), 0),
        ));
    }

    pub(crate) fn add_link_local(&mut self, index: u32, address: Ipv6Addr) -> io::Result<()> {
        let header = [[AF_INET6, 64, IFA_F_NODAD, SCOPE_LINK], index.to_ne_bytes()].concat();
        let parts = [header, attribute(IFA_LOCAL, &address.octets())];
        self.change("add an IPv6 address", RTM_NEWADDR, CREATE_OR_REPLACE, &parts)
    }

    /// Sets a route that takes precedence over the kernel's and Docker's for the same prefix.
    pub(crate) fn set_ipv6_route(
        &mut self,
        (network, bits): (Ipv6Addr, u8),
        index: u32,
        gateway: Option<Ipv6Addr>,
    ) -> io::Result<()> {
        let parts = [
            vec![AF_INET6, bits, 0, 0, MAIN_TABLE, 3, 0, 1, 0, 0, 0, 0],
            attribute(RTA_DST, &network.octets()),
            number(RTA_OIF, index),
            number(RTA_PRIORITY, 255),
            gateway.map(|gateway| attribute(RTA_GATEWAY, &gateway.octets())).unwrap_or_default(),
        ];
        self.change("add an IPv6 route", RTM_NEWROUTE, CREATE_OR_REPLACE, &parts)
    }

    /// Answers neighbour solicitations on an interface for exactly these addresses.
    pub(crate) fn set_ndp_proxies(&mut self, index: u32, wanted: &[Ipv6Addr]) -> io::Result<()> {
        let [all, _] = neighbour(0, Ipv6Addr::UNSPECIFIED.into(), NTF_PROXY);
        let address_of = |entry: &Vec<u8>| {
            let octets: [u8; 16] =
                *find(entry.get(NEIGHBOUR_HEADER_BYTES..)?, &[NDA_DST])?.first_chunk()?;
            (entry[4..8] == index.to_ne_bytes()).then(|| Ipv6Addr::from(octets))
        };
        let present = self.0.dump(RTM_GETNEIGH, &all)?;
        for stale in present.iter().filter_map(address_of).filter(|old| !wanted.contains(old)) {
            self.change(
                "remove an NDP proxy",
                RTM_DELNEIGH,
                0,
                &neighbour(index, stale.into(), NTF_PROXY),
            )?;
        }
        wanted.iter().try_for_each(|address| {
            self.change(
                "add an NDP proxy",
                RTM_NEWNEIGH,
                CREATE_OR_REPLACE,
                &neighbour(index, (*address).into(), NTF_PROXY),
            )
        })
    }
}
