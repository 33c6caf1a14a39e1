//! Decides which messages a receiver is due: the lasting differences between what is wrong and what it
//! has been told. Pure.
//!
//! What it has been told is in the map, so a node that takes over repeats nothing. That node first
//! watches for the whole delay, in which its map catches up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker_agent::diagnosis::examination::Diagnosis;
use flocker_agent::diagnosis::status::causes::Group;
use flocker_api::{ProblemId, Severity};
use flocker_base::BootTime;
use flocker_documents::finding::{Finding, Kind};

use crate::alert::Alert;
use crate::message::Message;

/// How long a problem must last, or be gone. An agent's restart and a service's start take less.
const DELAY: Duration = Duration::from_secs(20);
/// How long a problem may last while planned work or a node's return explains it.
const EXPECTED_DELAY: Duration = Duration::from_secs(600);
/// Connections wait for a primary for 30 s, so a shorter election is no outage.
const ELECTION_DELAY: Duration = Duration::from_secs(35);
const NODE_DELAY: Duration = Duration::from_secs(8);
/// How long a node must be back before its alert ends, and how long if it is flapping.
const NODE_HOLD: Duration = Duration::from_secs(60);
const FLAPPING_HOLD: Duration = Duration::from_secs(300);
/// A node is flapping if its next alert begins this soon after its last outage.
const FLAPPING_WITHIN: Duration = Duration::from_secs(600);
/// The time for a node that was cut off to hear from all peers again.
const REJOIN: Duration = Duration::from_secs(30);
/// The most unreachable nodes that a message names.
const MAX_NAMED: usize = 5;

const fn is_outage(id: &ProblemId) -> bool {
    matches!(id.kind, Kind::NodeDown | Kind::NoMajority)
}

const fn delay(id: &ProblemId) -> Duration {
    if is_outage(id) { NODE_DELAY } else { DELAY }
}

fn hold(alert: &Alert) -> Duration {
    match (is_outage(&alert.problem()), alert.is_flapping) {
        (true, true) => FLAPPING_HOLD,
        (true, false) => NODE_HOLD,
        (false, _) => DELAY,
    }
}

/// When a problem was seen. After a short gap, as in a crash loop, it is the same problem.
#[derive(Debug)]
struct Seen {
    first: BootTime,
    last: BootTime,
    /// How long it has been present since planned work last explained it, without the gaps.
    unexpected_for: Duration,
}

#[derive(Debug, Default)]
pub struct Tracker {
    seen: BTreeMap<ProblemId, Seen>,
    /// Since when the problem of each alert has been gone, by the alert's id.
    gone: BTreeMap<String, BootTime>,
    /// The present problems that the receiver does not know.
    untold: BTreeSet<ProblemId>,
    /// When each outage that the receiver knew was last seen.
    outages: BTreeMap<ProblemId, BootTime>,
    /// Until when this node says nothing of what it cannot reach.
    in_doubt_until: BootTime,
    last_step: BootTime,
}

impl Tracker {
    /// The tracker for this node's next turn. A flapping node may take the turn whenever it is up.
    pub fn for_next_turn(&self) -> Self {
        Self {
            outages: self.outages.clone(),
            in_doubt_until: self.in_doubt_until,
            ..Self::default()
        }
    }

    /// The messages that are due, those about nodes first.
    pub fn step(&mut self, now: BootTime, diagnosis: &Diagnosis, told: &[Alert]) -> Vec<Message> {
        if diagnosis.in_minority.is_some() {
            self.in_doubt_until = now + REJOIN;
        }
        self.outages.retain(|_, last| now.saturating_since(*last) < FLAPPING_WITHIN);
        let mut due = self.begun(now, diagnosis, told);
        self.last_step = now;
        due.extend(self.ended(now, diagnosis, told));
        let mut ids = BTreeSet::new();
        due.retain(|message| ids.insert(message.alert.id()));
        due.sort_by_key(|message| !is_outage(&message.alert.problem()));
        due
    }

