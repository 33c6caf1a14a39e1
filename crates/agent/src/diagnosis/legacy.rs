//! Reads the sentences in which release 0.3 reports problems and records alerts. No other part of
//! the agent may decide by a problem's text. Pure.

use flocker_api::ProblemId;
use flocker_base::Name;
use flocker_documents::finding::{Finding, Kind};
use serde::{Deserialize, Serialize};

use crate::diagnosis::routes::{closed_route, failed_order};
use crate::rpc::Report;
use crate::state::health;

/// The findings that a newer node would have sent with this report.
pub(super) fn node_findings(node: &Name, report: &Report) -> Vec<Finding> {
    fn subject(text: &str) -> &str {
        text.split(' ').next().unwrap_or_default().trim_end_matches(':')
    }
    let faults = report.storage_trouble.iter().map(|text| {
        let kind = match text {
            _ if text.starts_with("its volume disk") => Kind::DiskFailed,
            _ if text.starts_with("its clock") => Kind::ClockDrift,
            _ => Kind::PoolDegraded,
        };
        health::finding(kind, node, text)
    });
    let routes = report.closed_names.iter().map(|text| closed_route(node, subject(text), text));
    let orders = report.acme_failures.iter().map(|text| failed_order(node, subject(text), text));
    faults.chain(routes).chain(orders).collect()
}

/// How release 0.3 identifies an alert.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AlertKey {
    NodeDown(Name),
    DiskFull(Name),
    DockerDown(Name),
    NoMaster(Name),
    Service(Name),
    Receiver(Name),
    /// Mostly the first clause of the text, without its figures.
    Other(String),
}

impl AlertKey {
    /// The key of a problem that release 0.3 has a type for.
    pub fn of(id: &ProblemId) -> Option<Self> {
        let subject = id.subject.clone();
        Some(match id.kind {
            Kind::NodeDown => Self::NodeDown(subject.node?),
            Kind::DiskFull => Self::DiskFull(subject.node?),
            Kind::DockerDown => Self::DockerDown(subject.node?),
            Kind::NoMaster => Self::NoMaster(subject.volume?),
            Kind::ServiceDown => Self::Service(subject.service?),
            Kind::ReceiverFailing => Self::Receiver(Name::new(subject.item?).ok()?),
            _ => return None,
        })
    }

    pub fn problem(&self) -> Option<ProblemId> {
        Some(match self {
            Self::NodeDown(node) => Kind::NodeDown.of_node(node),
            Self::DiskFull(node) => Kind::DiskFull.of_node(node),
            Self::DockerDown(node) => Kind::DockerDown.of_node(node),
            Self::NoMaster(volume) => Kind::NoMaster.of_volume(volume),
            Self::Service(service) => Kind::ServiceDown.of_service(service),
            Self::Receiver(name) => Kind::ReceiverFailing.of_item(name.as_str()),
            Self::Other(_) => return None,
        })
    }

    /// Whether the untyped alert with this key and text was about the finding.
    pub fn covers(&self, text: &str, finding: &Finding) -> bool {
        let Self::Other(key) = self else { return false };
        let subject = &finding.id.subject;
        let name = subject
            .volume
            .as_ref()
            .or(subject.service.as_ref())
            .map_or("definitions", Name::as_str);
        // One alert stood for all backups, but the receiver knows only of those that it listed.
        let list = text.split(':').next().unwrap_or_default();
        let is_listed =
            || list.ends_with(" more") || list.split([' ', ',']).any(|word| word == name);
        match finding.id.kind {
            Kind::BackupFailing => key == "backups" && is_listed(),
            Kind::BackupCheck => key == "backup checks" && is_listed(),
            Kind::JobFailing => *key == format!("job {name}"),
            Kind::SnapshotsFailing => *key == format!("snapshots of {name}"),
            Kind::MemberMajority => *key == format!("the majority of {name}"),
            _ => {
                let words = first_clause(&finding.text).into_iter();
                words
                    .filter(|word| !word.starts_with(|first: char| first.is_ascii_digit()))
                    .eq(key.split(' '))
            }
        }
    }

    pub fn mentions(&self, name: &Name) -> bool {
        matches!(self, Self::Other(key) if key.split(' ').any(|word| word == name.as_str()))
    }
}

/// The words before a text's reason, which may quote a command's output. A label such as
/// `volume data:` ends no clause.
pub fn first_clause(text: &str) -> Vec<&str> {
    let mut words = Vec::new();
    for word in text.split(' ').take_while(|word| !word.starts_with('(')) {
        let bare = word.trim_end_matches([':', ',', ';']);
        words.push(bare);
        if words.len() > 2 && bare != word {
            break;
        }
    }
    words
}
