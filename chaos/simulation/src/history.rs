//! What has happened in this run: the operators' commands, the faults, what the containers did, and the verdicts.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::sync::{LazyLock, Mutex, MutexGuard};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{Epoch, ServiceId, VolumeId};
use flocker_simulator::now;
use serde::{Deserialize, Serialize};

use crate::checks::Check;
use crate::effects::{Effect, Effects};
use crate::known;
use crate::projects::Service;
use crate::runner::child::Terminal;

/// How many lines of the history a violation shows.
const SHOWN_LINES: usize = 40;
/// The time without an outage in which the agents finish or give up a command whose outcome is unknown.
const AFTERMATH: Duration = Duration::from_secs(40);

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
    /// It runs, has failed or was killed. Each of its effects happens once, or not at all.
    Unknown,
}

/// A command or a fault.
#[derive(Clone)]
pub(crate) struct Action {
    pub(crate) name: &'static str,
    /// Empty if it concerns all.
    pub(crate) project: &'static str,
    pub(crate) text: String,
    pub(crate) effects: Effects,
    pub(crate) began: Duration,
    pub(crate) ended: Duration,
    pub(crate) outcome: Outcome,
}

impl Action {
    pub(crate) fn is_fault(&self) -> bool {
        self.effects.has(Effect::Fault)
    }

    pub(crate) fn concerns(&self, project: &str) -> bool {
        self.project.is_empty() || project.is_empty() || self.project == project
    }

    pub(crate) fn overlaps(&self, from: Duration, to: Duration) -> bool {
        self.began <= to && self.ended >= from
    }
}

/// A service's file holds the number of its last write.
#[derive(Clone)]
pub(crate) struct Write {
    /// The number that it has replaced.
    pub(crate) previous: Option<usize>,
    pub(crate) service: Service,
    pub(crate) release: u32,
    pub(crate) node: usize,
    pub(crate) volume: VolumeId,
    pub(crate) epoch: Epoch,
    /// When its container started.
    pub(crate) started: Duration,
    pub(crate) at: Duration,
    /// Whether its container had been asked to stop.
    pub(crate) is_on_exit: bool,
    /// Whether its container had been ready for so long that its update cannot fail any more.
    pub(crate) is_proven: bool,
    /// Whether a client had reached its container.
    pub(crate) has_client: bool,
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
    /// The name of the known fault whose signature it has.
    pub(crate) known: Option<String>,
    pub(crate) history: Vec<String>,
}

/// How often a check has reached a verdict, and how often an excuse has prevented one.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Verdicts {
    pub(crate) judged: usize,
    pub(crate) excused: usize,
}

