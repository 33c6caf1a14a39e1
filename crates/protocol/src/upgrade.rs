//! What `flocker upgrade` asks the new binary about a node's map, and its answer. The answer has no private value.

use std::collections::{BTreeMap, BTreeSet};

use flocker_api::Schema;
use flocker_base::Name;
use flocker_manifest::RouteDraft;
use flocker_manifest::project::Project;
use flocker_manifest::route::rules::Rule;
use flocker_model::{RestartPolicy, SecretUse};
use serde::{Deserialize, Serialize};

/// What the map does not tell.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    pub files: Vec<ProjectFile>,
    /// The rules that the running agent enforces, by URL.
    pub rules: BTreeMap<String, Rule>,
}

/// The parts of a project's Compose file whose next deployment may act differently. A cluster does not store the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectFile {
    pub name: Name,
    pub routes: Vec<RouteDraft>,
    /// By service.
    pub secrets: BTreeMap<Name, Vec<SecretUse>>,
    /// By service. Release 0.5 has stored none for a service with several instances.
    pub restart_policies: BTreeMap<Name, RestartPolicy>,
    /// The services of inactive profiles, of which it says nothing.
    pub disabled_services: Vec<Name>,
}

impl From<Project> for ProjectFile {
    fn from(project: Project) -> Self {
        let drafts = project.deployment.services.iter();
        let restart_policies = drafts
            .map(|service| (service.name.clone(), service.engine.options().restart))
            .collect();
        let services = project.deployment.services.into_iter();
        Self {
            name: project.name,
            routes: project.deployment.routes,
            secrets: services.map(|service| (service.name, service.secrets)).collect(),
            restart_policies,
            disabled_services: project.disabled_services,
        }
    }
}

/// What this release does differently from 0.5.0 in one cluster. Routes are given as URLs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Effects {
    /// The routes that the next deployment of their file removes.
    pub deleted_routes: BTreeSet<String>,
    /// The routes that get a restriction from a route above them, with the upgrade.
    pub inheriting_routes: BTreeSet<String>,
    /// The added routes that get their service's restrictions, with the next deployment.
    pub restricted_added_routes: BTreeSet<String>,
    pub ssh_routes: BTreeSet<String>,
    /// The services whose secrets get another owner or mode, with the next deployment.
    pub services_with_other_secrets: BTreeSet<String>,
    /// The routes and services that could be among the above, but whose file was not given.
    pub not_compared: BTreeSet<String>,
    /// The services that are not started again after an error, a failover or a reboot.
    pub tasks: BTreeSet<String>,
    /// The services without a volume that get a lease.
    pub singletons: BTreeSet<String>,
    /// The HTTP servers without a health check in their file that 0.5.0 probed after each start.
    pub probed: BTreeSet<String>,
    /// The projects that are clones.
    pub clones: BTreeSet<String>,
}

impl Schema for Effects {
    const SCHEMA: &'static str = "flocker.upgrade-effects/1";
}
