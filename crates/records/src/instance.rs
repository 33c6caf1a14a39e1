//! The life of an instance: when it is healthy, gets connections, passes an update, is restarted, or has
//! exited for good. Pure. The controllers decide only where instances run, and how many.
//!
//! An instance that has never been healthy may be initializing or migrating a database, and is never
//! restarted. It fails an update only when it also shows no sign of [`work`].

use std::time::Duration;

use flocker_base::BootTime;
use flocker_engine::{CheckState, Ended};
use flocker_model::{FailureAction, RestartPolicy};

pub mod limits;
#[cfg(test)]
mod tests;
pub mod work;

use limits::Limits;
use work::{Observation, Progress};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Health {
    #[default]
    Starting,
    Healthy,
    Unhealthy,
    /// It has been healthy, and then unhealthy for so long that it is to be restarted.
    Expired,
}

/// What the rest of the agent knows of an instance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Condition {
    pub health: Health,
    /// Whether it gets connections if no instance is healthy.
    pub is_routable: bool,
}

impl Condition {
    pub fn is_healthy(self) -> bool {
        self.health == Health::Healthy
    }

    pub const fn is_unhealthy(self) -> bool {
        matches!(self.health, Health::Unhealthy | Health::Expired)
    }
}

/// What connections to a new instance wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hold {
    Port,
    /// Its health check too, for a while: that has passed in an earlier start.
    Check,
    /// The health path of `x-flocker`.
    Path,
}

/// What an instance's service asks for, at the time of a probe.
#[derive(Clone, Copy, Debug)]
pub struct Terms {
    pub limits: Limits,
    pub hold: Hold,
    /// The time that its health check allows for its start.
    pub may_take: Duration,
    /// How long it must stay healthy, while it is the new instance of an update.
    pub monitor: Option<Duration>,
    /// Nothing leads to its main port, and that has never been open.
    pub port_is_optional: bool,
    /// Not for a job or a task, nor while Docker could not start a successor.
    pub may_restart: bool,
}

/// A probe that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unready {
    pub why: String,
    pub check: CheckState,
    /// Also true of an instance without a port.
    pub listens: bool,
    /// The processor time that it has used in all, while an optional port is awaited.
    pub cpu: Option<Duration>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Ready,
    Unready(Unready),
    /// It is frozen, being moved or still loading, so probes show nothing.
    Suspended,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Record this as a failure of the service.
    Report(String),
    /// Record that its start is slow, which does not show that its definition is broken.
    ReportSlow,
    Publish(Condition),
    PassUpdate,
    FailUpdate(String),
}

/// The state of one instance.
#[derive(Clone, Copy, Debug)]
pub struct Life {
    pub condition: Condition,
    began: BootTime,
    has_been_healthy: bool,
    /// Whether its probes pass, and since when.
    streak: Option<(bool, BootTime)>,
    last_probe: BootTime,
    /// Since when it has been idle, and its processor time until then.
    idle: Option<(BootTime, Duration)>,
    is_reported_slow: bool,
    progress: Progress,
}

impl Life {
    /// `has_been_healthy` is true of an instance that was so under an earlier agent.
    pub fn new(began: BootTime, has_been_healthy: bool) -> Self {
        let condition = Condition::default();
        Self {
            condition,
            began,
            has_been_healthy,
            streak: None,
            last_probe: began,
            idle: None,
            is_reported_slow: false,
            progress: Progress::default(),
        }
    }

