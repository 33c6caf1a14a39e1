//! Reads the addresses and ports of an IPv4 packet. Pure.

use std::net::{Ipv4Addr, SocketAddrV4};

const TCP: u8 = 6;
const MIN_HEADER_BYTES: usize = 20;

/// The source and the destination.
#[must_use]
pub fn addresses(packet: &[u8]) -> Option<[Ipv4Addr; 2]> {
    let [version, .., a, b, c, d, e, f, g, h] = *packet.first_chunk::<MIN_HEADER_BYTES>()?;
    (version >> 4 == 4).then(|| [[a, b, c, d].into(), [e, f, g, h].into()])
}

/// The same with the ports of a TCP segment.
#[must_use]
pub fn tcp_addresses(packet: &[u8]) -> Option<[SocketAddrV4; 2]> {
    let [from, to] = addresses(packet)?;
    let header = usize::from(packet[0] & 15) * 4;
    let [a, b, c, d] = *packet.get(header..)?.first_chunk()?;
    let ends = [(from, [a, b]), (to, [c, d])]
        .map(|(ip, port)| SocketAddrV4::new(ip, u16::from_be_bytes(port)));
    (packet[9] == TCP && header >= MIN_HEADER_BYTES).then_some(ends)
}
