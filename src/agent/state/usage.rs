//! A day of samples for this machine and for each service that it runs or serves. It is pure, and only in memory.

use std::collections::{BTreeMap, VecDeque};

use flocker_api::usage::UsagePoint;
use flocker_base::{ServiceId, WallTime};
use serde::{Deserialize, Serialize};

pub(crate) const MINUTE_MS: u64 = 60_000;
const MINUTES: u16 = 24 * 60;
/// With 48 bytes in a sample, the history takes at most 14 MB.
const MAX_SUBJECTS: usize = 200;
/// It takes half the space of an `Option`.
const UNKNOWN: u64 = u64::MAX;

/// A service, or `None` for the machine.
pub(crate) type Subject = Option<ServiceId>;

#[derive(Clone, Copy)]
pub(crate) enum Metric {
    CpuMilli,
    MemoryBytes,
    DiskBytes,
    Requests,
    LagMs,
}

const METRICS: [Metric; 5] =
    [Metric::CpuMilli, Metric::MemoryBytes, Metric::DiskBytes, Metric::Requests, Metric::LagMs];

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Sample {
    minute: u64,
    values: [u64; METRICS.len()],
}

impl Sample {
    const fn new(minute: u64) -> Self {
        Self { minute, values: [UNKNOWN; METRICS.len()] }
    }

    fn get(&self, metric: Metric) -> Option<u64> {
        Some(self.values[metric as usize]).filter(|value| *value != UNKNOWN)
    }

    /// Lags combine to their maximum, and the others to their sum.
    fn add(&mut self, metric: Metric, value: u64) {
        let before = self.get(metric).unwrap_or(0);
        self.values[metric as usize] = match metric {
            Metric::LagMs => before.max(value),
            _ => before.saturating_add(value),
        };
    }
}

#[derive(Default)]
pub(crate) struct History(BTreeMap<Subject, VecDeque<Sample>>);

impl History {
    /// Records the measurements of one minute. If the clock was set back, they replace the later ones.
    pub(crate) fn record(&mut self, at: WallTime, measurements: Vec<(Subject, Metric, u64)>) {
        let minute = at.as_millis() / MINUTE_MS;
        let kept = minute.saturating_sub(u64::from(MINUTES) - 1)..minute;
        self.0.retain(|_, samples| {
            samples.retain(|sample| kept.contains(&sample.minute));
            !samples.is_empty()
        });
        for (subject, metric, value) in measurements {
            if !self.0.contains_key(&subject) && !self.make_room(minute) {
                continue;
            }
            let samples =
                self.0.entry(subject).or_insert_with(|| VecDeque::with_capacity(MINUTES.into()));
            if samples.back().is_none_or(|last| last.minute != minute) {
                samples.push_back(Sample::new(minute));
            }
            if let Some(last) = samples.back_mut() {
                last.add(metric, value);
            }
        }
    }

    /// Forgets the service that has been gone for longest, if that is needed. False if all are still in use.
    fn make_room(&mut self, minute: u64) -> bool {
        if self.0.len() >= MAX_SUBJECTS {
            let last = self
                .0
                .iter()
                .filter_map(|(subject, samples)| Some((samples.back()?.minute, *subject)));
            if let Some((_, subject)) = last.min().filter(|(last, _)| last + 1 < minute) {
                self.0.remove(&subject);
            }
        }
        self.0.len() < MAX_SUBJECTS
    }

    pub(crate) fn of(&self, subject: Subject) -> Vec<Sample> {
        self.0.get(&subject).into_iter().flatten().copied().collect()
    }
}

/// Combines the samples of several nodes.
pub(crate) fn points(samples: impl IntoIterator<Item = Sample>) -> Vec<UsagePoint> {
    let mut minutes = BTreeMap::new();
    for sample in samples {
        let sum = minutes.entry(sample.minute).or_insert(Sample::new(sample.minute));
        for metric in METRICS {
            if let Some(value) = sample.get(metric) {
                sum.add(metric, value);
            }
        }
    }
    let point = |sample: Sample| {
        let mut point = UsagePoint::default();
        point.at = WallTime::from_millis(sample.minute.saturating_mul(MINUTE_MS));
        [point.cpu_milli, point.memory_bytes, point.disk_bytes, point.requests, point.lag_ms] =
            METRICS.map(|metric| sample.get(metric));
        point
    };
    minutes.into_values().map(point).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(minute: u64) -> WallTime {
        WallTime::from_millis((10_000 + minute) * MINUTE_MS)
    }

    fn service(number: u8) -> Subject {
        Some(ServiceId::from_bytes([number; 16]))
    }

    #[test]
    fn it_keeps_one_day_and_follows_a_clock_that_is_set_back() {
        let mut history = History::default();
        for minute in 0..1500 {
            history.record(at(minute), vec![(None, Metric::MemoryBytes, minute)]);
        }
        let day = points(history.of(None));
        assert_eq!((day.len(), day[0].memory_bytes, day[0].cpu_milli), (1440, Some(60), None));
        assert_eq!(history.0[&None].capacity() * size_of::<Sample>(), 69_120);
        history.record(at(61), vec![(None, Metric::MemoryBytes, 7)]);
        let values = Vec::from_iter(points(history.of(None)).iter().map(|it| it.memory_bytes));
        assert_eq!(values, [Some(60), Some(7)]);
    }

    #[test]
    fn a_new_service_displaces_only_one_that_is_gone() {
        let mut history = History::default();
        let of = |numbers: std::ops::Range<u8>| {
            numbers.map(|it| (service(it), Metric::Requests, 1)).collect()
        };
        history.record(at(0), of(0..201));
        history.record(at(1), of(1..201));
        assert!(history.of(service(200)).is_empty());
        history.record(at(2), of(1..201));
        assert_eq!([0, 1, 200].map(|it| history.of(service(it)).len()), [0, 3, 1]);
    }

    #[test]
    fn nodes_add_up_except_for_the_lag() {
        let sample =
            |value| Sample { minute: 1, values: [value, UNKNOWN, UNKNOWN, UNKNOWN, value] };
        let all = points([sample(2), sample(3)]);
        assert_eq!(
            (all.len(), all[0].cpu_milli, all[0].lag_ms, all[0].requests),
            (1, Some(5), Some(3), None)
        );
    }
}
