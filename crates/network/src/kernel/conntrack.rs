//! The kernel's connection tracking table.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use super::netlink::{ACK, NESTED, Socket, attribute, find};

// From linux/netfilter/nfnetlink_conntrack.h.
const CT_GET: u16 = (1 << 8) | 1;
const CT_DELETE: u16 = (1 << 8) | 2;
const MARK: u16 = 8;
const MARK_MASK: u16 = 21;
const TUPLE_ORIG: u16 = 1;
const TUPLE_REPLY: u16 = 2;
const TUPLE_IP: u16 = 1;
const TUPLE_PROTO: u16 = 2;
const IP_V4_SRC: u16 = 1;
const IP_V4_DST: u16 = 2;
const PROTO_NUM: u16 = 1;
const PROTO_SRC_PORT: u16 = 2;
const PROTO_DST_PORT: u16 = 3;
const UDP: u8 = 17;
/// `struct nfgenmsg` for IPv4.
const HEADER: [u8; 4] = [2, 0, 0, 0];

/// Where `client` sent a datagram that arrived at `listener`. The kernel gives a client another source
/// port for each destination, so the pair names one entry.
pub fn original_destination(
    socket: &mut Socket,
    client: SocketAddrV4,
    listener: SocketAddrV4,
) -> Option<SocketAddrV4> {
    let addresses = [
        attribute(IP_V4_SRC, &listener.ip().octets()),
        attribute(IP_V4_DST, &client.ip().octets()),
    ];
    let ports = [
        attribute(PROTO_NUM, &[UDP]),
        attribute(PROTO_SRC_PORT, &listener.port().to_be_bytes()),
        attribute(PROTO_DST_PORT, &client.port().to_be_bytes()),
    ];
    let tuple = [
        attribute(TUPLE_IP | NESTED, &addresses.concat()),
        attribute(TUPLE_PROTO | NESTED, &ports.concat()),
    ];
    let request = [&HEADER[..], &attribute(TUPLE_REPLY | NESTED, &tuple.concat())].concat();
    let reply = socket.request(CT_GET, 0, &request).ok()?;
    let original = find(reply.get(HEADER.len()..)?, &[TUPLE_ORIG])?;
    let address: [u8; 4] = find(original, &[TUPLE_IP, IP_V4_DST])?.try_into().ok()?;
    let port = find(original, &[TUPLE_PROTO, PROTO_DST_PORT])?.try_into().ok()?;
    Some(SocketAddrV4::new(Ipv4Addr::from(address), u16::from_be_bytes(port)))
}

/// Removes the entries with this connection mark.
pub(crate) fn flush(socket: &mut Socket, mark: u32) -> io::Result<()> {
    let filter =
        [HEADER.to_vec(), attribute(MARK, &mark.to_be_bytes()), attribute(MARK_MASK, &[255; 4])];
    socket.request(CT_DELETE, ACK, &filter.concat()).map(drop)
}