    fn begun(&mut self, now: BootTime, diagnosis: &Diagnosis, told: &[Alert]) -> Vec<Message> {
        let is_in_doubt = now < self.in_doubt_until;
        let certain = diagnosis.problems.iter().filter(|Group { cause, .. }| {
            !(is_in_doubt && (is_outage(&cause.id) || diagnosis.is_unknown(&cause.id.subject)))
        });
        let isolation = isolation(diagnosis, told);
        let certain = certain.chain(&isolation);
        // An effect that outlasts its cause has the whole delay to end.
        for effect in diagnosis.problems.iter().flat_map(|problem| &problem.effects) {
            if self.seen.contains_key(&effect.id)
                && certain.clone().all(|problem| problem.cause.id != effect.id)
            {
                self.seen.remove(&effect.id);
            }
        }
        self.untold.clear();
        let mut due = Vec::new();
        for problem in certain {
            let id = &problem.cause.id;
            let new = Seen { first: now, last: now, unexpected_for: Duration::ZERO };
            let seen = self.seen.entry(id.clone()).or_insert(new);
            seen.unexpected_for += now.saturating_since(seen.last.max(self.last_step));
            seen.last = now;
            if diagnosis.planned.contains(id) || is_catching_up(told, &problem.cause) {
                seen.unexpected_for = Duration::ZERO;
            }
            if is_told(told, &problem.cause) {
                self.outages.extend(is_outage(id).then(|| (id.clone(), now)));
                continue;
            }
            self.untold.insert(id.clone());
            let wait = if id.kind == Kind::NoPrimary { ELECTION_DELAY } else { delay(id) };
            if seen.unexpected_for >= wait || now.saturating_since(seen.first) >= EXPECTED_DELAY {
                let unconfirmed = told.iter().find(|alert| alert.covers(&problem.cause));
                let mut message = Message::firing(problem, unconfirmed);
                message.alert.is_flapping |= self.outages.contains_key(id);
                due.push(message);
            }
        }
        self.seen.retain(|id, seen| now.saturating_since(seen.last) < delay(id));
        due
    }

    fn ended(&mut self, now: BootTime, diagnosis: &Diagnosis, told: &[Alert]) -> Vec<Message> {
        let present = diagnosis
            .problems
            .iter()
            .flat_map(|problem| problem.effects.iter().chain([&problem.cause]));
        let before = std::mem::take(&mut self.gone);
        let mut due = Vec::new();
        for alert in told {
            if alert.is_hidden(diagnosis) || present.clone().any(|finding| alert.covers(finding)) {
                continue;
            }
            let since = before.get(&alert.id()).copied().unwrap_or(now);
            self.gone.insert(alert.id(), since);
            due.extend(
                (now.saturating_since(since) >= hold(alert)).then(|| Message::resolved(alert)),
            );
        }
        due
    }

    /// Whether no message is waiting for its delay to pass, but for one about `ignored`.
    pub(super) fn is_settled(&self, ignored: &ProblemId) -> bool {
        self.gone.is_empty() && self.untold.iter().all(|id| id == ignored)
    }
}

fn is_told(told: &[Alert], finding: &Finding) -> bool {
    told.iter().any(|alert| alert.is_confirmed && alert.covers(finding))
}

/// Whether it concerns a replica on a node that is back, and whose alert has not ended yet.
fn is_catching_up(told: &[Alert], finding: &Finding) -> bool {
    let mut outages = told.iter().map(Alert::problem).filter(|id| id.kind == Kind::NodeDown);
    matches!(finding.id.kind, Kind::ReplicaLagging | Kind::NoFailover)
        && outages.any(|outage| finding.causes.iter().any(|cause| cause.subject == outage.subject))
}

/// What a node without a majority can truthfully say of the others, unless the receiver knows of each.
fn isolation(diagnosis: &Diagnosis, told: &[Alert]) -> Option<Group> {
    let node = diagnosis.in_minority.as_ref()?;
    let causes = diagnosis.problems.iter().map(|problem| &problem.cause);
    let down: Vec<_> = causes.filter(|cause| cause.id.kind == Kind::NodeDown).collect();
    if down.iter().all(|cause| is_told(told, cause)) {
        return None;
    }
    let names = down.iter().filter_map(|cause| Some(cause.id.subject.node.as_ref()?.as_str()));
    let names = Vec::from_iter(names.take(MAX_NAMED)).join(", ");
    let more = if down.len() > MAX_NAMED { " and others" } else { "" };
    let text = format!(
        "node {node} cannot reach {names}{more}, and has no majority: either it is cut off, or \
         what it cannot reach is down"
    );
    let mut cause = Finding::warning(Kind::NoMajority.of_cluster(), text);
    if down.iter().any(|cause| cause.severity == Severity::Critical) {
        cause.severity = Severity::Critical;
    }
    Some(Group { cause: cause.command("flocker node ls".to_owned()), effects: Vec::new() })
}
