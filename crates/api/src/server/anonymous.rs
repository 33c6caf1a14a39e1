//! Limits the connections that have not shown a valid token, so that they cannot occupy the listener. Pure.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::Instant;

/// The time for the TLS handshake and the first request's head.
pub(super) const DEADLINE: Duration = Duration::from_secs(5);
const MAX_OPEN: usize = 256;
const MAX_OPEN_PER_SOURCE: usize = 64;
/// A source may fail so often at once, and then once in each interval.
const FAILURE_BURST: u32 = 30;
const FAILURE_INTERVAL: Duration = Duration::from_secs(1);
const MAX_SOURCES: usize = 4096;

/// Each open connection has a handle of type `T`. Dropping it closes the connection, unless that has authenticated.
pub(super) struct Anonymous<T> {
    open: BTreeMap<u64, (IpAddr, T)>,
    next: u64,
    /// When each source's failures will have been forgotten.
    failures: HashMap<IpAddr, Instant>,
}

impl<T> Default for Anonymous<T> {
    fn default() -> Self {
        Self { open: BTreeMap::new(), next: 0, failures: HashMap::new() }
    }
}

impl<T> Anonymous<T> {
    /// Returns the new connection's number, or `None` if it is to be closed. If too many are open, the oldest one of
    /// the source with the most gives way.
    pub(super) fn open(&mut self, from: IpAddr, handle: T, now: Instant) -> Option<u64> {
        let source = flocker_quic::network_of(from);
        let limit = now + FAILURE_INTERVAL * (FAILURE_BURST - 1);
        if self.failures.get(&source).is_some_and(|until| *until > limit) {
            return None;
        }
        let mut counts: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for (source, _) in self.open.values() {
            *counts.entry(*source).or_default() += 1;
        }
        if counts.get(&source).is_some_and(|count| *count >= MAX_OPEN_PER_SOURCE) {
            return None;
        }
        if self.open.len() >= MAX_OPEN {
            let oldest = self.open.iter().rev().max_by_key(|(_, (source, _))| counts[source]);
            let oldest = *oldest?.0;
            self.open.remove(&oldest);
        }
        self.next += 1;
        self.open.insert(self.next, (source, handle));
        Some(self.next)
    }

    /// The connection has shown a valid token, or has ended.
    pub(super) fn forget(&mut self, number: u64) {
        self.open.remove(&number);
    }

    /// A connection of this source has ended without a valid token.
    pub(super) fn count_failure(&mut self, from: IpAddr, now: Instant) {
        let source = flocker_quic::network_of(from);
        if self.failures.len() >= MAX_SOURCES {
            self.failures.retain(|_, until| *until > now);
        }
        if self.failures.len() < MAX_SOURCES || self.failures.contains_key(&source) {
            let until = self.failures.entry(source).or_insert(now);
            *until = now.max(*until) + FAILURE_INTERVAL;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: usize) -> IpAddr {
        IpAddr::from([192, 0, 2, u8::try_from(last).expect("small")])
    }

    #[test]
    fn a_crowd_makes_room_for_a_new_source() {
        let (mut all, now) = (Anonymous::default(), Instant::now());
        let first = all.open(address(100), (), now).expect("admitted");
        for source in 0..8 {
            let admitted = (0..100).filter_map(|_| all.open(address(source), (), now)).count();
            assert!(source > 2 || admitted == MAX_OPEN_PER_SOURCE, "{admitted}");
        }
        assert!(all.open(address(101), (), now).is_some());
        assert_eq!(all.open.len(), MAX_OPEN);
        assert!(all.open.contains_key(&first), "the oldest is not of a busy source");
    }

    #[test]
    fn a_source_that_keeps_failing_is_slowed_down() {
        let (mut all, now) = (Anonymous::default(), Instant::now());
        let mut fail = |source, at| {
            let number = all.open(address(source), (), at)?;
            all.forget(number);
            all.count_failure(address(source), at);
            Some(())
        };
        assert_eq!((0..100).filter_map(|_| fail(1, now)).count(), FAILURE_BURST as usize);
        assert!(fail(2, now).is_some());
        assert_eq!((0..100).filter_map(|_| fail(1, now + FAILURE_INTERVAL * 2)).count(), 2);
    }
}
