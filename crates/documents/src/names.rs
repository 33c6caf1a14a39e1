//! What the names in each project's Compose file stand for in the cluster.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::Name;
use flocker_model::{ProjectSpec, SecretName};
use serde::{Deserialize, Serialize};

use super::Schema;

/// Everything that a client needs to resolve a name in a project.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ClusterNames {
    /// The projects, ordered by name.
    pub projects: Vec<ProjectNames>,
    /// The cluster-wide names of all services.
    pub services: BTreeSet<Name>,
    /// The cluster-wide names of all volumes that are not in the trash.
    pub volumes: BTreeSet<Name>,
}

impl Schema for ClusterNames {
    const SCHEMA: &'static str = "flocker.names/1";
}

impl ClusterNames {
    /// The names that these records have. Everything that they name is taken to exist.
    #[must_use]
    pub fn of(projects: &[ProjectSpec]) -> Self {
        Self {
            projects: projects.iter().map(ProjectNames::of).collect(),
            services: projects.iter().flat_map(|spec| spec.services.values().cloned()).collect(),
            volumes: projects.iter().flat_map(|spec| spec.volumes.values().cloned()).collect(),
        }
    }
}

/// The names of one project. Each table is keyed by the names in its Compose file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ProjectNames {
    /// The project.
    pub name: Name,
    /// The directory from which it was last deployed, if the client reported it.
    pub directory: Option<String>,
    /// Its services and sets.
    pub services: BTreeMap<Name, Name>,
    /// Its volumes, including those that its file no longer has.
    pub volumes: BTreeMap<Name, VolumeLocation>,
    /// Its secrets.
    pub secrets: BTreeMap<SecretName, SecretName>,
    /// The number of its last deployment, removal, rollback or restore.
    #[serde(default)]
    pub release: Option<u32>,
}

impl ProjectNames {
    /// The names in a project's record.
    #[must_use]
    pub fn of(project: &ProjectSpec) -> Self {
        let locate = |(key, volume): (&Name, &Name)| {
            let details = project.volume_details.get(key).cloned().unwrap_or_default();
            let member = details.is_member.then(|| key.clone());
            let own = VolumeLocation::new(volume.clone(), member);
            (key.clone(), VolumeLocation { path: details.path, name: details.name, ..own })
        };
        Self {
            name: project.name.clone(),
            directory: None,
            release: None,
            services: project.services.clone(),
            volumes: project.volumes.iter().map(locate).collect(),
            secrets: project.secrets.clone(),
        }
    }
}

/// Where the data of a Compose volume is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct VolumeLocation {
    /// The replicated volume.
    pub volume: Name,
    /// The directory in that volume, if it is a group.
    pub member: Option<Name>,
    /// The relative path that the volume stands for, if it is a bind mount.
    pub path: Option<String>,
    /// Its `name`, if it has one.
    pub name: Option<Name>,
    /// The other project that it belongs to, if it does.
    pub owner: Option<Name>,
}

impl VolumeLocation {
    /// A volume, or a member of a group.
    #[must_use]
    pub const fn new(volume: Name, member: Option<Name>) -> Self {
        Self { volume, member, path: None, name: None, owner: None }
    }
}
