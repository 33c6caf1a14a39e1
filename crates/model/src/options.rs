//! The options of a container that release 0.1 does not know. The map stores them as one JSON field,
//! so they can grow; an agent that finds an unknown option refuses the service instead of running it
//! without that option.

use std::collections::BTreeMap;

use flocker_base::ServiceId;
use serde::{Deserialize, Serialize};

/// Docker settings of a container, and the services that it reaches by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ContainerOptions {
    /// Fields of the Docker Engine API's `ContainerConfig`, by their names there (`Hostname`).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub config: BTreeMap<String, serde_json::Value>,
    /// Fields of the Docker Engine API's `HostConfig`, by their names there (`ShmSize`).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub host_config: BTreeMap<String, serde_json::Value>,
    /// The services that it reaches on any TCP port, by host name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub peers: BTreeMap<String, ServiceId>,
}

impl ContainerOptions {
    /// Whether no option is set, so that release 0.1 can run the container.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}
