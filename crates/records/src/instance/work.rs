//! Decides whether an unready instance is working. Pure.
//!
//! A probe makes a server compute, answer and log, and a health check runs among its processes. So signs of work count
//! only during an *observation*, in which nothing probes the instance. Only the probe that follows an observation
//! without a sign can end the instance.

use std::time::Duration;

use flocker_base::BootTime;
use flocker_engine::Activity;

use super::limits::{IDLE_PARTS, OBSERVATION, OBSERVATION_PAUSE, SHORT_OBSERVATION, UPDATE_READY};

// The least that counts in one observation. Idle runtimes read `/proc`, wake their threads through pipes, keep
// statistics in a mapped file, and send keepalives.
const MIN_READ_BYTES: u64 = 1 << 20;
const MIN_WRITTEN_BYTES: u64 = 256 << 10;
const MIN_STORED_BYTES: u64 = 64 << 10;
const MIN_NETWORK_BYTES: u64 = 8 << 10;

/// A time without probes and health checks. It ends at the first sign of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Observation {
    pub longest: Duration,
    /// Clients and their errors explain every other sign in a server that has been ready.
    only_writes: bool,
}

impl Observation {
    /// The names of the signs of work between two readings.
    pub fn signs(self, before: &Activity, after: &Activity) -> Vec<&'static str> {
        let change = |counter: fn(&Activity) -> u64| counter(after).abs_diff(counter(before));
        let stores = after.files != before.files || change(|it| it.stored) >= MIN_STORED_BYTES;
        if self.only_writes {
            return Vec::from_iter(stores.then_some("writes"));
        }
        let all = [
            ("CPU", after.cpu.abs_diff(before.cpu) >= OBSERVATION / IDLE_PARTS),
            ("reads", change(|it| it.read) >= MIN_READ_BYTES),
            ("writes", stores || change(|it| it.written) >= MIN_WRITTEN_BYTES),
            ("network traffic", change(|it| it.network) >= MIN_NETWORK_BYTES),
            ("log lines", after.log != before.log),
        ];
        all.into_iter().filter_map(|(name, is_shown)| is_shown.then_some(name)).collect()
    }
}

/// What the observations of one instance have shown since it was last ready.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Progress {
    pub(super) due: Option<Observation>,
    /// The outcome of the latest observation.
    pub(super) is_working: Option<bool>,
    last_sign: Option<BootTime>,
    /// The probes since the latest observation.
    probes: u8,
    listened: bool,
}

impl Progress {
    pub(super) const fn observed(&mut self, now: BootTime, is_working: bool) {
        self.is_working = Some(is_working);
        self.probes = 0;
        if is_working {
            self.last_sign = Some(now);
        }
    }

    /// Precedes the judgement of each probe.
    pub(super) const fn probed(&mut self, listens: bool) {
        self.due = None;
        self.probes = self.probes.saturating_add(1);
        // One that has only just opened its port may be about to become ready.
        if std::mem::replace(&mut self.listened, listens) != listens {
            self.interrupt();
        }
    }

    /// Nothing follows from the latest observation any more.
    pub(super) const fn interrupt(&mut self) {
        self.probes = u8::MAX;
    }

    /// Whether a starting instance has shown no sign for `patience`. It asks for the next observation.
    pub(super) fn has_stalled(&mut self, now: BootTime, patience: Duration) -> bool {
        self.judge(now, patience, Observation { longest: OBSERVATION, only_writes: false })
    }

    /// The same for the writes of an instance that has been healthy.
    pub(super) fn has_stopped_writing(&mut self, now: BootTime) -> bool {
        let longest = if self.last_sign.is_some() { OBSERVATION } else { SHORT_OBSERVATION };
        self.judge(now, UPDATE_READY, Observation { longest, only_writes: true })
    }

    /// The time since the last sign.
    pub(super) fn silence(&self, now: BootTime) -> Duration {
        self.last_sign.map_or(Duration::MAX, |at| now.saturating_since(at))
    }

    fn judge(&mut self, now: BootTime, patience: Duration, next: Observation) -> bool {
        let silence = self.silence(now);
        self.due = (silence >= OBSERVATION_PAUSE).then_some(next);
        self.is_working == Some(false) && self.probes == 1 && silence >= patience
    }
}
