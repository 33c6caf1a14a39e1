//! The options of a container that release 0.1 does not know. The map stores them as one JSON field,
//! so they can grow; an agent that finds an unknown option refuses the service instead of running it
//! without that option.

use std::collections::BTreeMap;

use flocker_base::{Name, ServiceId};
use serde::{Deserialize, Serialize};

use crate::{Dependency, Mount, RestartPolicy};

/// The fields of `ContainerConfig` that a service may set.
const CONFIG_FIELDS: &[&str] =
    &["Domainname", "Hostname", "Labels", "OpenStdin", "StopSignal", "Tty"];

/// The fields of `HostConfig` that a service may set. Those that fencing, volumes and routing depend on
/// (`CgroupParent`, `RestartPolicy`, `AutoRemove`, `Mounts`, `NetworkMode`, `PortBindings`) must never be here.
const HOST_CONFIG_FIELDS: &[&str] = &[
    "Annotations",
    "Binds",
    "BlkioDeviceReadBps",
    "BlkioDeviceReadIOps",
    "BlkioDeviceWriteBps",
    "BlkioDeviceWriteIOps",
    "BlkioWeight",
    "BlkioWeightDevice",
    "CapAdd",
    "CapDrop",
    "CgroupnsMode",
    "CpuCount",
    "CpuPercent",
    "CpuPeriod",
    "CpuQuota",
    "CpuRealtimePeriod",
    "CpuRealtimeRuntime",
    "CpuShares",
    "CpusetCpus",
    "CpusetMems",
    "DeviceCgroupRules",
    "DeviceRequests",
    "Devices",
    "Dns",
    "DnsOptions",
    "DnsSearch",
    "ExtraHosts",
    "GroupAdd",
    "Init",
    "IpcMode",
    "Isolation",
    "LogConfig",
    "Memory",
    "MemoryReservation",
    "MemorySwap",
    "MemorySwappiness",
    "NanoCpus",
    "OomKillDisable",
    "OomScoreAdj",
    "PidMode",
    "PidsLimit",
    "Privileged",
    "ReadonlyRootfs",
    "Runtime",
    "SecurityOpt",
    "ShmSize",
    "StorageOpt",
    "Sysctls",
    "Tmpfs",
    "UTSMode",
    "Ulimits",
    "UsernsMode",
];

/// A field of the Docker Engine API that a service may not set.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the Docker setting '{}' is not supported", .0.escape_debug())]
pub struct UnsupportedSetting(pub String);

/// Mounts, lifecycle and Docker settings of a container, and the services that it reaches by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct ContainerOptions {
    /// The mounts from the group's volume and from the deployment.
    #[serde(skip_serializing_if = "is_default")]
    pub mounts: Vec<Mount>,
    /// Set if the group was originally a plain volume. Data still in the volume's root, for example
    /// after a rollback, belongs to this member.
    #[serde(skip_serializing_if = "is_default")]
    pub root_member: Option<Name>,
    /// Whether its group's snapshot hooks run in this container.
    #[serde(skip_serializing_if = "is_default")]
    pub runs_hooks: bool,
    /// Whether the container stores data in a host path, and so cannot move or fail over.
    #[serde(skip_serializing_if = "is_default")]
    pub pinned: bool,
    /// The restart policy.
    #[serde(skip_serializing_if = "is_default")]
    pub restart: RestartPolicy,
    /// Whether the container is a job, which is complete when it exits rather than when it is
    /// ready.
    #[serde(skip_serializing_if = "is_default")]
    pub job: bool,
    /// The dependencies to wait for before the first start of each revision.
    #[serde(skip_serializing_if = "is_default")]
    pub depends_on: Vec<Dependency>,
    /// Whether one instance runs on every node that has Docker.
    #[serde(skip_serializing_if = "is_default")]
    pub global: bool,
    /// The service whose network stack it uses.
    #[serde(skip_serializing_if = "is_default")]
    pub network_of: Option<Name>,
    /// The id of the `network_of` service. Set for one start and never stored in the placement map.
    #[serde(skip_serializing_if = "is_default")]
    pub network_of_id: Option<ServiceId>,
    /// The platform of its image, such as `linux/amd64`.
    #[serde(skip_serializing_if = "is_default")]
    pub platform: Option<String>,
    /// When its image is pulled from a registry.
    #[serde(skip_serializing_if = "is_default")]
    pub pull_policy: PullPolicy,
    /// The number of seconds after which the container is considered ready even if it is not
    /// listening. Set for one start and never stored in the placement map.
    #[serde(skip_serializing_if = "is_default")]
    pub listen_within: Option<u32>,
    /// Fields of the Docker Engine API's `ContainerConfig`, by API name (such as `Hostname`).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub config: BTreeMap<String, serde_json::Value>,
    /// Fields of the Docker Engine API's `HostConfig`, by API name (such as `ShmSize`).
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub host_config: BTreeMap<String, serde_json::Value>,
    /// The network mode, if it is not the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_mode: Option<crate::NetworkMode>,
    /// The services that it reaches on any port, by host name. The agent adds those of its networks
    /// when it starts the container.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub peers: BTreeMap<String, ServiceId>,
    /// How connections are handled during a move.
    #[serde(skip_serializing_if = "crate::DrainOptions::is_empty")]
    pub drain: crate::DrainOptions,
}

/// When an image is pulled from a registry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum PullPolicy {
    /// Pull only if no node has the image.
    #[default]
    Missing,
    /// Pull at every deployment.
    Always,
    /// Never pull.
    Never,
}

impl ContainerOptions {
    /// Whether no option is set, so that release 0.1 can run the container.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// All Docker fields that a service may set.
    #[doc(hidden)]
    pub fn docker_fields() -> impl Iterator<Item = &'static str> {
        CONFIG_FIELDS.iter().chain(HOST_CONFIG_FIELDS).copied()
    }

    /// Checks that a service may set all of these Docker fields. The engine checks their types.
    ///
    /// # Errors
    /// The first field that is not allowed.
    pub fn check(&self) -> Result<(), UnsupportedSetting> {
        let sections = [(&self.config, CONFIG_FIELDS), (&self.host_config, HOST_CONFIG_FIELDS)];
        for (fields, allowed) in sections {
            if let Some(name) = fields.keys().find(|name| !allowed.contains(&name.as_str())) {
                return Err(UnsupportedSetting(name.clone()));
            }
        }
        Ok(())
    }
}

/// For `skip_serializing_if`.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_fields_are_allowed() {
        let check = |section: &str, name: &str| {
            let options = serde_json::json!({section: {name: 1}});
            serde_json::from_value::<ContainerOptions>(options).expect("options").check()
        };
        assert_eq!(check("config", "Hostname"), Ok(()));
        assert_eq!(check("host_config", "ShmSize"), Ok(()));
        for name in ["Healthcheck", "HostConfig", "Image", "ShmSize", "hostname"] {
            assert_eq!(check("config", name), Err(UnsupportedSetting(name.to_owned())));
        }
        for name in ["CgroupParent", "RestartPolicy", "AutoRemove", "Mounts", "NetworkMode"] {
            assert_eq!(check("host_config", name), Err(UnsupportedSetting(name.to_owned())));
        }
    }
}
