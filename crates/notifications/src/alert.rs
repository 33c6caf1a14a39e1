//! The record of a problem that a receiver has been told of. Pure.

use flocker_agent::diagnosis::examination::Diagnosis;
use flocker_agent::diagnosis::legacy::{self, AlertKey};
use flocker_api::{ProblemId, Severity};
use flocker_documents::finding::{Finding, Kind};
use serde::{Deserialize, Serialize};
use serde_json::json;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alert {
    /// Missing in the records of release 0.3.
    pub(super) problem: Option<ProblemId>,
    /// Release 0.3 ignores a record without this.
    #[serde(rename = "fault")]
    pub(super) legacy: Option<AlertKey>,
    pub severity: Severity,
    pub text: String,
    /// False while a message about it is unconfirmed. The receiver is then due whichever is true.
    pub(super) is_confirmed: bool,
    /// Whether a node has failed again soon after its last alert.
    #[serde(default)]
    pub(super) is_flapping: bool,
}

impl Alert {
    /// An alert that repeats an `unconfirmed` one keeps its id.
    pub fn new(finding: &Finding, unconfirmed: Option<&Self>) -> Self {
        Self {
            problem: Some(finding.id.clone()),
            legacy: unconfirmed.map_or_else(|| AlertKey::of(&finding.id), |old| old.legacy.clone()),
            severity: finding.severity,
            text: finding.summary.clone(),
            is_confirmed: false,
            is_flapping: unconfirmed.is_some_and(|old| old.is_flapping),
        }
    }

    /// The same for the beginning and the end of a problem.
    pub fn id(&self) -> String {
        let key = self.legacy.as_ref().map_or_else(|| json!(self.problem), |key| json!(key));
        format!("{:.16}", blake3::hash(key.to_string().as_bytes()).to_hex().as_str())
    }

    pub(super) fn problem(&self) -> ProblemId {
        let known = self.problem.clone().or_else(|| self.legacy.as_ref()?.problem());
        known.unwrap_or_else(|| Kind::Unknown.of_cluster())
    }

    pub fn covers(&self, finding: &Finding) -> bool {
        match (&self.problem, &self.legacy) {
            (None, Some(key)) => self.problem() == finding.id || key.covers(&self.text, finding),
            (problem, _) => problem.as_ref() == Some(&finding.id),
        }
    }

    /// Whether it may only seem to have ended, because a report is missing.
    pub(super) fn is_hidden(&self, diagnosis: &Diagnosis) -> bool {
        let problem = self.problem();
        match (problem.kind, &self.legacy) {
            (Kind::NodeDown | Kind::NoMajority, _) => diagnosis.in_minority.is_some(),
            (Kind::Unknown, Some(key)) => diagnosis.unknown.iter().any(|name| key.mentions(name)),
            _ => diagnosis.is_unknown(&problem.subject),
        }
    }

    /// What the message about its end says. Repeated figures and advice would read as if they still applied.
    pub fn resolution(&self) -> String {
        let problem = self.problem();
        let subject = problem.subject;
        match (problem.kind, subject.service.or(subject.volume).or(subject.node)) {
            (Kind::NodeDown, Some(node)) => format!("node {node} is no longer reported as down"),
            (Kind::NoMajority, _) => "a majority of the nodes is connected".to_owned(),
            _ if self.problem.is_none() => legacy::first_clause(&self.text).join(" "),
            (Kind::ServiceDown, Some(service)) => {
                format!("service {service} is no longer reported as down or unhealthy")
            }
            (Kind::ServiceCrashing, Some(service)) => {
                format!("service {service} has stopped crashing")
            }
            (Kind::NoMaster, Some(volume)) => {
                format!("volume {volume} is no longer without a master")
            }
            (Kind::RestoreIncomplete, Some(volume)) => {
                format!("volume {volume} no longer waits for its restore")
            }
            (Kind::PoolLow, Some(node)) => {
                format!("the pool of node {node} is no longer low on space")
            }
            (Kind::NoQuorum, _) => "enough voters are reachable".to_owned(),
            _ => self.text.clone(),
        }
    }
}
