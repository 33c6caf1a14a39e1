//! Judges one instance of a new definition by its probes. Pure.
//!
//! An instance that has never been ready may be migrating a database. It fails only when it is also
//! idle, and one that does not listen yet gets half an hour.

use std::time::Duration;

use flocker_base::BootTime;

/// Time to become ready for an instance that listens, unless its health check gives it more.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The same for one that does not.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(1800);
/// An instance that has been ready fails after being unready for this long.
const UNREADY_LIMIT: Duration = Duration::from_secs(10);
/// An instance is idle if it uses less than [`IDLE_CPU`] in this time.
const IDLE_WINDOW: Duration = Duration::from_secs(15);
const IDLE_CPU: Duration = Duration::from_millis(750);

/// The result of one probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Observation {
    Healthy,
    Unready {
        why: String,
        listens: bool,
        /// The processor time that it has used in all, if that is known.
        cpu: Option<Duration>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Passed,
    Failed(String),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Trial {
    began: BootTime,
    /// Whether it is healthy, and since when. `None` until it has been.
    state: Option<(bool, BootTime)>,
    /// The start of the current window, and the processor time until then.
    window: Option<(BootTime, Duration)>,
}

impl Trial {
    pub(super) const fn new(began: BootTime) -> Self {
        Self { began, state: None, window: None }
    }

    /// `may_take` is the time that the instance's health check allows for its start.
    pub(super) fn note(
        &mut self,
        now: BootTime,
        observation: Observation,
        monitor: Duration,
        may_take: Duration,
    ) -> Option<Verdict> {
        let is_healthy = observation == Observation::Healthy;
        if self.state.map_or(is_healthy, |(was, _)| was != is_healthy) {
            self.state = Some((is_healthy, now));
        }
        let lasted = self.state.map(|(_, since)| now.saturating_since(since));
        let Observation::Unready { why, listens, cpu } = observation else {
            return (lasted >= Some(monitor)).then_some(Verdict::Passed);
        };
        if let Some(lasted) = lasted {
            return (lasted >= UNREADY_LIMIT)
                .then(|| Verdict::Failed(format!("it became unhealthy: {why}")));
        }
        let limit = may_take.max(if listens { READY_TIMEOUT } else { LISTEN_TIMEOUT });
        (self.was_idle(now, cpu?) && now.saturating_since(self.began) >= limit)
            .then(|| Verdict::Failed(format!("it was not ready after {}s: {why}", limit.as_secs())))
    }

    /// Whether a window ends now in which the instance was idle.
    fn was_idle(&mut self, now: BootTime, cpu: Duration) -> bool {
        let (since, before) = *self.window.get_or_insert((now, cpu));
        if now.saturating_since(since) < IDLE_WINDOW {
            return false;
        }
        self.window = Some((now, cpu));
        cpu.saturating_sub(before) < IDLE_CPU
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Probes once a second, and returns the second of the verdict and whether the instance passed.
    fn judge(may_take: u64, probe: impl Fn(u64) -> Observation) -> Option<(u64, bool)> {
        let mut trial = Trial::new(BootTime::ZERO);
        let [monitor, may_take] = [5, may_take].map(Duration::from_secs);
        (0..10_000).find_map(|second| {
            let now = BootTime::from_millis(second * 1000);
            let verdict = trial.note(now, probe(second), monitor, may_take)?;
            Some((second, verdict == Verdict::Passed))
        })
    }

    fn unready(listens: bool, cpu_ms: u64) -> Observation {
        let cpu = Some(Duration::from_millis(cpu_ms));
        Observation::Unready { why: "no answer".to_owned(), listens, cpu }
    }

    #[test]
    fn an_instance_has_to_stay_healthy_without_a_break() {
        let healthy_if = |test: fn(u64) -> bool| {
            judge(0, |second| if test(second) { Observation::Healthy } else { unready(true, 0) })
        };
        assert_eq!(healthy_if(|second| second >= 2), Some((7, true)));
        assert_eq!(healthy_if(|second| second != 4), Some((10, true)));
        assert_eq!(healthy_if(|second| second < 4), Some((14, false)));
    }

    #[test]
    fn a_slow_start_fails_only_when_the_instance_is_idle() {
        assert_eq!(judge(0, |_| unready(true, 0)), Some((60, false)));
        assert_eq!(judge(300, |_| unready(true, 0)), Some((300, false)));
        assert_eq!(judge(0, |_| unready(false, 0)), Some((1800, false)));
        for listens in [true, false] {
            assert_eq!(judge(0, |second| unready(listens, second * 100)), None, "it is migrating");
        }
    }
}
