//! Requests and replies about Compose projects.

use std::collections::BTreeMap;

use flocker_base::Name;
use flocker_manifest::SecretValue;
use flocker_manifest::project::Project;
use flocker_model::ProjectSpec;
use serde::{Deserialize, Serialize};

use super::Schema;
use super::requests::DeployReply;
use super::services::PlanReply;

/// Deploy a project, or plan its deployment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ProjectRequest {
    /// The project, using the names in its Compose file.
    pub project: Project,
    /// Report the changes without applying them.
    #[serde(default)]
    pub plan: bool,
    /// Remove the project's services that are no longer in the file.
    #[serde(default)]
    pub remove_orphans: bool,
    /// Whether to adopt records with the same name that belong to no project. By default they are
    /// adopted unless they appear to belong to another application.
    #[serde(default)]
    pub adopt: Option<bool>,
    /// Start on clones of another project's volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clone_from: Option<CloneSource>,
    /// The user's login for each registry, as JSON: `username` and `password`, or `identitytoken`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub logins: BTreeMap<String, SecretValue>,
    /// Store these logins as cluster secrets. Otherwise they are used only for this deployment's
    /// pulls.
    #[serde(default)]
    pub keep_logins: bool,
}

impl ProjectRequest {
    /// A deployment of this project, without options.
    #[must_use]
    pub const fn new(project: Project) -> Self {
        Self {
            project,
            plan: false,
            remove_orphans: false,
            adopt: None,
            clone_from: None,
            logins: BTreeMap::new(),
            keep_logins: false,
        }
    }
}

/// The project whose volumes are cloned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct CloneSource {
    /// Its name.
    pub project: Name,
    /// A time or age that selects a snapshot of each volume. Defaults to the newest snapshot.
    #[serde(default)]
    pub at: Option<String>,
    /// Let a new clone reach other projects and the outside.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_network: bool,
    /// Let a new clone run its scheduled jobs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_schedules: bool,
}

impl CloneSource {
    /// The source of an isolated clone.
    #[must_use]
    pub const fn new(project: Name, at: Option<String>) -> Self {
        Self { project, at, allow_network: false, allow_schedules: false }
    }
}

/// The reply to a [`ProjectRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ProjectReply {
    /// The cluster-wide name of each service in the request, keyed by its name in the file.
    pub services: BTreeMap<Name, Name>,
    /// Notes on which services move together and which cannot move, one sentence each.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The changes, using cluster-wide names.
    pub outcome: ProjectOutcome,
}

impl Schema for ProjectReply {
    const SCHEMA: &'static str = "flocker.project-deploy/1";
}

/// What was done, or what would be done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ProjectOutcome {
    /// The project was deployed.
    Deployed(DeployReply),
    /// The request asked for a plan.
    Planned(PlanReply),
    /// Nothing was changed yet, because these images are still being fetched or, without any,
    /// because deployments of other projects are ahead. Send the request again.
    Fetching(Vec<String>),
}

/// The projects in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ProjectList {
    /// Ordered by name.
    pub projects: Vec<ProjectSpec>,
}

impl Schema for ProjectList {
    const SCHEMA: &'static str = "flocker.projects/1";
}

/// Remove a project's services and routes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct DownRequest {
    /// The project.
    pub project: Name,
    /// Also move its volumes to the trash.
    #[serde(default)]
    pub volumes: bool,
    /// Remove everything of the project: also bind mounts' data, secrets, releases and its record. It is no
    /// error if there is no such project.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub purge: bool,
}
