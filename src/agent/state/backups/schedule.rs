//! Decides when a repository needs a backup or upkeep. Pure.

use std::ops::RangeInclusive;
use std::time::Duration;

use flocker_base::WallTime;
use flocker_base::clock::millis;

use super::{Attempts, Record, Subject};

const HOUR: Duration = Duration::from_secs(3600);
const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
pub(crate) const PERIODS: RangeInclusive<Duration> =
    Duration::from_secs(10)..=Duration::from_secs(366 * 24 * 3600);
/// A new volume's service has this long to initialise it.
const FIRST_DELAY: Duration = Duration::from_secs(300);
/// The wait after one failure. It doubles, up to an hour or the period.
const FIRST_RETRY: Duration = Duration::from_secs(10);
/// Each backup of a volume up to this size reads every file.
const SMALL: u64 = 256 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Job {
    Backup,
    /// Retention, pruning and a check.
    Upkeep,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Schedule {
    every: Duration,
    /// Spreads the volumes over the period.
    offset: u64,
    /// When the first backup is due.
    start: WallTime,
}

impl Schedule {
    pub(crate) fn new(subject: Subject, every: Duration, enabled: WallTime) -> Self {
        // An id begins with its creation time, and ends with random bits.
        let id = subject.map_or(0, |volume| u128::from_be_bytes(*volume.as_bytes()));
        let [created, offset] =
            [id >> 80, id % (1 << 48)].map(|part| u64::try_from(part).unwrap_or(0));
        Self {
            every,
            offset,
            start: enabled.max(WallTime::from_millis(created) + FIRST_DELAY.min(every)),
        }
    }

    /// `has_changed` makes a backup due within its period.
    pub(crate) fn due(&self, record: &Record, has_changed: bool, now: WallTime) -> Option<Job> {
        let is_old = |last: WallTime, period: Duration| {
            let number =
                |at: WallTime| at.as_millis().saturating_add(self.offset) / millis(period).max(1);
            // A time from a clock that was far ahead must not stop the schedule.
            number(last) < number(now) || last > now + period
        };
        let is_first_due = now >= self.start || self.start > now + HOUR;
        let is_due =
            record.backup.last_success.map_or(is_first_due, |last| is_old(last, self.every));
        let last_upkeep = record.upkeep.last_success.unwrap_or(self.start);
        let needs_upkeep = record.backup.last_success.is_some()
            && (record.upkeep.failures > 0 || is_old(last_upkeep, (self.every * 7).min(WEEK)));
        // Upkeep goes first, or backups that take longer than their period would starve it.
        if needs_upkeep && may_retry(&record.upkeep, self.every, now) {
            return Some(Job::Upkeep);
        }
        let is_wanted = is_due || has_changed || record.backup.failures > 0;
        (is_wanted && may_retry(&record.backup, self.every.min(HOUR), now)).then_some(Job::Backup)
    }

    pub(crate) fn is_overdue(&self, record: &Record, now: WallTime) -> bool {
        now.saturating_since(record.backup.last_success.unwrap_or(self.start))
            > self.every * 2 + HOUR
    }
}

fn may_retry(attempts: &Attempts, longest: Duration, now: WallTime) -> bool {
    let wait = (FIRST_RETRY * (1 << attempts.failures.clamp(1, 20)) / 2).min(longest);
    attempts.last_failure.as_ref().is_none_or(|(at, _)| now >= *at + wait || *at > now + wait)
}

/// Whether the next backup reads every file, instead of those whose metadata has changed.
pub(crate) fn is_full(record: &Record, now: WallTime) -> bool {
    record.bytes <= SMALL
        || record.last_full.is_none_or(|last| now >= last + WEEK || last > now + HOUR)
}

#[cfg(test)]
mod tests {
    use flocker_base::VolumeId;

    use super::*;

    const START: WallTime = WallTime::from_millis(1_800_000_000_000);

    /// The minutes at which backups are attempted, and the number of upkeeps.
    fn simulate(
        record: &mut Record,
        minutes: std::ops::Range<u32>,
        works: bool,
    ) -> (Vec<u32>, u32) {
        let schedule = Schedule::new(Some(VolumeId::new(START, [9; 10])), 24 * HOUR, START);
        let mut attempts = Vec::new();
        for minute in minutes {
            let now = START + HOUR / 60 * minute;
            while let Some(job) = schedule.due(record, false, now) {
                attempts.extend((job == Job::Backup).then_some(minute));
                match job {
                    Job::Upkeep => record.upkeep.succeed(now),
                    Job::Backup if works => record.backup.succeed(now),
                    Job::Backup => record.backup.fail(now, String::new()),
                }
            }
        }
        (attempts, record.upkeep.successes)
    }

    #[test]
    fn each_period_has_one_backup_and_missed_ones_are_made_up_once() {
        let mut record = Record::default();
        let (attempts, upkeeps) = simulate(&mut record, 0..14 * 1440 + 5, true);
        assert_eq!((attempts[0], attempts.len(), upkeeps), (5, 15, 2));
        assert!(attempts[1..].windows(2).all(|pair| pair[1] - pair[0] == 1440));
        assert_eq!(simulate(&mut record, 90_000..90_005, true).0, [90_000]);
        assert_eq!(simulate(&mut record, 100..105, true).0, [100], "after the clock was corrected");
    }

    #[test]
    fn failures_are_retried_at_least_hourly_and_make_a_volume_overdue() {
        let mut record = Record::default();
        assert_eq!(
            simulate(&mut record, 0..220, false).0,
            [5, 6, 7, 8, 10, 13, 19, 30, 52, 95, 155, 215]
        );
        let schedule = Schedule::new(None, 24 * HOUR, START);
        assert_eq!(
            [49, 50].map(|hours| schedule.is_overdue(&record, START + hours * HOUR)),
            [false, true]
        );
    }
}
