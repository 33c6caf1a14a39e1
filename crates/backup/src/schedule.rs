//! Decides when a repository needs a backup or upkeep. Pure.

use std::ops::RangeInclusive;
use std::time::Duration;

use flocker_base::clock::millis;
use flocker_base::{Name, WallTime};

use crate::records::{Attempts, Record, Subject};

const HOUR: Duration = Duration::from_secs(3600);
const WEEK: Duration = Duration::from_secs(7 * 24 * 3600);
pub(crate) const PERIODS: RangeInclusive<Duration> =
    Duration::from_secs(10)..=Duration::from_secs(366 * 24 * 3600);
/// A new volume's service has this long to initialise it.
const FIRST_DELAY: Duration = Duration::from_secs(300);
/// The wait after one failure. It doubles, up to an hour or the period.
const FIRST_RETRY: Duration = Duration::from_secs(10);
/// How long a due backup waits for a restore point, and a due point for the upload of the last.
const PATIENCE: Duration = Duration::from_secs(1800);
/// Each backup of a volume up to this size reads every file.
const SMALL: u64 = 256 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Job {
    Backup,
    /// Retention, pruning and a check.
    Upkeep,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Schedule {
    every: Duration,
    /// Spreads the projects, and the volumes without one, over the period.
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

    /// The volumes of a project share the beginnings of their periods.
    pub(crate) fn in_project(self, project: Option<&Name>) -> Self {
        let offset = project.map_or(self.offset, |project| {
            let hash = blake3::hash(project.as_str().as_bytes());
            hash.as_bytes()[..6].iter().fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
        });
        Self { offset, ..self }
    }

    fn has_period_ended(&self, last: WallTime, period: Duration, now: WallTime) -> bool {
        let number =
            |at: WallTime| at.as_millis().saturating_add(self.offset) / millis(period).max(1);
        // A time from a clock that was far ahead must not stop the schedule.
        number(last) < number(now) || last > now + period
    }

    fn is_due(&self, last: Option<WallTime>, now: WallTime) -> bool {
        let is_first_due = now >= self.start || self.start > now + HOUR;
        last.map_or(is_first_due, |last| self.has_period_ended(last, self.every, now))
    }

    /// Whether a backup has been due for so long that it must wait for no other node.
    fn is_late(&self, last: Option<WallTime>, now: WallTime) -> bool {
        let due = last.map_or(self.start, |last| last + self.every);
        now > due + PATIENCE || due > now + self.every * 2 + PATIENCE
    }

    /// The job of a repository that is backed up by itself. `has_changed` makes a backup due within its period.
    pub(crate) fn due(&self, record: &Record, has_changed: bool, now: WallTime) -> Option<Job> {
        self.job(record, has_changed || self.is_due(record.backup.last_success, now), now)
    }

    /// The job of a volume that is backed up from restore points. If none arrives, it goes ahead alone.
    pub(crate) fn due_from_points(
        &self,
        record: &Record,
        is_pending: bool,
        now: WallTime,
    ) -> Option<Job> {
        self.job(record, is_pending || self.is_late(record.backup.last_success, now), now)
    }

    fn job(&self, record: &Record, is_due: bool, now: WallTime) -> Option<Job> {
        let last_upkeep = record.upkeep.last_success.unwrap_or(self.start);
        // Half a period after a backup, so that it does not delay one.
        let upkeep = Self { offset: self.offset + millis(self.every / 2), ..*self };
        let needs_upkeep = record.backup.last_success.is_some()
            && (record.upkeep.failures > 0
                || upkeep.has_period_ended(last_upkeep, (self.every * 7).min(WEEK), now));
        // Upkeep goes first, or backups that take longer than their period would starve it.
        if needs_upkeep && may_retry(&record.upkeep, self.every, now) {
            return Some(Job::Upkeep);
        }
        let is_wanted = is_due || record.backup.failures > 0;
        (is_wanted && may_retry(&record.backup, self.every.min(HOUR), now)).then_some(Job::Backup)
    }

    pub(crate) fn is_overdue(&self, record: &Record, now: WallTime) -> bool {
        now.saturating_since(record.backup.last_success.unwrap_or(self.start))
            > self.every * 2 + HOUR
    }
}

/// What decides whether a volume is in its project's next restore point.
pub(crate) struct Candidate {
    pub(crate) schedule: Schedule,
    pub(crate) last_point: Option<WallTime>,
    /// Whether a master is working on that point, and has not failed.
    pub(crate) is_uploading: bool,
}

/// The volumes of a project that need a restore point now. One that is due takes those with the same or a
/// shorter period along, so the points of the longest period have every volume.
pub(crate) fn next_point<K: Copy>(volumes: &[(K, Candidate)], now: WallTime) -> Vec<K> {
    let due = volumes.iter().filter(|(_, volume)| volume.schedule.is_due(volume.last_point, now));
    let longest = due.map(|(_, volume)| volume.schedule.every).max();
    let included = || volumes.iter().filter(|(_, volume)| Some(volume.schedule.every) <= longest);
    // Otherwise slow uploads would each skip to another point, and none would become whole.
    if included()
        .any(|(_, volume)| volume.is_uploading && !volume.schedule.is_late(volume.last_point, now))
    {
        return Vec::new();
    }
    included().map(|(key, _)| *key).collect()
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

    fn candidate(id: u8, hours: u32) -> (usize, Candidate) {
        let schedule = Schedule::new(Some(VolumeId::new(START, [id; 10])), hours * HOUR, START)
            .in_project(Some(&"shop".parse().unwrap()));
        (id.into(), Candidate { schedule, last_point: Some(START), is_uploading: false })
    }

    #[test]
    fn the_volumes_of_a_project_are_due_together_and_one_with_its_own_period_more_often() {
        let mut volumes = [candidate(0, 24), candidate(1, 24), candidate(2, 7)];
        let mut points = Vec::new();
        for minute in 1..=7 * 1440 {
            let now = START + HOUR / 60 * minute;
            let point = next_point(&volumes, now);
            for index in &point {
                volumes[*index].1.last_point = Some(now);
            }
            points.extend((!point.is_empty()).then_some(point));
        }
        let count = |wanted: &[usize]| points.iter().filter(|point| *point == wanted).count();
        assert_eq!((count(&[0, 1, 2]), count(&[2]), points.len()), (7, 23, 30));
    }

    #[test]
    fn points_and_uploads_wait_for_each_other_for_a_limited_time() {
        let mut volumes = [candidate(0, 24)];
        volumes[0].1.is_uploading = true;
        let mut record = Record::default();
        record.backup.succeed(START);
        for (hours, goes_ahead) in [(24, false), (25, true)] {
            let now = START + hours * HOUR;
            record.upkeep.succeed(now);
            assert_eq!(next_point(&volumes, now).len(), usize::from(goes_ahead));
            assert_eq!(
                volumes[0].1.schedule.due_from_points(&record, false, now).is_some(),
                goes_ahead
            );
        }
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
