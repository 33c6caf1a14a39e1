//! The releases and restore points of a project.

use flocker_base::Name;
use serde::{Deserialize, Serialize};

use super::{ProjectReply, Schema};

/// The reply to a deployment, with its release.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ReleaseReply {
    /// What was deployed.
    #[serde(flatten)]
    pub reply: ProjectReply,
    /// The number of the project's release after the deployment, if it has one.
    #[serde(default)]
    pub release: Option<u32>,
}

impl ReleaseReply {
    /// Adds the release to a reply.
    #[must_use]
    pub const fn new(reply: ProjectReply, release: Option<u32>) -> Self {
        Self { reply, release }
    }
}

impl Schema for ReleaseReply {
    const SCHEMA: &'static str = ProjectReply::SCHEMA;
}

/// The states that a project can return to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ProjectHistory {
    /// The project.
    pub project: Name,
    /// Its releases, newest first.
    pub releases: Vec<ReleaseEntry>,
    /// Its restore points, newest first.
    pub restore_points: Vec<RestorePointEntry>,
}

impl ProjectHistory {
    /// An empty history.
    #[must_use]
    pub const fn new(project: Name) -> Self {
        Self { project, releases: Vec::new(), restore_points: Vec::new() }
    }
}

impl Schema for ProjectHistory {
    const SCHEMA: &'static str = "flocker.history/1";
}

/// One version of all of a project's definitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ReleaseEntry {
    /// Its number. A release that has lost to a rival may have the same one.
    pub number: u32,
    /// When it was made.
    pub created_unix_ms: u64,
    /// Who made it.
    pub by: String,
    /// `deploy`, `down`, `rollback`, `restore` or `found`.
    pub cause: String,
    /// What it changed, a line for each record.
    pub changes: Vec<String>,
    /// `current`, `applying`, `failed`, `modified`, `replaced` or `lost`.
    pub state: String,
    /// For the newest release, the services that have failed or were rolled back.
    pub failed: Vec<Name>,
}

/// A snapshot of each of a project's volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RestorePointEntry {
    /// Its name.
    pub name: String,
    /// When it was taken.
    pub taken_unix_ms: u64,
    /// Who took it.
    pub by: String,
    /// Why it was taken.
    pub cause: String,
    /// The release that ran then.
    pub release: Option<u32>,
    /// Whether all snapshots are of one instant.
    pub consistent: bool,
    /// Why they are not.
    pub reason: Option<String>,
    /// How long writers were paused, in microseconds.
    pub pause_us: u64,
    /// Its volumes.
    pub volumes: Vec<Name>,
    /// The volumes whose snapshot no live node has.
    pub missing: Vec<Name>,
}
