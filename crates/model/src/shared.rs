//! Storage that all nodes share: paths that every node has mounted, and NFS and CIFS volumes. This module
//! describes it; `flocker_engine::docker::shared` checks and mounts it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::ContainerOptions;

/// The shared storage of one container.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Shared {
    /// The paths that its node must have mounted, and whether it may write to each.
    pub paths: BTreeMap<String, bool>,
    /// Its NFS and CIFS volumes, by their paths in the container.
    pub volumes: BTreeMap<String, RemoteVolume>,
    /// Whether it may write to any of them.
    pub writes: bool,
}

/// One mount of an NFS or CIFS volume.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RemoteVolume {
    /// The volume's key in the file.
    pub key: String,
    /// The type of its file system.
    pub kind: String,
    /// The share.
    pub device: String,
    /// The name or address of its server.
    pub server: String,
    /// The mount options, if they are public.
    pub options: String,
    /// The target of the secret that has them otherwise.
    pub secret: Option<String>,
    /// The server listens on one of these TCP ports. Empty for another transport.
    pub ports: Vec<u16>,
    /// Whether Docker leaves an empty volume empty, and does not copy the image's files into it.
    pub nocopy: bool,
    /// Whether the container cannot write to it.
    pub read_only: bool,
}

impl Shared {
    /// The Docker label that holds it.
    pub const LABEL: &str = "org.flocker.shared";

    /// That of a container. `None` if its label cannot be decoded.
    #[must_use]
    pub fn of(options: &ContainerOptions) -> Option<Self> {
        let stored = options.label(Self::LABEL);
        stored.map_or_else(|| Some(Self::default()), |text| serde_json::from_str(text).ok())
    }

    /// Whether the container has none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.paths.is_empty() && self.volumes.is_empty()
    }

    /// The checks that a node must pass.
    #[must_use]
    pub fn probes(&self) -> Vec<Probe> {
        let over_tcp = self.volumes.values().filter(|volume| !volume.ports.is_empty());
        let servers =
            over_tcp.map(|volume| Probe::Server(volume.server.clone(), volume.ports.clone()));
        self.paths.keys().cloned().map(Probe::Mount).chain(servers).collect()
    }
}

/// One check of shared storage.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Probe {
    /// This path is mounted, and responds.
    Mount(String),
    /// This host accepts a connection on one of these ports.
    Server(String, Vec<u16>),
}
