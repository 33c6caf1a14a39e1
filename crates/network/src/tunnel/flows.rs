//! Tells sparse flows from busy ones, with a leaky bucket for each. Pure.
//!
//! A lost datagram delays everything behind it on its stream, so a flow is charged for the datagrams that it needs,
//! however empty they are. That makes the acknowledgements of a bulk transfer a busy flow too.

use std::time::Duration;

/// Flows with the same hash share a bucket.
const BUCKETS: usize = 4096;
const DATAGRAM_BYTES: usize = 1400;
/// A sparse flow needs at most 250 datagrams a second, and 32 at once.
const DATAGRAM_COST: Duration = Duration::from_millis(4);
const BURST: Duration = DATAGRAM_COST.saturating_mul(32);
/// A flow stays busy for this long, so that its packets do not overtake those that are still queued.
const HOLD: Duration = Duration::from_secs(1);

/// Which of a container's two streams carries a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Class {
    Sparse,
    Busy,
}

#[derive(Clone, Copy, Debug, Default)]
struct Bucket {
    empty_at: Duration,
    busy_until: Duration,
}

#[derive(Debug)]
pub(super) struct Flows(Vec<Bucket>);

impl Flows {
    pub(super) fn new() -> Self {
        Self(vec![Bucket::default(); BUCKETS])
    }

    /// Charges an IPv4 packet to its flow. `now` counts from any fixed instant.
    pub(super) fn classify(&mut self, now: Duration, packet: &[u8]) -> Class {
        let bucket = &mut self.0[crate::packet::flow_hash(packet) as usize % BUCKETS];
        let datagrams = u32::try_from(packet.len().div_ceil(DATAGRAM_BYTES)).unwrap_or(u32::MAX);
        bucket.empty_at = bucket.empty_at.max(now) + DATAGRAM_COST * datagrams;
        if bucket.empty_at > now + BURST {
            *bucket = Bucket { empty_at: now + BURST, busy_until: now + HOLD };
        }
        if now < bucket.busy_until { Class::Busy } else { Class::Sparse }
    }
}
