//! Makes the kernel treat an address range as local, like 127.0.0.0/8, by adding one route to the
//! local table (rtnetlink(7)). Idempotent.

use std::io;
use std::net::Ipv4Addr;

use crate::engine::netlink::{ACK, CREATE_OR_REPLACE, Socket, attribute};

const NEW_ROUTE: u16 = 24;
const DESTINATION: u16 = 1;
const INTERFACE: u16 = 4;
/// `lo`, in every network namespace.
const LOOPBACK: u32 = 1;

/// Takes a network whose addresses begin with so many bits.
///
/// # Errors
/// What the kernel says; without the right to administer the network, `EPERM`.
pub(super) fn take(network: Ipv4Addr, bits: u8) -> io::Result<()> {
    // Family IPv4, no source, any type of service, table `local`, protocol `static`, scope `host`, type `local`.
    let header = vec![2, bits, 0, 0, 255, 4, 254, 2, 0, 0, 0, 0];
    let destination = attribute(DESTINATION, &network.octets());
    let request = [header, destination, attribute(INTERFACE, &LOOPBACK.to_ne_bytes())].concat();
    Socket::route()?.request(NEW_ROUTE, ACK | CREATE_OR_REPLACE, &request).map(drop)
}
