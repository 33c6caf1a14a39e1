//! Datagrams that the kernel takes with one call (UDP segmentation offload, `UDP_SEGMENT` in udp(7)). It joins what
//! would be sent one after the other, and never changes a datagram, its bounds or its place in the order.

use std::net::{IpAddr, SocketAddr};

use quinn::udp::{EcnCodepoint, Transmit};

/// What one call may carry: the largest UDP payload over IPv4, which is less than that over IPv6.
const MAX_BYTES: usize = 65_507;

/// Datagrams for one path, all of one size but for the last, which may be shorter.
#[derive(Debug)]
pub(crate) struct Batch {
    destination: SocketAddr,
    src_ip: Option<IpAddr>,
    ecn: Option<EcnCodepoint>,
    segment_size: usize,
    /// Most bytes that it may have.
    capacity: usize,
    contents: Vec<u8>,
}

impl Batch {
    /// Begins with `first`, unless that is better sent as it is: a lone datagram, a run that ends with a short one, or
    /// one so long that no second fits. `max_segments` is what the socket takes at once.
    pub(crate) fn begin(first: &Transmit<'_>, max_segments: usize) -> Option<Self> {
        let segment_size = first.segment_size?;
        let capacity = segment_size.saturating_mul(max_segments).min(MAX_BYTES);
        let length = first.contents.len();
        if !length.is_multiple_of(segment_size) || length > capacity / 2 {
            return None;
        }
        let mut contents = Vec::with_capacity(capacity);
        contents.extend_from_slice(first.contents);
        let Transmit { destination, src_ip, ecn, .. } = *first;
        Some(Self { destination, src_ip, ecn, segment_size, capacity, contents })
    }

    /// Takes all of `next`, or nothing of it and says `false`.
    pub(crate) fn append(&mut self, next: &Transmit<'_>) -> bool {
        let is_alike = match next.segment_size {
            Some(size) => size == self.segment_size,
            None => (1..=self.segment_size).contains(&next.contents.len()),
        };
        let fits = is_alike
            && (next.destination, next.src_ip, next.ecn)
                == (self.destination, self.src_ip, self.ecn)
            && self.contents.len().is_multiple_of(self.segment_size)
            && self.contents.len() + next.contents.len() <= self.capacity;
        if fits {
            self.contents.extend_from_slice(next.contents);
        }
        fits
    }

    /// All of it.
    pub(crate) fn transmit(&self) -> Transmit<'_> {
        Transmit {
            destination: self.destination,
            ecn: self.ecn,
            contents: &self.contents,
            segment_size: Some(self.segment_size),
            src_ip: self.src_ip,
        }
    }
}
