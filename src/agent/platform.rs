//! The parts of a machine that a simulation replaces.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use flocker_agent::node::program::ProgramRunner;
use flocker_agent::service::deadlines::OpenEngine;
use flocker_base::{Clock, SystemClock};
use flocker_floating::interfaces::Interfaces;
use flocker_gossip::map::free_space::Disk;
use flocker_gossip::membership::View;
use flocker_proxy::{Admission, RouteLookup};
use flocker_replicate::Backend;
use flocker_restic::BackupStore;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// What an agent runs on. The default is the real machine.
#[non_exhaustive]
pub struct Platform {
    /// The node's clocks.
    pub clock: Arc<dyn Clock>,
    /// Replaces the storage that the options name.
    pub backend: Option<Arc<dyn Backend>>,
    /// Replaces processes and containers. The node then has no container network.
    pub engine: Option<OpenEngine>,
    /// Reports the free space of the state directory.
    pub state_disk: Option<Arc<dyn Disk>>,
    /// Replaces restic.
    pub backup_store: Option<Arc<dyn BackupStore>>,
    /// Replaces users' commands, `nsupdate` and `lego`.
    pub programs: Option<Arc<dyn ProgramRunner>>,
    /// Replaces the network interfaces that floating addresses are put on.
    pub interfaces: Option<Arc<dyn Interfaces>>,
    /// Gets a view of the proxy's routes, for a simulation that has no TCP.
    pub route_lookup: Option<Arc<OnceLock<RouteLookup>>>,
    /// Gets what the proxy asks before it connects a client, for the same purpose.
    pub admission: Option<Arc<OnceLock<Arc<dyn Admission>>>>,
    /// The directory in which the agent looks for services' host paths.
    pub(crate) host_root: PathBuf,
    /// Stops the agent as SIGTERM does.
    pub shutdown: CancellationToken,
    #[cfg(test)]
    pub(crate) members: Option<watch::Receiver<Arc<View>>>,
}

impl Platform {
    /// The members as the agent's tasks see them. Unit tests can replace them.
    pub(crate) fn member_view(
        &self,
        real: &watch::Receiver<Arc<View>>,
    ) -> watch::Receiver<Arc<View>> {
        #[cfg(test)]
        let real = self.members.as_ref().unwrap_or(real);
        real.clone()
    }
}

impl Default for Platform {
    fn default() -> Self {
        Self {
            clock: Arc::new(SystemClock),
            backend: None,
            engine: None,
            state_disk: None,
            backup_store: None,
            programs: None,
            interfaces: None,
            route_lookup: None,
            admission: None,
            host_root: "/".into(),
            shutdown: CancellationToken::new(),
            #[cfg(test)]
            members: None,
        }
    }
}
