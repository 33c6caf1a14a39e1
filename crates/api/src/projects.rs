//! Requests and replies about Compose projects.

use std::collections::BTreeMap;

use flocker_base::Name;
use flocker_manifest::project::Project;
use flocker_model::ProjectSpec;
use serde::{Deserialize, Serialize};

use super::Schema;
use super::requests::DeployReply;
use super::services::PlanReply;

/// Deploy a project, or plan its deployment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProjectRequest {
    /// The project, with the names of its Compose file.
    pub project: Project,
    /// Report what would change, and change nothing.
    #[serde(default)]
    pub plan: bool,
    /// Remove the project's services that the file no longer has.
    #[serde(default)]
    pub remove_orphans: bool,
    /// Whether to take over records of the same name that belong to no project. Without a value they
    /// are adopted unless they seem to be another application's.
    #[serde(default)]
    pub adopt: Option<bool>,
}

/// The reply to a [`ProjectRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectReply {
    /// The mesh's name of each service in the request, by its name in the file.
    pub services: BTreeMap<Name, Name>,
    /// Which services move together, and which cannot move, a sentence each.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The changes, under the mesh's names.
    pub outcome: ProjectOutcome,
}

impl Schema for ProjectReply {
    const SCHEMA: &'static str = "flocker.project-deploy/1";
}

/// What was done, or what would be done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProjectOutcome {
    /// The project was deployed.
    Deployed(DeployReply),
    /// The request asked for a plan.
    Planned(PlanReply),
    /// Nothing was changed yet, because these images are still being fetched. Send the request again.
    Fetching(Vec<String>),
}

/// The projects of the mesh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectList {
    /// Ordered by name.
    pub projects: Vec<ProjectSpec>,
}

impl Schema for ProjectList {
    const SCHEMA: &'static str = "flocker.projects/1";
}

/// Remove a project's services and routes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DownRequest {
    /// The project.
    pub project: Name,
    /// Also move its volumes to the trash.
    #[serde(default)]
    pub volumes: bool,
}
