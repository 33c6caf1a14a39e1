//! VXLAN devices (RFC 7348) that each lead to one peer, and the routes through them.

use std::io;
use std::net::{IpAddr, Ipv4Addr};

use super::policy::{FRA_PRIORITY, HEADER_BYTES, RTNH_F_ONLINK, TABLE, rule_header};
use super::{
    DEFAULT, FRA_FWMARK, IFLA_ADDRESS, IFLA_INFO_DATA, IFLA_INFO_KIND, IFLA_LINKINFO, Links,
    NLM_F_CREATE, RTA_PRIORITY, RTM_DELADDR, RTM_DELROUTE, RTM_NEWADDR, RTM_NEWLINK, RTM_NEWNEIGH,
    RTM_NEWROUTE, RTM_NEWRULE, address, link_header, named, neighbour, number, route, within,
};
use crate::kernel::Namespace;
use crate::kernel::netlink::{CREATE_OR_REPLACE, attribute};
use crate::trusted::{End, PORT, device_name};

const RTM_DELLINK: u16 = 17;
const NLM_F_EXCL: u16 = 0x200;
const IFLA_GROUP: u16 = 27;
const IFLA_VXLAN_ID: u16 = 1;
const IFLA_VXLAN_GROUP: u16 = 2;
const IFLA_VXLAN_LOCAL: u16 = 4;
const IFLA_VXLAN_LEARNING: u16 = 7;
const IFLA_VXLAN_PORT: u16 = 15;
const IFLA_VXLAN_GROUP6: u16 = 16;
const IFLA_VXLAN_LOCAL6: u16 = 17;
const IFLA_VXLAN_UDP_CSUM: u16 = 18;
const IFLA_VXLAN_DF: u16 = 29;
const IFA_CACHEINFO: u16 = 6;
const NDA_LLADDR: u16 = 2;
const NUD_PERMANENT: u16 = 0x80;
const FRA_SUPPRESS_IFGROUP: u16 = 13;
/// The interface group of all these devices.
const GROUP: u32 = 7;
const TUNNEL_TABLE: u32 = 102;
/// Before all other rules but the local one.
const RULE_PRIORITY: u32 = 32_760;
/// A local container's route has the metric 0, and so wins at once when a service moves here.
const DEVICE_METRIC: u32 = 1;
const TUNNEL_METRIC: u32 = 2;

fn ip_attribute(address: IpAddr, [v4, v6]: [u16; 2]) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => attribute(v4, &address.octets()),
        IpAddr::V6(address) => attribute(v6, &address.octets()),
    }
}

fn device_route(to: Ipv4Addr, index: u32, gateway: Ipv4Addr) -> [Vec<u8>; 2] {
    let mut message = route((to, 32), index, Some(gateway)).concat();
    message[8..HEADER_BYTES].copy_from_slice(&RTNH_F_ONLINK.to_ne_bytes());
    [message, number(RTA_PRIORITY, DEVICE_METRIC)]
}

impl Links {
    /// Creates a device in another namespace. Its UDP socket stays in this one.
    pub(crate) fn add_vxlan(&mut self, own: End, peer: End, there: &Namespace) -> io::Result<()> {
        let settings = [
            number(IFLA_VXLAN_ID, own.network_id(peer)),
            ip_attribute(peer.address, [IFLA_VXLAN_GROUP, IFLA_VXLAN_GROUP6]),
            ip_attribute(own.address, [IFLA_VXLAN_LOCAL, IFLA_VXLAN_LOCAL6]),
            attribute(IFLA_VXLAN_PORT, &PORT.to_be_bytes()),
            attribute(IFLA_VXLAN_LEARNING, &[0]),
            // The receiver merges packets only if they have a checksum.
            attribute(IFLA_VXLAN_UDP_CSUM, &[1]),
            // The node then learns the path's MTU.
            attribute(IFLA_VXLAN_DF, &[1]),
        ];
        let info =
            [attribute(IFLA_INFO_KIND, b"vxlan"), attribute(IFLA_INFO_DATA, &settings.concat())];
        let parts = [
            link_header(0, 0, 0),
            named(&device_name(peer.node)),
            within(there),
            number(IFLA_GROUP, GROUP),
            attribute(IFLA_ADDRESS, &own.mac.0),
            attribute(IFLA_LINKINFO, &info.concat()),
        ];
        self.change("create a VXLAN device", RTM_NEWLINK, NLM_F_CREATE | NLM_F_EXCL, &parts)
    }

