//! A container's health according to its health check: a pure core that takes the outcome of each test, and returns
//! the health and the time until the next test.
//!
//! Until a test first passes, tests are repeated quickly so that a start is noticed early, and failures count only
//! after [`start_limit`].

use std::time::Duration;

use flocker_base::BootTime;
use flocker_model::{CheckField, ContainerSpec, HealthCheck};

/// The first pause between two tests of a container that starts, and the longest.
const WHILE_STARTING: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(5)];
/// The longest pause after a test that could not be run.
const MADE_UP_FOR: Duration = Duration::from_secs(1);
/// The `retries` of a check that sets none, as in Docker.
const DEFAULT_RETRIES: u32 = 3;

/// How a container fares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Health {
    /// No test has passed yet; with what the newest said.
    Starting(String),
    /// It is well, or nobody tests it.
    Good,
    /// So many tests in a row have failed as make it unhealthy; with what the newest said.
    Bad(String),
}

impl Health {
    /// Of a container that has just been started or found.
    pub(super) fn at_first(check: Option<&HealthCheck>) -> Self {
        check.map_or(Self::Good, |_| Self::Starting("its health check has not run yet".to_owned()))
    }
}

/// The command of a test; `None` if the check is disabled.
pub(super) fn command(check: &HealthCheck) -> Option<Vec<String>> {
    let (kind, words) = check.test.split_first().filter(|(_, words)| !words.is_empty())?;
    let shell: &[&str] = match kind.as_str() {
        "CMD" => &[],
        // As in Docker, the first word is the script, and the others are `$0`, `$1` and so on.
        // Docker does not give a container its image's `SHELL`.
        "CMD-SHELL" => &["/bin/sh", "-c"],
        _ => return None,
    };
    Some(shell.iter().map(|word| (*word).to_owned()).chain(words.iter().cloned()).collect())
}

/// A container's check, completed field by field from its image's check, as Docker does.
pub(super) fn merged(spec: &ContainerSpec, of_image: Option<HealthCheck>) -> Option<HealthCheck> {
    let mut check = spec.check.clone().or_else(|| of_image.clone())?;
    if let Some(image) = of_image {
        for field in spec.options.behaviour().inherited {
            match field {
                CheckField::Interval => check.interval = image.interval,
                CheckField::Timeout => check.timeout = image.timeout,
                CheckField::Retries => check.retries = image.retries,
                CheckField::StartPeriod => check.start_period = image.start_period,
                _ => {}
            }
        }
        if check.test.is_empty() {
            check.test = image.test;
        }
    }
    Some(check)
}

const fn retries(check: &HealthCheck) -> u32 {
    if check.retries == 0 { DEFAULT_RETRIES } else { check.retries }
}

/// The longest that a container may take until its test passes.
pub(super) fn start_limit(check: &HealthCheck) -> Duration {
    check.interval.saturating_mul(retries(check)).saturating_add(check.start_period)
}

/// One container's tests.
#[derive(Clone, Debug)]
pub(super) struct Course {
    check: HealthCheck,
    started: BootTime,
    /// Whether a test has passed since.
    has_passed: bool,
    /// Failures in a row.
    failures: u32,
}

impl Course {
    /// `has_passed` is true for a container that was healthy under an earlier agent.
    pub(super) const fn new(check: HealthCheck, started: BootTime, has_passed: bool) -> Self {
        Self { check, started, has_passed, failures: 0 }
    }

    /// How it fares before the first test.
    pub(super) fn at_first(&self) -> Health {
        if self.has_passed { Health::Good } else { Health::at_first(Some(&self.check)) }
    }

    /// Takes in how a test went.
    pub(super) fn note(&mut self, now: BootTime, outcome: Result<(), String>) -> Health {
        let Err(why) = outcome else {
            (self.has_passed, self.failures) = (true, 0);
            return Health::Good;
        };
        if !self.has_passed {
            let is_late = now.saturating_since(self.started) >= start_limit(&self.check);
            return if is_late { Health::Bad(why) } else { Health::Starting(why) };
        }
        self.failures = self.failures.saturating_add(1);
        if self.failures < retries(&self.check) { Health::Good } else { Health::Bad(why) }
    }

    /// Time until the next test, after one that was run or could not be.
    pub(super) fn pause(&self, now: BootTime, was_run: bool) -> Duration {
        let pause = self.regular_pause(now);
        if was_run { pause } else { pause.min(MADE_UP_FOR) }
    }

