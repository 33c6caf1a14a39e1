//! What has happened in this run: the operators' commands, the faults, and what the containers did.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::sync::{LazyLock, Mutex, MutexGuard};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{Epoch, ServiceId, VolumeId};
use flocker_simulator::now;
use serde::{Deserialize, Serialize};

use crate::checks::Check;
use crate::projects::Service;
use crate::runner::child::Terminal;

/// How many lines of the history a violation shows.
const SHOWN_LINES: usize = 40;

static HISTORY: LazyLock<Mutex<History>> = LazyLock::new(Mutex::default);

pub(crate) fn history() -> MutexGuard<'static, History> {
    locked(&HISTORY)
}

pub(crate) fn unless_locked() -> Option<MutexGuard<'static, History>> {
    HISTORY.try_lock().ok()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Done,
    Refused,
    /// It runs, has failed or was killed, and may have had any part of its effect.
    Unknown,
}

/// What an action is allowed to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// Runs another definition.
    Redefine,
    /// Stops containers, whatever that does to a majority.
    Stop,
    /// Returns data to an earlier state, or removes it.
    SetBack,
    /// Declares a node gone, which may still run.
    Override,
    /// A fault, after which a volume may fail over.
    Fault,
}

/// A command or a fault.
#[derive(Clone)]
pub(crate) struct Action {
    pub(crate) name: &'static str,
    /// Empty if it concerns all.
    pub(crate) project: &'static str,
    pub(crate) text: String,
    pub(crate) effects: &'static [Effect],
    pub(crate) began: Duration,
    pub(crate) ended: Duration,
    pub(crate) outcome: Outcome,
}

impl Action {
    pub(crate) fn is_fault(&self) -> bool {
        self.effects.contains(&Effect::Fault)
    }

    pub(crate) fn concerns(&self, project: &str) -> bool {
        self.project.is_empty() || project.is_empty() || self.project == project
    }

    pub(crate) fn overlaps(&self, from: Duration, to: Duration) -> bool {
        self.began <= to && self.ended >= from
    }
}

/// A service's file holds the number of its last write.
pub(crate) struct Write {
    /// The number that it has replaced.
    pub(crate) previous: Option<usize>,
    pub(crate) service: Service,
    pub(crate) release: u32,
    pub(crate) node: usize,
    pub(crate) volume: VolumeId,
    pub(crate) epoch: Epoch,
    pub(crate) at: Duration,
}

/// A container has found something else in its file than its service's last write.
#[derive(Clone, Copy)]
pub(crate) struct Loss {
    pub(crate) last: usize,
    /// The container's own write, which followed.
    pub(crate) next: usize,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Violation {
    pub(crate) check: Check,
    pub(crate) text: String,
    pub(crate) history: Vec<String>,
}

#[derive(Default)]
pub(crate) struct History {
    pub(crate) is_printed: bool,
    /// Each with its time and its project.
    lines: Vec<(Duration, &'static str, String)>,
    pub(crate) actions: Vec<Action>,
    pub(crate) writes: Vec<Write>,
    pub(crate) starts: Vec<(Duration, Service)>,
    pub(crate) losses: Vec<Loss>,
    /// When each release first ran.
    pub(crate) releases: BTreeMap<u32, Duration>,
    /// When the deployment of each release began.
    pub(crate) deployments: BTreeMap<u32, Duration>,
    pub(crate) refused_releases: Vec<(&'static str, u32)>,
    /// With the generation of the lease, because a forced promotion may repeat a run.
    pub(crate) scheduled_runs: BTreeSet<(ServiceId, u32, String)>,
    pub(crate) violations: Vec<Violation>,
}

impl History {
    pub(crate) fn note(&mut self, project: &'static str, text: &str) {
        let line = format!("{:8.3} {text}", now().as_secs_f64());
        if self.is_printed {
            writeln!(Terminal, "{line}").ok();
        }
        self.lines.push((now(), project, line));
    }

    /// Returns the action's number.
    pub(crate) fn begin(
        &mut self,
        name: &'static str,
        project: &'static str,
        effects: &'static [Effect],
        text: String,
    ) -> usize {
        let number = self.actions.len();
        self.note(project, &format!("#{number} {text}"));
        let outcome = Outcome::Unknown;
        self.actions.push(Action {
            name,
            project,
            text,
            effects,
            began: now(),
            ended: Duration::MAX,
            outcome,
        });
        number
    }

    pub(crate) fn end_silently(&mut self, number: usize, outcome: Outcome) {
        self.actions[number].ended = now();
        self.actions[number].outcome = outcome;
    }

    pub(crate) fn end(&mut self, number: usize, outcome: Outcome, text: &str) {
        self.end_silently(number, outcome);
        let Action { project, name, .. } = self.actions[number];
        self.note(project, &format!("#{number} ({name}) {text}"));
    }

    /// The other actions that ran at the same time.
    pub(crate) fn beside<'a>(&'a self, action: &'a Action) -> impl Iterator<Item = &'a Action> {
        self.actions.iter().filter(|other| {
            !std::ptr::eq(*other, action) && other.overlaps(action.began, action.ended)
        })
    }

    /// The actions that may have had this effect on a project between two times.
    pub(crate) fn causes<'a>(
        &'a self,
        effect: Effect,
        project: &'a str,
        from: Duration,
        to: Duration,
    ) -> impl Iterator<Item = &'a Action> {
        self.actions.iter().filter(move |action| {
            let from = if action.outcome == Outcome::Unknown { Duration::ZERO } else { from };
            action.outcome != Outcome::Refused
                && action.effects.contains(&effect)
                && action.concerns(project)
                && action.overlaps(from, to)
        })
    }

    pub(crate) fn has_cause(&self, effect: Effect, project: &str, since: Duration) -> bool {
        self.causes(effect, project, since, now()).next().is_some()
    }

    pub(crate) fn violate(&mut self, check: Check, project: &'static str, text: String) {
        self.violate_at(now(), check, project, text);
    }

    pub(crate) fn violate_at(
        &mut self,
        at: Duration,
        check: Check,
        project: &'static str,
        text: String,
    ) {
        if self.violations.iter().any(|earlier| earlier.check == check) {
            return;
        }
        let is_related = |own: &str| own.is_empty() || project.is_empty() || own == project;
        let related = self.lines.iter().filter(|(time, own, _)| *time <= at && is_related(own));
        let mut history: Vec<_> =
            related.rev().take(SHOWN_LINES).map(|(.., line)| line.clone()).collect();
        history.reverse();
        self.note(project, &format!("VIOLATED {check:?}: {text}"));
        self.violations.push(Violation { check, text, history });
    }
}
