//! A project: one Compose application, and the mesh's records that belong to it.
//!
//! Services, volumes and secrets keep one flat name space in the map. A project maps its own names to
//! the mesh's, so adopting a service into a project restarts nothing.

use std::collections::BTreeMap;

use flocker_base::Name;
use serde::{Deserialize, Serialize};

use crate::{BundleId, Endpoints, SecretName};

/// A project as the map has it. Each table leads from a name in the Compose file to the mesh's name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ProjectSpec {
    /// Its name: the record's key.
    pub name: Name,
    /// Its services. Of a set, this is the set's name.
    pub services: BTreeMap<Name, Name>,
    /// The networks and published ports of its containers, by their names in the file.
    #[serde(default)]
    pub endpoints: BTreeMap<Name, Endpoints>,
    /// Its volumes. The members of a group lead to the same volume.
    pub volumes: BTreeMap<Name, Name>,
    /// More about those of its volumes that are not plain ones.
    #[serde(default)]
    pub volume_details: BTreeMap<Name, ProjectVolume>,
    /// For each service, the `VOLUME` paths of its image that are kept.
    #[serde(default)]
    pub image_volumes: BTreeMap<Name, Vec<String>>,
    /// Its secrets.
    pub secrets: BTreeMap<SecretName, SecretName>,
    /// The project that it is a clone of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloned_from: Option<Name>,
}

impl ProjectSpec {
    /// A project that has nothing yet.
    #[must_use]
    pub const fn new(name: Name) -> Self {
        Self {
            name,
            services: BTreeMap::new(),
            endpoints: BTreeMap::new(),
            volumes: BTreeMap::new(),
            volume_details: BTreeMap::new(),
            image_volumes: BTreeMap::new(),
            secrets: BTreeMap::new(),
            cloned_from: None,
        }
    }
}

/// Where a volume of a project is kept, and where it came from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ProjectVolume {
    /// Whether it is a directory of a group, named after its key.
    pub is_member: bool,
    /// Whether it was the whole volume before that became a group.
    pub was_root: bool,
    /// The local files that were last deployed for it.
    pub seed: Option<BundleId>,
    /// The relative path that it stands for.
    pub path: Option<String>,
    /// The name by which other projects refer to it.
    pub name: Option<Name>,
    /// Whether the project only uses it, and never removes it.
    pub external: bool,
}
