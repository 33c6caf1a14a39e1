//! Request counts and latency histograms for each route, recorded on the node that the client
//! connected to.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// The upper ends of the spans by which answers are sorted, in milliseconds.
const ENDS_MS: [u64; 11] = [5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000];

/// What came by one route since this proxy began.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RouteStats {
    /// Requests, or connections where it is no HTTP.
    pub requests: u64,
    /// Requests that were answered with a status of 500 or more.
    pub failed: u64,
    /// How long all requests together waited for the beginning of their answer.
    pub waited: Duration,
    /// How many requests waited for no longer than this; the last is for those that waited longer than any other.
    pub spans: Vec<(Option<Duration>, u64)>,
}

/// The same as it is counted.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    requests: AtomicU64,
    failed: AtomicU64,
    waited_us: AtomicU64,
    spans: [AtomicU64; ENDS_MS.len() + 1],
}

impl Counts {
    /// A connection of another protocol.
    pub(crate) fn note_connection(&self) {
        self.requests.fetch_add(1, Relaxed);
    }

    /// A request that has its answer.
    pub(crate) fn note(&self, waited: Duration, failed: bool) {
        let ends = ENDS_MS.iter().position(|end| waited <= Duration::from_millis(*end));
        self.spans[ends.unwrap_or(ENDS_MS.len())].fetch_add(1, Relaxed);
        let micros = u64::try_from(waited.as_micros()).unwrap_or(u64::MAX);
        self.waited_us.fetch_add(micros, Relaxed);
        self.requests.fetch_add(1, Relaxed);
        self.failed.fetch_add(u64::from(failed), Relaxed);
    }

    pub(crate) fn stats(&self) -> RouteStats {
        let ends = ENDS_MS.iter().map(|end| Some(Duration::from_millis(*end))).chain([None]);
        RouteStats {
            requests: self.requests.load(Relaxed),
            failed: self.failed.load(Relaxed),
            waited: Duration::from_micros(self.waited_us.load(Relaxed)),
            spans: ends.zip(self.spans.iter().map(|count| count.load(Relaxed))).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_are_sorted_by_how_long_they_were_waited_for() {
        let counts = Counts::default();
        for (ms, failed) in [(0, false), (5, false), (6, true), (60_000, true)] {
            counts.note(Duration::from_millis(ms), failed);
        }
        let stats = counts.stats();
        assert_eq!((stats.requests, stats.failed), (4, 2));
        assert_eq!(stats.waited, Duration::from_millis(60_011));
        let counted: Vec<u64> = stats.spans.iter().map(|(_, count)| *count).collect();
        assert_eq!(counted, [2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
        assert_eq!(stats.spans.last().map(|(end, _)| *end), Some(None));
    }
}
