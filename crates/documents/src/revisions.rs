//! The earlier definitions of a service, and the request to return to one.

use flocker_base::{Name, WallTime};
use serde::{Deserialize, Serialize};

use super::Schema;
use super::services::FieldChange;

/// Roll a service back to an earlier definition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct RollbackRequest {
    /// The service.
    pub service: Name,
    /// The revision number. Defaults to the newest revision that differs from the current
    /// definition or, with `data`, to the newest revision.
    #[serde(default)]
    pub to: Option<u32>,
    /// Whether to also roll the volume back to that revision's snapshot.
    #[serde(default)]
    pub data: bool,
}

/// The earlier definitions of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RevisionList {
    /// The service.
    pub service: Name,
    /// The revisions, newest first.
    pub revisions: Vec<RevisionEntry>,
}

impl Schema for RevisionList {
    const SCHEMA: &'static str = "flocker.revisions/1";
}

/// A definition that an update replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RevisionEntry {
    /// The revision number.
    pub number: u32,
    /// When it was replaced.
    #[serde(rename = "replaced_unix_ms")]
    pub replaced: WallTime,
    /// The name of the snapshot taken at that time, if it is still retained.
    pub snapshot: Option<String>,
    /// What a rollback to it would change.
    pub changes: Vec<FieldChange>,
}
