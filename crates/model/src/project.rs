//! A project: one Compose application, and the mesh's records that belong to it.
//!
//! Services, volumes and secrets keep one flat name space in the map. A project maps its own names to
//! the mesh's, so adopting a service into a project restarts nothing.

use std::collections::BTreeMap;

use flocker_base::Name;
use serde::{Deserialize, Serialize};

use crate::{Endpoints, SecretName};

/// A project as the map has it. Each table leads from a name in the Compose file to the mesh's name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectSpec {
    /// Its name: the record's key.
    pub name: Name,
    /// Its services. Of a set, this is the set's name.
    pub services: BTreeMap<Name, Name>,
    /// The networks and published ports of its containers, by their names in the file.
    #[serde(default)]
    pub endpoints: BTreeMap<Name, Endpoints>,
    /// Its volumes.
    pub volumes: BTreeMap<Name, Name>,
    /// Its secrets.
    pub secrets: BTreeMap<SecretName, SecretName>,
}
