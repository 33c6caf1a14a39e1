//! Carries datagrams with a random delay, so that they can overtake each other.

use std::collections::{BTreeMap, VecDeque};
use std::hash::Hash as _;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::Range;
use std::os::fd::RawFd;
use std::time::Duration;

use rand::RngExt as _;

use crate::interpose;
use crate::scheduler::World;

const DELAY_MICROS: Range<u64> = 400..1200;
const MAX_QUEUED: usize = 2048;
const MAX_PAYLOAD: usize = 1472;
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

pub(crate) struct Datagram {
    pub(crate) from: SocketAddrV4,
    to: SocketAddrV4,
    pub(crate) payload: Vec<u8>,
}

#[derive(Default)]
pub(crate) struct Socket {
    pub(crate) address: Option<SocketAddrV4>,
    pub(crate) queue: VecDeque<Datagram>,
}

#[derive(Default)]
pub(crate) struct Network {
    /// Each is an eventfd, which becomes readable when a datagram arrives.
    pub(crate) sockets: BTreeMap<RawFd, Socket>,
    pub(crate) loss: BTreeMap<(Ipv4Addr, Ipv4Addr), f64>,
    in_flight: BTreeMap<Duration, Vec<Datagram>>,
    /// When the last datagram was sent, and when it arrives. A burst stays in order.
    burst: (Duration, Duration),
}

impl Network {
    /// Returns false if the address is in use.
    pub(crate) fn bind(&mut self, fd: RawFd, ip: Ipv4Addr, port: u16) -> bool {
        let ports = if port == 0 { FIRST_EPHEMERAL_PORT..=u16::MAX } else { port..=port };
        let is_free = |address: &SocketAddrV4| {
            self.sockets.values().all(|socket| socket.address != Some(*address))
        };
        let address = ports.map(|port| SocketAddrV4::new(ip, port)).find(is_free);
        self.sockets.entry(fd).or_default().address = address;
        address.is_some()
    }

    pub(crate) fn next_arrival(&self) -> Option<Duration> {
        self.in_flight.keys().next().copied()
    }

    /// Returns whether a socket has received something.
    pub(crate) fn deliver(&mut self, now: Duration) -> bool {
        let mut has_delivered = false;
        while let Some(due) = self.in_flight.first_entry().filter(|entry| *entry.key() <= now) {
            for datagram in due.remove() {
                let found =
                    self.sockets.iter_mut().find(|(_, socket)| socket.address == Some(datagram.to));
                if let Some((fd, socket)) =
                    found.filter(|(_, socket)| socket.queue.len() < MAX_QUEUED)
                {
                    socket.queue.push_back(datagram);
                    interpose::notify(*fd);
                    has_delivered = true;
                }
            }
        }
        has_delivered
    }
}

impl World {
    pub(crate) fn send(&mut self, fd: RawFd, to: SocketAddrV4, payload: &[u8]) {
        let network = &mut self.network;
        let Some(from) = network.sockets[&fd].address else { return };
        (from, to, payload.len()).hash(&mut self.trace);
        let loss = network.loss.get(&(*from.ip(), *to.ip())).copied().unwrap_or_default();
        if payload.len() > MAX_PAYLOAD || self.random.random_bool(loss) {
            return;
        }
        if network.burst.0 != self.now {
            let delay = Duration::from_micros(self.random.random_range(DELAY_MICROS));
            network.burst = (self.now, self.now + delay);
        }
        let datagram = Datagram { from, to, payload: payload.to_vec() };
        network.in_flight.entry(network.burst.1).or_default().push(datagram);
    }
}