    fn regular_pause(&self, now: BootTime) -> Duration {
        let [first, longest] = WHILE_STARTING;
        let regular = self.check.interval.max(first);
        if self.has_passed {
            return regular;
        }
        (now.saturating_since(self.started) / 4).clamp(first, longest).min(regular)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn check(test: &[&str]) -> HealthCheck {
        HealthCheck {
            test: test.iter().map(|word| (*word).to_owned()).collect(),
            interval: 10 * SECOND,
            timeout: SECOND,
            retries: 2,
            start_period: 20 * SECOND,
        }
    }

    fn at(seconds: u64) -> BootTime {
        BootTime::from_millis((100 + seconds) * 1000)
    }

    fn failed() -> Result<(), String> {
        Err("no".to_owned())
    }

    #[test]
    fn it_is_healthy_once_a_test_passes_and_unhealthy_after_so_many_failures() {
        let mut course = Course::new(check(&["CMD", "x"]), at(0), false);
        assert!(matches!(course.at_first(), Health::Starting(_)));
        assert_eq!(course.pause(at(0), true), Duration::from_millis(100));
        for seconds in [1, 19, 39] {
            assert_eq!(course.note(at(seconds), failed()), Health::Starting("no".to_owned()));
        }
        assert_eq!(course.pause(at(12), true), 3 * SECOND);
        assert_eq!(course.pause(at(39), true), 5 * SECOND);
        assert_eq!(course.note(at(40), failed()), Health::Bad("no".to_owned()));
        assert_eq!(course.note(at(41), Ok(())), Health::Good);
        assert_eq!(course.pause(at(41), true), 10 * SECOND);
        assert_eq!(course.note(at(51), failed()), Health::Good);
        assert_eq!(course.note(at(61), Ok(())), Health::Good);
        assert_eq!(course.note(at(71), failed()), Health::Good);
        assert_eq!(course.note(at(81), failed()), Health::Bad("no".to_owned()));
        assert_eq!(course.note(at(91), Ok(())), Health::Good);
    }

    #[test]
    fn once_it_was_healthy_failures_count_though_it_might_still_start() {
        let mut course = Course::new(check(&["CMD", "x"]), at(0), false);
        course.note(at(1), Ok(()));
        course.note(at(2), failed());
        assert_eq!(course.note(at(3), failed()), Health::Bad("no".to_owned()));
    }

    #[test]
    fn an_adopted_container_stays_healthy_and_a_check_that_could_not_run_is_retried_soon() {
        let mut course = Course::new(check(&["CMD", "x"]), at(0), true);
        assert_eq!(course.at_first(), Health::Good);
        assert_eq!(course.pause(at(1), false), SECOND);
        assert_eq!(course.pause(at(1), true), 10 * SECOND);
        assert_eq!(course.note(at(2), failed()), Health::Good);
        assert_eq!(course.note(at(12), failed()), Health::Bad("no".to_owned()));
    }

    #[test]
    fn a_check_inherits_absent_fields_from_its_image() {
        let image = HealthCheck { retries: 9, timeout: 9 * SECOND, ..check(&["CMD-SHELL", "x"]) };
        let mut spec = ContainerSpec::default();
        assert_eq!(merged(&spec, Some(image.clone())), Some(image.clone()));
        spec.check = Some(check(&[]));
        spec.options
            .change_behaviour(|behaviour| behaviour.inherited = [CheckField::Retries].into());
        let expected = HealthCheck { retries: 9, ..check(&["CMD-SHELL", "x"]) };
        assert_eq!(merged(&spec, Some(image)), Some(expected));
        assert_eq!(merged(&spec, None).and_then(|check| command(&check)), None);
    }

    #[test]
    fn zero_retries_stand_for_dockers_default() {
        let check = HealthCheck { retries: 0, ..check(&["CMD", "x"]) };
        assert_eq!(start_limit(&check), 50 * SECOND);
        let mut course = Course::new(check, at(0), true);
        let health = [1, 2, 3].map(|seconds| course.note(at(seconds), failed()));
        assert_eq!(health, [Health::Good, Health::Good, Health::Bad("no".to_owned())]);
    }

    #[test]
    fn every_form_of_a_test_runs_as_in_docker() {
        let run = |test: &[&str]| command(&check(test)).map(|words| words.join("|"));
        assert_eq!(run(&["CMD", "a", "b c"]).as_deref(), Some("a|b c"));
        assert_eq!(run(&["CMD-SHELL", "a b"]).as_deref(), Some("/bin/sh|-c|a b"));
        assert_eq!(run(&["CMD-SHELL", "a", "-d", "b"]).as_deref(), Some("/bin/sh|-c|a|-d|b"));
        for none in [&["NONE"][..], &["NONE", "a"], &["CMD"], &[], &["a", "b"]] {
            assert_eq!(run(none), None, "{none:?}");
        }
    }
}