    pub fn step(&mut self, now: BootTime, terms: &Terms, event: Event) -> Vec<Command> {
        let before = self.condition;
        self.progress.probed(matches!(event, Event::Unready(Unready { listens: true, .. })));
        let mut commands = match event {
            Event::Ready => self.passed(now, terms),
            Event::Unready(probe)
                if terms.port_is_optional && probe.check == CheckState::Passing =>
            {
                // A database is busy until it listens. A worker may never listen.
                if self.has_been_healthy || self.was_idle(now, probe.cpu, terms.limits.listen_idle)
                {
                    self.passed(now, terms)
                } else {
                    Vec::new()
                }
            }
            Event::Unready(probe) if self.has_been_healthy => self.relapsed(now, terms, &probe),
            Event::Unready(probe) => self.still_starting(now, terms, &probe),
            Event::Suspended => {
                (self.streak, self.idle) = (None, None);
                self.progress.interrupt();
                Vec::new()
            }
        };
        commands.extend((self.condition != before).then_some(Command::Publish(self.condition)));
        commands
    }

    /// The observation that is to precede the next probe, if any.
    pub const fn observation(&self) -> Option<Observation> {
        self.progress.due
    }

    /// Takes in the outcome of that observation.
    pub fn observed(&mut self, now: BootTime, is_working: bool) -> Option<Command> {
        let is_news = is_working && self.has_been_healthy && self.progress.is_working.is_none();
        self.last_probe = now;
        self.progress.observed(now, is_working);
        let text = "it is unhealthy, and is left running while it writes to its volume";
        is_news.then(|| Command::Report(text.to_owned()))
    }

    /// Whether it is unready and has just been seen working, or starts an update and has not been observed yet.
    pub fn may_be_working(&self, now: BootTime, terms: &Terms) -> bool {
        match self.progress.is_working {
            Some(is_working) => is_working && self.progress.silence(now) < limits::UPDATE_READY,
            None => terms.monitor.is_some() && !self.has_been_healthy,
        }
    }

    fn passed(&mut self, now: BootTime, terms: &Terms) -> Vec<Command> {
        self.has_been_healthy = true;
        self.progress = Progress::default();
        self.condition = Condition { health: Health::Healthy, is_routable: true };
        let lasted = self.extend_streak(now, true);
        Vec::from_iter(
            terms.monitor.filter(|monitor| lasted >= *monitor).map(|_| Command::PassUpdate),
        )
    }

    fn relapsed(&mut self, now: BootTime, terms: &Terms, probe: &Unready) -> Vec<Command> {
        let Limits { tolerance, restart_after, .. } = terms.limits;
        // A health check has had its retries already.
        let (tolerance, why) = match &probe.check {
            CheckState::Failing(why) => (Duration::ZERO, why.clone()),
            _ => (tolerance, format!("it stopped responding: {}", probe.why)),
        };
        let lasted = self.extend_streak(now, false);
        let is_due = |after: Duration| {
            let restarts = terms.may_restart && after >= tolerance + restart_after;
            (restarts, terms.monitor.is_some() && after >= limits::UPDATE_UNREADY)
        };
        let (restarts, fails) = is_due(lasted);
        let is_near = is_due(lasted + limits::SHORT_OBSERVATION) != (false, false);
        let may_stop = !terms.limits.spares_writers
            || self.condition.health == Health::Expired
            || (is_near && self.progress.has_stopped_writing(now));
        let report = if restarts && may_stop {
            let text =
                format!("it has been unhealthy for {restart_after:?} and is being restarted");
            self.enter(Health::Expired, text)
        } else if lasted >= tolerance {
            self.enter(Health::Unhealthy, why)
        } else {
            None
        };
        self.condition.is_routable |= probe.listens && self.condition.is_unhealthy();
        let verdict = (fails && may_stop)
            .then(|| Command::FailUpdate(format!("it became unhealthy: {}", probe.why)));
        report.into_iter().chain(verdict).collect()
    }