#[derive(Default)]
pub(crate) struct History {
    pub(crate) is_printed: bool,
    /// Each with its time and its project.
    lines: Vec<(Duration, &'static str, String)>,
    pub(crate) actions: Vec<Action>,
    /// The steps of the schedule that have run.
    pub(crate) steps: Vec<usize>,
    /// The model's commands that a fault has struck, each with the number of its steps until then.
    pub(crate) interruptions: Vec<(&'static str, usize)>,
    /// The operations that have had a verdict of [`Check::ContainersAsPlanned`].
    pub(crate) compared: Vec<&'static str>,
    /// The situations in which the model's routes have been compared.
    pub(crate) situations: BTreeSet<&'static str>,
    pub(crate) writes: Vec<Write>,
    pub(crate) starts: Vec<(Duration, Service, u32)>,
    /// The services that have begun to convert their data.
    pub(crate) converted: BTreeSet<Service>,
    /// When a bug last ended a server of each project that was ready, or is about to.
    pub(crate) crashes: BTreeMap<&'static str, Duration>,
    pub(crate) losses: Vec<Loss>,
    /// The commands that have accounted for a loss of a service's data. None does so twice.
    pub(crate) spent: BTreeSet<(usize, Service)>,
    /// What each service's file holds in the snapshot that a command has named.
    pub(crate) targets: BTreeMap<(usize, Service), Option<usize>>,
    /// When each release first ran.
    pub(crate) releases: BTreeMap<u32, Duration>,
    /// When the deployment of each release began.
    pub(crate) deployments: BTreeMap<u32, Duration>,
    pub(crate) refused_releases: Vec<(&'static str, u32)>,
    /// With the generation of the lease, because a forced promotion may repeat a run.
    pub(crate) scheduled_runs: BTreeSet<(ServiceId, u32, String)>,
    pub(crate) verdicts: BTreeMap<Check, Verdicts>,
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
        effects: Effects,
        text: String,
    ) -> usize {
        let number = self.actions.len();
        self.note(project, &format!("#{number} {text}"));
        self.actions.push(Action {
            name,
            project,
            text,
            effects,
            began: now(),
            ended: Duration::MAX,
            outcome: Outcome::Unknown,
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

    /// The last moment at which an action can have an effect.
    pub(crate) fn effective_until(&self, action: &Action) -> Duration {
        if action.outcome != Outcome::Unknown {
            return action.ended;
        }
        let outages = self.actions.iter().filter(|other| other.effects.has(Effect::Outage));
        outages.fold(action.ended.saturating_add(AFTERMATH), |until, outage| {
            if outage.began <= until {
                until.max(outage.ended.saturating_add(AFTERMATH))
            } else {
                until
            }
        })
    }

    /// The actions that may have had this effect on a project between two times, with their numbers.
    pub(crate) fn numbered_causes<'a>(
        &'a self,
        effect: Effect,
        project: &'a str,
        from: Duration,
        to: Duration,
    ) -> impl Iterator<Item = (usize, &'a Action)> {
        self.actions.iter().enumerate().filter(move |(_, action)| {
            action.outcome != Outcome::Refused
                && action.effects.has(effect)
                && action.concerns(project)
                && action.began <= to
                && self.effective_until(action) >= from
        })
    }

    pub(crate) fn causes<'a>(
        &'a self,
        effect: Effect,
        project: &'a str,
        from: Duration,
        to: Duration,
    ) -> impl Iterator<Item = &'a Action> {
        self.numbered_causes(effect, project, from, to).map(|(_, action)| action)
    }

    /// The actions that may have had this effect on one service, or on its volume, from a time until now.
    pub(crate) fn causes_on(
        &self,
        effect: Effect,
        service: Service,
        since: Duration,
    ) -> impl Iterator<Item = &Action> {
        self.causes(effect, service.project, since, now())
            .filter(move |action| action.effects.reaches(effect, service))
    }

    /// Whether a command had declared this node gone by that time. The user then vouches for what it does.
    pub(crate) fn is_gone(&self, node: usize, at: Duration) -> bool {
        self.causes(Effect::DeclareGone, "", Duration::ZERO, at)
            .any(|action| action.effects.nodes.contains(&node))
    }

    pub(crate) fn hold(&mut self, check: Check) {
        self.verdicts.entry(check).or_default().judged += 1;
    }

    pub(crate) fn excuse(&mut self, check: Check) {
        self.verdicts.entry(check).or_default().excused += 1;
    }

    /// Returns whether the check holds.
    pub(crate) fn judge(
        &mut self,
        check: Check,
        project: &'static str,
        outcome: Result<(), String>,
    ) -> bool {
        let holds = outcome.is_ok();
        match outcome {
            Ok(()) => self.hold(check),
            Err(text) => self.violate(check, project, text),
        }
        holds
    }

    pub(crate) fn violate(&mut self, check: Check, project: &'static str, text: String) {
        self.violate_at(now(), check, project, text);
    }

    /// Keeps the first violation of each check, and of each known fault.
    pub(crate) fn violate_at(
        &mut self,
        at: Duration,
        check: Check,
        project: &'static str,
        text: String,
    ) {
        self.verdicts.entry(check).or_default().judged += 1;
        let known = known::find(check, &text).map(str::to_owned);
        if self.violations.iter().any(|earlier| earlier.check == check && earlier.known == known) {
            return;
        }
        let is_related = |own: &str| own.is_empty() || project.is_empty() || own == project;
        let related = self.lines.iter().filter(|(time, own, _)| *time <= at && is_related(own));
        let mut history: Vec<_> =
            related.rev().take(SHOWN_LINES).map(|(.., line)| line.clone()).collect();
        history.reverse();
        self.note(project, &format!("VIOLATED {check:?}: {text}"));
        self.violations.push(Violation { check, text, known, history });
    }
}
