//! The options of a container that release 0.1 does not know. The map stores them as one JSON field,
//! so they can grow; an agent that finds an unknown option refuses the service instead of running it
//! without that option.

use std::collections::BTreeMap;

use flocker_base::ServiceId;
use serde::{Deserialize, Serialize};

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
    /// Its network stack, if that is not an ordinary one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_mode: Option<crate::NetworkMode>,
    /// The services that it reaches on any port, by host name. The agent adds those of its networks when
    /// it starts the container.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub peers: BTreeMap<String, ServiceId>,
}

impl ContainerOptions {
    /// Whether no option is set, so that release 0.1 can run the container.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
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