    fn still_starting(&mut self, now: BootTime, terms: &Terms, probe: &Unready) -> Vec<Command> {
        let age = now.saturating_since(self.began);
        let mut commands = Vec::new();
        if let CheckState::Failing(why) = &probe.check {
            commands.extend(self.enter(Health::Unhealthy, why.clone()));
        } else if age >= limits::SLOW_START.max(terms.may_take) && !self.is_reported_slow {
            self.is_reported_slow = true;
            commands.push(Command::ReportSlow);
        }
        self.condition.is_routable |= (probe.listens || terms.port_is_optional)
            && match terms.hold {
                Hold::Port => true,
                Hold::Check => age >= limits::CHECK_HOLD,
                Hold::Path => false,
            };
        let is_up = probe.listens || terms.port_is_optional;
        let patience = if is_up { limits::UPDATE_READY } else { limits::UPDATE_LISTEN };
        let limit = terms.may_take.max(patience);
        if terms.monitor.is_some()
            && age >= limits::OBSERVATION
            && self.progress.has_stalled(now, patience)
            && age >= limit
        {
            let why = format!("it was not ready after {}s: {}", limit.as_secs(), probe.why);
            commands.push(Command::FailUpdate(why));
        }
        commands
    }

    /// Reports a change of health once.
    fn enter(&mut self, health: Health, why: String) -> Option<Command> {
        (std::mem::replace(&mut self.condition.health, health) != health)
            .then_some(Command::Report(why))
    }

    /// For how long probes have had this outcome, without a gap between them.
    fn extend_streak(&mut self, now: BootTime, passes: bool) -> Duration {
        let gap = now.saturating_since(std::mem::replace(&mut self.last_probe, now));
        self.streak.take_if(|(passed, _)| *passed != passes || gap >= limits::PROBE_GAP);
        now.saturating_since(self.streak.get_or_insert((passes, now)).1)
    }

    /// Whether a window of this length ends now in which the instance was idle.
    fn was_idle(&mut self, now: BootTime, cpu: Option<Duration>, window: Duration) -> bool {
        let Some(cpu) = cpu else { return false };
        let (since, before) = *self.idle.get_or_insert((now, cpu));
        let is_busy = cpu.abs_diff(before) >= window / limits::IDLE_PARTS;
        let is_over = now.saturating_since(since) >= window;
        if is_busy || is_over {
            self.idle = Some((now, cpu));
        }
        is_over && !is_busy
    }
}

/// What decides whether an instance that has exited by itself is started again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExitTerms {
    pub(crate) policy: RestartPolicy,
    /// The earlier failures of its revision.
    pub(crate) failures: u32,
    pub(crate) has_listened: bool,
    pub(crate) has_volume: bool,
    /// The action of its pending update.
    pub(crate) update: Option<FailureAction>,
}

impl ExitTerms {
    /// The exit code, if this exit is the service's last. None is while an update can still fail.
    pub(crate) fn final_code(self, how: Ended) -> Option<i32> {
        let code = match how {
            Ended::Code(code) => code,
            Ended::Signal(signal) => 128 + signal,
            Ended::Unknown => return None,
        };
        let is_final = match self.policy {
            RestartPolicy::Always => false,
            RestartPolicy::Unset => !self.has_listened,
            RestartPolicy::OnFailure(limit) => {
                code == 0 || limit.is_some_and(|limit| self.failures >= limit)
            }
            RestartPolicy::Never => true,
        };
        let fails_update = match self.update {
            Some(FailureAction::Rollback) => true,
            // A failed migration does not run on its volume more often than the restart policy allows.
            Some(FailureAction::Pause) => !self.has_volume || code == 0,
            Some(FailureAction::Continue) | None => false,
        };
        (is_final && !fails_update).then_some(code)
    }
}

/// Exponential backoff: the failures in a row, and the time of the next attempt.
#[derive(Clone, Copy, Debug, Default)]
pub struct Retry {
    pub failures: u32,
    pub at: BootTime,
}

impl Retry {
    /// Counts a failure, and returns the wait.
    pub fn fail(&mut self, now: BootTime, [first, longest]: [Duration; 2]) -> Duration {
        let wait = first.saturating_mul(1 << self.failures.min(10)).min(longest);
        self.failures = self.failures.saturating_add(1);
        self.at = now + wait;
        wait
    }
}
