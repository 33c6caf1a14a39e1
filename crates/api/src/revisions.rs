//! The earlier definitions of a service, and the request to return to one.

use flocker_base::{Name, WallTime};
use serde::{Deserialize, Serialize};

use super::Schema;
use super::services::FieldChange;

/// Returns a service to an earlier definition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RollbackRequest {
    /// The service.
    pub service: Name,
    /// The revision's number. By default the newest that differs from the current definition, or
    /// with `data` the newest of all.
    #[serde(default)]
    pub to: Option<u32>,
    /// Whether the volume returns to that revision's snapshot too.
    #[serde(default)]
    pub data: bool,
}

/// The earlier definitions of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RevisionList {
    /// The service.
    pub service: Name,
    /// The newest first.
    pub revisions: Vec<RevisionEntry>,
}

impl Schema for RevisionList {
    const SCHEMA: &'static str = "flocker.revisions/1";
}

/// A definition that an update replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct RevisionEntry {
    /// Its number.
    pub number: u32,
    /// When it was replaced.
    #[serde(rename = "replaced_unix_ms")]
    pub replaced: WallTime,
    /// The name of the snapshot that was taken then, if it is still kept.
    pub snapshot: Option<String>,
    /// What a rollback to it would change.
    pub changes: Vec<FieldChange>,
}
