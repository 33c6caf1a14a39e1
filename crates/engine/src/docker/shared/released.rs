//! The released forms of two types in [`flocker_model::shared`], which new code should use. They cannot be
//! re-exports: [`Probe::run`] needs a runtime, and a method must be in the crate of its type.

use std::collections::BTreeMap;

use flocker_model::{ContainerOptions, shared};
use serde::{Deserialize, Serialize};

use super::{RemoteVolume, run_probe};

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

impl Shared {
    /// The Docker label that holds it.
    pub const LABEL: &str = shared::Shared::LABEL;

    /// That of a container. `None` if its label cannot be decoded.
    #[must_use]
    pub fn of(options: &ContainerOptions) -> Option<Self> {
        let shared::Shared { paths, volumes, writes, .. } = shared::Shared::of(options)?;
        Some(Self { paths, volumes, writes })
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

impl Probe {
    /// Takes at most five seconds. Cancel safe.
    ///
    /// # Errors
    /// What is missing, as a sentence.
    pub async fn run(&self) -> Result<(), String> {
        let probe = match self.clone() {
            Self::Mount(path) => shared::Probe::Mount(path),
            Self::Server(host, ports) => shared::Probe::Server(host, ports),
        };
        run_probe(&probe).await
    }
}
