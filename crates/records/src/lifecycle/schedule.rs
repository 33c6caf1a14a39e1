//! The history of a scheduled job, and what is due next. Pure.
//!
//! Each master writes an annotation of its own, so that a former one cannot overwrite its successor's.

use std::time::Duration;

use flocker_base::{Epoch, Name, ServiceId, WallTime};
use flocker_gossip::map::MapView;
use flocker_manifest::schedule::ZonedSchedule;
use flocker_model::{ContainerOptions, ServiceSpec};
use flocker_plan::model::Decode as _;
use flocker_protocol::session::{Job, JobRun};
use serde::{Deserialize, Serialize};

use crate::annotations::SCHEDULE;
use crate::isolation;

const KEPT_RUNS: usize = 10;
/// A job that is further behind runs once for all the times that it has missed.
pub const CATCH_UP: Duration = Duration::from_secs(300);
/// A history that is further ahead was written by a wrong clock.
const MAX_AHEAD: Duration = Duration::from_secs(3 * 3600);
/// How long a job leaves its volume idle for a move. A drain tries several times in it.
const YIELD: Duration = Duration::from_secs(20);

/// The writer's epoch, and a count of changes.
pub type Version = Option<(Epoch, u64)>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    pub version: Version,
    /// `None` while the job is stopped, or its schedule is off.
    pub schedule: Option<String>,
    /// No time up to this one is run any more.
    pub through: WallTime,
    /// No time between these two was run: the last merged run stood for them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub skipped: Option<(WallTime, WallTime)>,
    /// The newest first.
    pub runs: Vec<JobRun>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Record the end of a run that another agent has begun.
    Finish,
    /// Count from now on, by the present schedule.
    Reset,
    Run(WallTime),
}

/// The schedule that is in force.
pub fn of(view: &MapView, service: &ServiceSpec) -> Option<String> {
    service
        .options()
        .policy()
        .schedule
        .filter(|_| !service.stopped && !isolation::of(view, service).schedules)
}

/// Whether a job with these options names a time zone.
pub fn has_zone(options: &ContainerOptions) -> bool {
    options.policy().schedule.is_some_and(|schedule| ZonedSchedule::has_zone(&schedule))
}

impl History {
    pub fn of(view: &MapView, service: ServiceId) -> Self {
        let all = SCHEDULE.under(view, &service).filter_map(|(_, history)| history);
        all.max_by_key(|history| history.version).unwrap_or_default()
    }

    /// An unreadable history may have runs that the others lack, and those must not be repeated.
    pub fn is_readable(view: &MapView, service: ServiceId) -> bool {
        SCHEDULE.under(view, &service).all(|(_, history)| history.is_some())
    }

    fn next_after(&self, time: WallTime) -> Option<WallTime> {
        self.schedule.as_ref()?.parse::<ZonedSchedule>().ok()?.next_after(time)
    }

    /// Whether a clock that was ahead has passed over the coming times without running them. If they
    /// were run, the clock is behind now, and the job waits for it.
    fn was_ahead(&self, now: WallTime) -> bool {
        let were_skipped = self.skipped.is_some_and(|(from, to)| (from..to).contains(&now))
            || self.runs.iter().all(|run| run.scheduled <= now);
        self.through > now + if were_skipped { CATCH_UP } else { MAX_AHEAD }
    }

    pub fn step(&self, schedule: Option<&str>, now: WallTime, is_moving: bool) -> Option<Step> {
        let last = self.runs.first();
        if last.is_some_and(|run| !run.has_ended()) {
            return Some(Step::Finish);
        }
        if self.schedule.as_deref() != schedule || self.was_ahead(now) {
            return Some(Step::Reset);
        }
        let due = self.next_after(self.through)?;
        let ended =
            last.and_then(|run| Some(run.started + Duration::from_millis(run.duration_ms?)));
        let start = if is_moving { due.max(ended.unwrap_or(due)) + YIELD } else { due };
        (start <= now).then_some(Step::Run(due))
    }

    /// Counts from now on, by this schedule. A time that a wrong clock has run early stays done, unless
    /// the job gives up waiting for it.
    pub fn reset(&mut self, schedule: Option<String>, now: WallTime) {
        let last = self.runs.first().filter(|_| !self.was_ahead(now));
        self.through = last.map_or(now, |run| run.scheduled.min(self.through).max(now));
        self.schedule = schedule;
    }

