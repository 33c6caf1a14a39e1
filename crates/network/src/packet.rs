//! Reads the addresses and ports of an IPv4 packet. Pure.

use std::net::{Ipv4Addr, SocketAddrV4};

const TCP: u8 = 6;
const UDP: u8 = 17;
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

/// A hash of the addresses and, unless the packet is a fragment, of its TCP or UDP ports.
pub(crate) fn flow_hash(packet: &[u8]) -> u32 {
    let Some(header) = packet.first_chunk::<MIN_HEADER_BYTES>() else { return 0 };
    let is_fragment = u16::from_be_bytes([header[6], header[7]]) & 0x3fff != 0;
    let has_ports = !is_fragment && matches!(header[9], TCP | UDP);
    let start = usize::from(header[0] & 15) * 4;
    let ports = packet.get(start..start + 4).filter(|_| has_ports).unwrap_or_default();
    // FNV-1a, folded because its low bits mix poorly.
    let step = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
    let hash = header[12..].iter().chain(ports).fold(0x811c_9dc5, step);
    hash ^ (hash >> 16)
}
