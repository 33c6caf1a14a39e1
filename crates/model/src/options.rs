//! The options of a container that release 0.1 does not know. The map stores them as one JSON field,
//! so they can grow; an agent that finds an unknown option refuses the service instead of running it
//! without that option.

use std::collections::BTreeMap;

use flocker_base::ServiceId;
use serde::{Deserialize, Serialize};

use crate::Mount;

/// Mounts, Docker settings and lifecycle of a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ContainerOptions {
    /// What it mounts besides the root of its volume.
    #[serde(skip_serializing_if = "is_default")]
    pub mounts: Vec<Mount>,
    /// Set if its group began as a lone volume: content that is still in the volume's root, as after a
    /// rollback, belongs to the member of this name.
    #[serde(skip_serializing_if = "is_default")]
    pub root_member: Option<String>,
    /// Fields of the Docker Engine API's `ContainerConfig`, by their names there (`Hostname`).
    #[serde(skip_serializing_if = "is_default")]
    pub config: BTreeMap<String, serde_json::Value>,
    /// Fields of the Docker Engine API's `HostConfig`, by their names there (`ShmSize`).
    #[serde(skip_serializing_if = "is_default")]
    pub host_config: BTreeMap<String, serde_json::Value>,
    /// The platform of its image, such as `linux/amd64`.
    #[serde(skip_serializing_if = "is_default")]
    pub platform: Option<String>,
    /// Which network stack it uses.
    #[serde(skip_serializing_if = "is_default")]
    pub network_mode: NetworkMode,
    /// What happens when it exits by itself.
    #[serde(skip_serializing_if = "is_default")]
    pub restart: RestartPolicy,
    /// What the first start of each definition waits for. A failover never waits.
    #[serde(skip_serializing_if = "is_default")]
    pub depends_on: Vec<Dependency>,
    /// Whether one instance runs on every node that has Docker.
    #[serde(skip_serializing_if = "is_default")]
    pub global: bool,
    /// Whether it keeps data in a path of its node, and so can neither move nor fail over.
    #[serde(skip_serializing_if = "is_default")]
    pub pinned: bool,
}

impl ContainerOptions {
    /// Whether no option is set, so that release 0.1 can run the container.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        is_default(self)
    }
}

/// The network stack of a container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NetworkMode {
    /// Its own, with an address on a bridge.
    #[default]
    Bridge,
    /// The node's.
    Host,
    /// Its own, with loopback only.
    None,
}

/// What happens when a container exits without being asked to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RestartPolicy {
    /// It is started again.
    #[default]
    Always,
    /// Exit code 0 completes it. After any other it is started again, at most this often.
    OnFailure(Option<u32>),
    /// It is not started again until its definition changes.
    Never,
}

/// Another service that a container waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Dependency {
    /// The service.
    pub service: ServiceId,
    /// What it has to reach.
    pub condition: Condition,
}

/// The conditions of Compose's `depends_on`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Condition {
    /// It has been started.
    Started,
    /// It passes its health check.
    Healthy,
    /// It has exited with code 0.
    Completed,
}

/// For `skip_serializing_if`.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
