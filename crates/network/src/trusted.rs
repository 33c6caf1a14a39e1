//! The decisions about the kernel's path between two nodes on a trusted network (docs/adr/0071). Pure.
//!
//! Each pair has a VXLAN device in both routers. The nodes exchange heartbeats through it, and route their containers'
//! packets there only while both hear each other. All other packets take the tunnel.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use flocker_base::{BootTime, StoreId};
use serde::{Deserialize, Serialize};

#[cfg(test)]
mod tests;

/// The UDP port of VXLAN. It is not the standard one, which Swarm and some hypervisors use for themselves.
pub const PORT: u16 = 4526;
/// The time between two heartbeats.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// A path is down after this long without a heartbeat. TCP's third retransmission, after 1.4 s, then gets through.
const SILENCE: Duration = Duration::from_secs(1);
/// One heartbeat in so many is as large as the device allows.
const FULL_SIZE_EVERY: u32 = 4;
/// A path is down after this long without such a heartbeat.
const FULL_SIZE_SILENCE: Duration = Duration::from_millis(3500);
/// A path that has gone down stays down for this long, so that a lossy one does not flap.
const HOLD_DOWN: Duration = Duration::from_secs(3);
/// The routers' own addresses, in reserved space.
pub(crate) const ROUTER_ADDRESSES: &str = "248.0.0.0/6";
const HEARTBEAT_BYTES: usize = 8;

/// The MAC address of a node's devices. It is random, and only nodes are told it, so that a machine that cannot
/// see the trusted network cannot address a packet to a router.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Mac(pub(crate) [u8; 6]);

impl Mac {
    /// A locally administered unicast address.
    #[must_use]
    pub const fn new(mut random: [u8; 6]) -> Self {
        random[0] = (random[0] & 0xfc) | 0x02;
        Self(random)
    }
}

/// One end of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct End {
    /// The node.
    pub node: StoreId,
    /// Its address on the trusted network.
    pub address: IpAddr,
    /// The address of its devices.
    pub mac: Mac,
}

impl End {
    /// An end with these fields.
    #[must_use]
    pub const fn new(node: StoreId, address: IpAddr, mac: Mac) -> Self {
        Self { node, address, mac }
    }

    /// The VXLAN network identifier of the path to `other`, which both ends agree on.
    pub(crate) fn network_id(self, other: Self) -> u32 {
        let macs = [self.mac.min(other.mac).0, self.mac.max(other.mac).0].concat();
        let [a, b, c, ..] = *blake3::hash(&macs).as_bytes();
        u32::from_be_bytes([0, a, b, c])
    }

    /// The bytes that VXLAN adds to a packet: Ethernet, VXLAN, UDP and IP headers.
    pub(crate) const fn overhead(self) -> u32 {
        if self.address.is_ipv4() { 50 } else { 70 }
    }
}

/// The address at which a node's router accepts forwarded requests.
#[must_use]
pub fn router_address(node: StoreId) -> Ipv4Addr {
    let [a, b, c, d, ..] = *blake3::hash(node.as_bytes()).as_bytes();
    Ipv4Addr::new(248 | (a & 3), b, c, d)
}

/// The name of the device that leads to a node.
pub(crate) fn device_name(node: StoreId) -> String {
    format!("vx{}", &blake3::hash(node.as_bytes()).to_hex()[..12])
}

/// Whether a path works in both directions, also for the largest packets. This follows BFD (RFC 5880).
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    sent: u32,
    /// When the last heartbeat arrived, and whether its sender heard this node.
    heard: Option<(BootTime, bool)>,
    heard_full_size: Option<BootTime>,
    is_up: bool,
    held_down_until: BootTime,
}

impl Liveness {
    fn hears(&self, now: BootTime) -> bool {
        self.heard.is_some_and(|(at, _)| now < at + SILENCE)
            && self.heard_full_size.is_some_and(|at| now < at + FULL_SIZE_SILENCE)
    }

    /// The next heartbeat: the receiver's MAC address, whether it is heard, whether this one is full-size, and padding.
    pub(crate) fn heartbeat(&mut self, now: BootTime, to: Mac, mtu: usize) -> Vec<u8> {
        let is_full_size = self.sent.is_multiple_of(FULL_SIZE_EVERY);
        self.sent = self.sent.wrapping_add(1);
        let hears = self.hears(now) && now >= self.held_down_until;
        let mut bytes = [&to.0[..], &[hears.into(), is_full_size.into()]].concat();
        if is_full_size {
            bytes.resize(mtu.max(HEARTBEAT_BYTES), 0);
        }
        bytes
    }

    /// Takes in a heartbeat. Anything else is ignored.
    pub(crate) fn receive(&mut self, now: BootTime, own: Mac, bytes: &[u8]) {
        let Some([to @ .., is_heard, is_full_size]) = bytes.first_chunk::<HEARTBEAT_BYTES>() else {
            return;
        };
        if *to == own.0 {
            self.heard = Some((now, *is_heard == 1));
            self.heard_full_size = (*is_full_size == 1).then_some(now).or(self.heard_full_size);
        }
    }

    /// Whether packets may take the path now.
    pub(crate) fn update(&mut self, now: BootTime) -> bool {
        let works = self.hears(now) && self.heard.is_some_and(|(_, is_heard)| is_heard);
        if self.is_up && !works {
            self.held_down_until = now + HOLD_DOWN;
        }
        self.is_up = works && now >= self.held_down_until;
        self.is_up
    }
}
