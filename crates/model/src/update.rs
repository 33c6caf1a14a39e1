//! The update of a service to a new definition, and the definitions that it had before.

use std::time::Duration;

use flocker_base::{ServiceId, StoreId, WallTime};
use serde::{Deserialize, Serialize};

use crate::ServiceSpec;

/// Compose's `deploy.update_config`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct UpdatePolicy {
    /// How long the first new instance has to stay healthy.
    pub monitor: Duration,
    /// The action taken if the instance does not stay healthy.
    pub failure_action: FailureAction,
    /// Whether an old stateless instance is stopped before its replacement starts.
    pub stop_first: bool,
}

impl Default for UpdatePolicy {
    fn default() -> Self {
        let monitor = Duration::from_secs(5);
        Self { monitor, failure_action: FailureAction::Rollback, stop_first: false }
    }
}

/// The action taken when an update fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum FailureAction {
    /// The previous definition is restored.
    Rollback,
    /// The new definition and the remaining old instances are kept.
    Pause,
    /// The update continues: old instances are replaced as soon as new ones are ready.
    Continue,
}

/// A change of a service's definition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// Counts the service's updates.
    pub id: u64,
    /// The hash of the new definition.
    pub revision: u64,
    /// Whether the newest entry of the history was working, so that a failure can return to it.
    pub reversible: bool,
}

/// How an update ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateOutcome {
    /// The [`Update::id`].
    pub update: u64,
    /// Why it failed. `None` if it succeeded, or if a later deployment has dismissed the failure.
    pub failure: Option<String>,
    /// The node and id of the instance that failed, if the service is stateless. Each instance has its own log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub instance: Option<(StoreId, ServiceId)>,
}

/// A definition that an update replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    /// Counts the service's revisions, from 1.
    pub number: u32,
    /// When it was replaced.
    pub replaced: WallTime,
    /// The definition.
    pub spec: ServiceSpec,
    /// The volume as this revision left it.
    pub snapshot: RevisionSnapshot,
}

/// The snapshot that is taken between two revisions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RevisionSnapshot {
    /// There is none, or it is no longer kept.
    None,
    /// It is taken before the next revision starts.
    Due,
    /// It has this id.
    Taken([u8; 16]),
}

impl RevisionSnapshot {
    /// Its id, if it exists.
    #[must_use]
    pub const fn id(self) -> Option<[u8; 16]> {
        match self {
            Self::Taken(id) => Some(id),
            Self::None | Self::Due => None,
        }
    }
}
