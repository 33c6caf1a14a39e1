//! Decides which messages a receiver is due: the lasting differences between what is wrong and what it
//! has been told. Pure.
//!
//! What it has been told is in the map, so a node that takes over repeats nothing. That node first
//! watches for the whole delay, in which its map catches up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker_base::BootTime;
use serde::{Deserialize, Serialize};

use super::message::{Message, State};
use crate::agent::api::diagnosis::Diagnosis;
use crate::agent::api::status::causes::Fault;
use crate::api::Severity;

/// The record of a problem that a receiver has been told of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Told {
    pub(super) fault: Fault,
    severity: Severity,
    text: String,
    /// False while a message about it is unconfirmed. The receiver is then due whichever is true.
    is_confirmed: bool,
}

impl Told {
    pub(super) fn before(message: &Message) -> Self {
        let Message { fault, severity, text, .. } = message.clone();
        Self { fault, severity, text, is_confirmed: false }
    }

    pub(super) fn after(message: &Message) -> Option<Self> {
        (message.state == State::Firing)
            .then(|| Self { is_confirmed: true, ..Self::before(message) })
    }

    fn resolved(&self) -> Message {
        let text = match &self.fault {
            Fault::NodeDown(node) => &format!("node {node} is no longer reported as down"),
            _ => &self.text,
        };
        Message::new(State::Resolved, self.fault.clone(), self.severity, text)
    }

    /// Whether it may only seem to have ended, because a report is missing.
    fn is_hidden(&self, diagnosis: &Diagnosis) -> bool {
        diagnosis.unknown.iter().any(|unknown| match &self.fault {
            Fault::NodeDown(_) | Fault::Receiver(_) => false,
            Fault::DiskFull(name)
            | Fault::DockerDown(name)
            | Fault::NoMaster(name)
            | Fault::Service(name) => name == unknown,
            Fault::Other(text) => text.split(' ').any(|word| word == unknown.as_str()),
        })
    }
}

/// How long a problem must last, or be gone. An agent's restart and a service's start take less.
const fn delay(fault: &Fault) -> Duration {
    Duration::from_secs(if matches!(fault, Fault::NodeDown(_)) { 8 } else { 20 })
}

#[derive(Debug, Default)]
pub(super) struct Tracker {
    /// When each problem was first and last seen. Short gaps, as in a crash loop, do not count.
    seen: BTreeMap<Fault, (BootTime, BootTime)>,
    /// Since when each problem that the receiver knows has been gone.
    gone: BTreeMap<Fault, BootTime>,
}

impl Tracker {
    /// The messages that are due, those about nodes first.
    pub(super) fn step(
        &mut self,
        now: BootTime,
        diagnosis: &Diagnosis,
        told: &[Told],
    ) -> Vec<Message> {
        let has_lasted =
            |fault: &Fault, since: BootTime| now.saturating_since(since) >= delay(fault);
        let mut known: BTreeSet<_> =
            told.iter().filter(|one| one.is_confirmed).map(|one| &one.fault).collect();
        let (mut due, mut present) = (Vec::new(), BTreeSet::new());
        for problem in &diagnosis.problems {
            present.extend(problem.faults_of_effects.iter().chain([&problem.fault]));
            let (first, last) = self.seen.entry(problem.fault.clone()).or_insert((now, now));
            *last = now;
            if has_lasted(&problem.fault, *first) && known.insert(&problem.fault) {
                due.push(Message::firing(problem));
            }
        }
        self.seen.retain(|fault, (_, last)| !has_lasted(fault, *last));
        let before = std::mem::take(&mut self.gone);
        for one in
            told.iter().filter(|one| !present.contains(&one.fault) && !one.is_hidden(diagnosis))
        {
            let since = before.get(&one.fault).copied().unwrap_or(now);
            self.gone.insert(one.fault.clone(), since);
            due.extend(has_lasted(&one.fault, since).then(|| one.resolved()));
        }
        due.sort_by_key(|message| !matches!(message.fault, Fault::NodeDown(_)));
        due
    }

    /// Whether no message is waiting for its delay to pass, but for one about `ignored`.
    pub(super) fn is_settled(&self, diagnosis: &Diagnosis, told: &[Told], ignored: &Fault) -> bool {
        let is_known = |fault: &Fault| {
            fault == ignored || told.iter().any(|one| one.is_confirmed && one.fault == *fault)
        };
        self.gone.is_empty() && diagnosis.problems.iter().all(|problem| is_known(&problem.fault))
    }
}
