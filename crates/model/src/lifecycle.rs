//! When a container starts, what happens when it exits, and how far it has come.

use flocker_base::{Name, ServiceId, StoreId};
use serde::{Deserialize, Serialize};

use crate::{LastMove, PlacementRules, Revision, ServiceSpec, Update, UpdateOutcome, UpdatePolicy};

/// What happens when a container exits on its own. A server that loses its node is restarted under
/// every policy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum RestartPolicy {
    /// The container is always restarted.
    #[default]
    Always,
    /// No policy is specified. A container is restarted only if it has listened on its port.
    Unset,
    /// Exit code 0 completes the container. Otherwise it is restarted, up to this many times.
    OnFailure(Option<u32>),
    /// The container is not restarted until the next deployment.
    Never,
}

/// Another service that a container waits for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Dependency {
    /// The service to wait for, or a set to wait for all of its members.
    pub service: Name,
    /// The condition that the service must meet.
    pub condition: Condition,
}

/// The conditions of Compose's `depends_on`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Condition {
    /// It has been started.
    Started,
    /// It has become ready.
    Healthy,
    /// It has exited with code 0.
    Completed,
}

/// How far a service has come. The node that runs it writes this; each stage names the revision
/// (a hash of the service's definition) that reached it last.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceProgress {
    /// The service: the record's key.
    pub service: ServiceId,
    /// The revision that was started.
    pub started: Option<u64>,
    /// The revision that became ready.
    pub healthy: Option<u64>,
    /// The revision that exited for good, and its exit code.
    pub exited: Option<(u64, i32)>,
    /// The node on which it did, which has its log.
    pub node: Option<StoreId>,
    /// Whether it has ever listened on the port that its image exposes.
    pub listens: Option<bool>,
    /// A revision, and the definition that runs for as long as that waits for its dependencies.
    pub fallback: Option<(u64, Box<ServiceSpec>)>,
    /// How it is updated.
    pub policy: Option<UpdatePolicy>,
    /// Its newest update.
    pub update: Option<Update>,
    /// How that, or an earlier one, ended.
    pub outcome: Option<UpdateOutcome>,
    /// Its earlier definitions, the oldest first.
    pub history: Option<Vec<Revision>>,
    /// Where it may run.
    pub rules: Option<PlacementRules>,
    /// Its latest planned move.
    pub moved: Option<LastMove>,
}

impl ServiceProgress {
    /// A service of which nothing is known.
    #[must_use]
    pub const fn new(service: ServiceId) -> Self {
        Self {
            service,
            started: None,
            healthy: None,
            exited: None,
            node: None,
            listens: None,
            fallback: None,
            policy: None,
            update: None,
            outcome: None,
            history: None,
            rules: None,
            moved: None,
        }
    }

    /// This record with the fields that `news` has.
    #[must_use]
    pub fn with(self, news: Self) -> Self {
        Self {
            service: self.service,
            started: news.started.or(self.started),
            healthy: news.healthy.or(self.healthy),
            exited: news.exited.or(self.exited),
            node: news.node.or(self.node),
            listens: news.listens.or(self.listens),
            fallback: news.fallback.or(self.fallback),
            policy: news.policy.or(self.policy),
            update: news.update.or(self.update),
            outcome: news.outcome.or(self.outcome),
            history: news.history.or(self.history),
            rules: news.rules.or(self.rules),
            moved: news.moved.or(self.moved),
        }
    }
}
