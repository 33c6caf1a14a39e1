//! Makes the kernel deliver an address range locally, like 127.0.0.0/8, or all packets with a mark
//! (rtnetlink(7)). Idempotent.

use std::io;
use std::net::Ipv4Addr;

use crate::engine::netlink::{ACK, CREATE_OR_REPLACE, Socket, attribute};

const NEW_ROUTE: u16 = 24;
const NEW_RULE: u16 = 32;
const CREATE_NEW: u16 = 0x400 | 0x200;
const DESTINATION: u16 = 1;
const INCOMING: u16 = 3;
const INTERFACE: u16 = 4;
const PRIORITY: u16 = 6;
const MARK: u16 = 10;
const TABLE: u16 = 15;
const MAIN_TABLE: u32 = 254;
const LOCAL_TABLE: u32 = 255;
/// The table and the last priority of the rules for marked packets: before those of common VPNs.
const OWN: u32 = 4523;
/// `lo`, in every network namespace.
const LOOPBACK: u32 = 1;

/// Takes a network whose addresses begin with so many bits.
///
/// # Errors
/// What the kernel says; without the right to administer the network, `EPERM`.
pub(super) fn take(network: Ipv4Addr, bits: u8) -> io::Result<()> {
    add(LOCAL_TABLE, network, bits)
}

fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_ne_bytes())
}

fn add(table: u32, network: Ipv4Addr, bits: u8) -> io::Result<()> {
    // Family IPv4, no source, any type of service, protocol `static`, scope `host`, type `local`.
    let header = vec![2, bits, 0, 0, 0, 4, 254, 2, 0, 0, 0, 0];
    let request = [
        header,
        attribute(DESTINATION, &network.octets()),
        number(INTERFACE, LOOPBACK),
        number(TABLE, table),
    ];
    Socket::route()?.request(NEW_ROUTE, ACK | CREATE_OR_REPLACE, &request.concat()).map(drop)
}

/// Takes the incoming packets that have this mark.
pub(super) fn take_marked(mark: u32) -> io::Result<()> {
    add(OWN, Ipv4Addr::UNSPECIFIED, 0)?;
    // With `src_valid_mark`, the kernel looks the sender up under the mark too, and must not find it local.
    let outgoing =
        [number(PRIORITY, OWN - 1), attribute(INCOMING, b"lo\0"), number(TABLE, MAIN_TABLE)]
            .concat();
    for rule in [outgoing, [number(PRIORITY, OWN), number(TABLE, OWN)].concat()] {
        // Family IPv4, action `lookup`.
        let request = [vec![2, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0], number(MARK, mark), rule].concat();
        match Socket::route()?.request(NEW_RULE, ACK | CREATE_NEW, &request) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
    }
    Ok(())
}