    pub fn begin(&mut self, scheduled: WallTime, now: WallTime, node: Name) {
        let merged = now > scheduled + CATCH_UP
            && self.next_after(scheduled).is_some_and(|next| next <= now);
        self.skipped =
            if merged { Some((scheduled, now)) } else { self.skipped.filter(|(_, to)| *to <= now) };
        self.through = if merged { now } else { scheduled };
        let (duration_ms, exit_code, error) = (None, None, None);
        self.runs.insert(
            0,
            JobRun { scheduled, started: now, node, merged, duration_ms, exit_code, error },
        );
        self.runs.truncate(KEPT_RUNS);
    }
}

/// What is shown of a service that has a schedule.
pub fn job(view: &MapView, service: &ServiceSpec, now: WallTime) -> Option<Job> {
    let service = &super::effective(view, service);
    let schedule = service.options().policy().schedule?;
    let mut history = History::of(view, service.id);
    if history.schedule != of(view, service) {
        history.reset(of(view, service), now);
    }
    let next =
        history.next_after(history.through).filter(|_| History::is_readable(view, service.id));
    Some(Job { schedule, off: isolation::of(view, service).schedules, next, runs: history.runs })
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTELY: Option<&str> = Some("* * * * *");

    /// The times that are run at this second.
    fn run_due(history: &mut History, second: u64, is_moving: bool) -> Vec<u64> {
        let (now, mut times) = (WallTime::from_millis(second * 1000), Vec::new());
        while let Some(Step::Run(time)) = history.step(MINUTELY, now, is_moving) {
            history.begin(time, now, Name::new("a").unwrap());
            assert_eq!(history.step(MINUTELY, now, false), Some(Step::Finish), "runs overlap");
            (history.runs[0].exit_code, history.runs[0].duration_ms) = (Some(1), Some(0));
            times.push(time.as_millis() / 1000);
        }
        times
    }

    #[test]
    fn each_time_runs_once_unless_the_job_is_far_behind() {
        let mut history = History { schedule: MINUTELY.map(str::to_owned), ..History::default() };
        for (second, is_moving, expected) in [
            (59, false, &[][..]),
            (60, false, &[60]),
            (50, false, &[]),
            (61, false, &[]),
            (139, true, &[]),
            (190, true, &[120]),
            (480, false, &[180, 240, 300, 360, 420, 480]),
            (90_000, false, &[540]),
            (90_120, false, &[90_060, 90_120]),
        ] {
            assert_eq!(run_due(&mut history, second, is_moving), expected, "at {second}");
        }
        assert_eq!(history.runs.iter().position(|run| run.merged), Some(2));
        assert_eq!(history.runs.len(), KEPT_RUNS);
        assert_eq!(history.step(None, history.through, false), Some(Step::Reset));
        assert_eq!(history.step(MINUTELY, WallTime::default(), false), Some(Step::Reset));
    }

    #[test]
    fn a_stop_and_a_start_do_not_repeat_a_time_that_a_wrong_clock_has_run_early() {
        let mut history = History { schedule: MINUTELY.map(str::to_owned), ..History::default() };
        assert_eq!(run_due(&mut history, 150, false), [60, 120]);
        history.reset(None, WallTime::from_millis(70_000));
        history.reset(MINUTELY.map(str::to_owned), WallTime::from_millis(80_000));
        assert_eq!(run_due(&mut history, 180, false), [180]);
    }

    #[test]
    fn a_job_resumes_after_its_clock_was_ahead_and_repeats_nothing_while_it_is_behind() {
        let mut history = History { schedule: MINUTELY.map(str::to_owned), ..History::default() };
        assert_eq!(run_due(&mut history, 7_210, false), [60]);
        for minute in 121..140 {
            assert_eq!(run_due(&mut history, minute * 60, false), [minute * 60]);
        }
        let step =
            |second: u64| history.step(MINUTELY, WallTime::from_millis(second * 1000), false);
        assert_eq!(step(1_200), Some(Step::Reset));
        assert_eq!(step(7_300), None);
        for _ in 0..2 {
            history.reset(MINUTELY.map(str::to_owned), WallTime::from_millis(1_200_000));
        }
        assert_eq!(run_due(&mut history, 1_260, false), [1_260]);
    }
}
