//! A project: one Compose application, with the mesh's records that belong to it and its networks.
//!
//! Services, volumes and secrets keep one flat name space in the map. A project maps its own names to
//! those records, so joining a project, gaining an alias or publishing a port restarts nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use flocker_base::{Name, ServiceId, VolumeId};
use serde::{Deserialize, Serialize};

use crate::{BundleId, SecretName, is_default};

/// A project as the map has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectSpec {
    /// Its name: the record's key.
    pub name: Name,
    /// Its services, by their names in the Compose file.
    #[serde(default)]
    pub services: BTreeMap<String, ProjectService>,
    /// Its volumes, by their names in the Compose file.
    #[serde(default)]
    pub volumes: BTreeMap<String, ProjectVolume>,
    /// Its secrets: the mesh's name for each name in the Compose file.
    #[serde(default)]
    pub secrets: BTreeMap<SecretName, SecretName>,
}

/// A service of a project.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProjectService {
    /// Its record, or one for each member if it is a set.
    pub ids: Vec<ServiceId>,
    /// How it is reached.
    #[serde(skip_serializing_if = "is_default")]
    pub endpoints: Endpoints,
}

/// How a service is reached: by name from its networks, and by port from outside.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Endpoints {
    /// Its networks, with all the lower-case names that it has in each. Network names are mesh-wide, as
    /// Compose's are engine-wide: `shop_default`, or the plain name of an external one.
    #[serde(skip_serializing_if = "is_default")]
    pub networks: BTreeMap<String, BTreeSet<String>>,
    /// Names that only this service uses for others of its project (`links`): alias to Compose name.
    #[serde(skip_serializing_if = "is_default")]
    pub links: BTreeMap<String, String>,
    /// The ports that every node publishes for it.
    #[serde(skip_serializing_if = "is_default")]
    pub ports: Vec<PublishedPort>,
}

/// A range of ports of every node that leads to a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The address to listen on; all of the node's without one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_ip: Option<IpAddr>,
    /// The node's first port.
    pub published: u16,
    /// The container's first port.
    pub target: u16,
    /// How many consecutive ports, at least one.
    pub count: u16,
    /// TCP or UDP.
    pub transport: Transport,
}

/// The transport protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Transport {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// A volume of a project.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProjectVolume {
    /// The replicated volume that holds it.
    pub id: VolumeId,
    /// Its entry in that volume's root, if that is a group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// The local files that it was populated from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seed: Option<BundleId>,
    /// Whether the project only uses it, and never removes it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub external: bool,
}
