//! A project: one Compose application, and the mesh's records that belong to it.
//!
//! Services, volumes and secrets keep one flat name space in the map. A project maps its own names to
//! the mesh's, so adopting a service into a project restarts nothing.

use std::collections::BTreeMap;

use flocker_base::Name;
use serde::{Deserialize, Serialize};

use crate::{BundleId, Endpoints, SecretName};

/// A project as stored in the placement map. Each table maps names in the Compose file to
/// cluster-wide names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ProjectSpec {
    /// Its name: the record's key.
    pub name: Name,
    /// The project's services. For a set, the value is the set's name.
    pub services: BTreeMap<Name, Name>,
    /// The networks and published ports of its containers, by their names in the file.
    #[serde(default)]
    pub endpoints: BTreeMap<Name, Endpoints>,
    /// The project's volumes. Members of a group map to the same volume.
    pub volumes: BTreeMap<Name, Name>,
    /// Details of the volumes other than plain named volumes.
    #[serde(default)]
    pub volume_details: BTreeMap<Name, ProjectVolume>,
    /// For each service, the `VOLUME` paths of its image that are kept.
    #[serde(default)]
    pub image_volumes: BTreeMap<Name, Vec<String>>,
    /// Its secrets.
    pub secrets: BTreeMap<SecretName, SecretName>,
    /// The project that this one was cloned from.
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

/// The location and origin of a project's volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ProjectVolume {
    /// Whether it is a directory in a volume group, named after its key.
    pub is_member: bool,
    /// Whether it was the whole volume before the volume became a group.
    pub was_root: bool,
    /// The local files that were last deployed for it.
    pub seed: Option<BundleId>,
    /// The relative path that the volume represents.
    pub path: Option<String>,
    /// The name by which other projects refer to it.
    pub name: Option<Name>,
    /// Whether the project only uses it, and never removes it.
    pub external: bool,
}