    /// It can take tens of milliseconds.
    pub(crate) fn remove_device(&mut self, index: u32) -> io::Result<()> {
        self.change("remove an interface", RTM_DELLINK, 0, &[link_header(0, index, 0)])
    }

    /// Removes all VXLAN devices, if there are any.
    pub(crate) fn remove_vxlans(&mut self) {
        let all = [link_header(0, 0, 0), number(IFLA_GROUP, GROUP)];
        drop(self.change("remove the VXLAN devices", RTM_DELLINK, 0, &all));
    }

    /// Gives a device its only address for so many seconds. The kernel removes its routes with that address.
    pub(crate) fn lease_address(
        &mut self,
        index: u32,
        own: Ipv4Addr,
        seconds: u32,
    ) -> io::Result<()> {
        let lifetimes = [seconds, seconds, 0, 0].map(u32::to_ne_bytes).concat();
        let parts = [address(index, (own, 32)).concat(), attribute(IFA_CACHEINFO, &lifetimes)];
        self.change("add an address", RTM_NEWADDR, CREATE_OR_REPLACE, &parts)
    }

    /// Removes that address, and so all routes through the device. It may have expired already.
    pub(crate) fn withdraw_address(&mut self, index: u32, own: Ipv4Addr) {
        drop(self.change("remove an address", RTM_DELADDR, 0, &address(index, (own, 32))));
    }

    pub(crate) fn set_neighbour(
        &mut self,
        index: u32,
        at: Ipv4Addr,
        mac: [u8; 6],
    ) -> io::Result<()> {
        let mut message = neighbour(index, at.into(), 0).concat();
        message[8..10].copy_from_slice(&NUD_PERMANENT.to_ne_bytes());
        let parts = [message, attribute(NDA_LLADDR, &mac)];
        self.change("add a neighbour", RTM_NEWNEIGH, CREATE_OR_REPLACE, &parts)
    }

    pub(crate) fn route_through(
        &mut self,
        to: Ipv4Addr,
        index: u32,
        via: Ipv4Addr,
    ) -> io::Result<()> {
        self.change("add a route", RTM_NEWROUTE, CREATE_OR_REPLACE, &device_route(to, index, via))
    }

    /// Removes such a route, if it still leads through this device.
    pub(crate) fn unroute(&mut self, to: Ipv4Addr, index: u32, via: Ipv4Addr) {
        drop(self.change("remove a route", RTM_DELROUTE, 0, &device_route(to, index, via)));
    }

    /// Routes an address to the tunnel whenever no device has a route to it.
    pub(crate) fn set_fallback_route(&mut self, to: Ipv4Addr, tunnel: u32) -> io::Result<()> {
        let parts = [route((to, 32), tunnel, None).concat(), number(RTA_PRIORITY, TUNNEL_METRIC)];
        self.change("add a route", RTM_NEWROUTE, CREATE_OR_REPLACE, &parts)
    }

    /// Sends the packets with this mark to the tunnel, if their route leads through a VXLAN device.
    pub(crate) fn keep_in_tunnel(&mut self, mark: u32, tunnel: u32) -> io::Result<()> {
        let parts = [route(DEFAULT, tunnel, None).concat(), number(TABLE, TUNNEL_TABLE)];
        self.change("add a route", RTM_NEWROUTE, CREATE_OR_REPLACE, &parts)?;
        let main = [number(TABLE, super::MAIN_TABLE.into()), number(FRA_SUPPRESS_IFGROUP, GROUP)];
        for (priority, action) in
            (RULE_PRIORITY..).zip([main.concat(), number(TABLE, TUNNEL_TABLE)])
        {
            let rule = [
                rule_header(0, 0),
                number(FRA_PRIORITY, priority),
                number(FRA_FWMARK, mark),
                action,
            ];
            match self.change("add a routing rule", RTM_NEWRULE, NLM_F_CREATE | NLM_F_EXCL, &rule) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                outcome => outcome?,
            }
        }
        Ok(())
    }
}
