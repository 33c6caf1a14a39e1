//! The settings that the control plane is started with.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use flocker_base::{Clock, Name, VolumeId};
use flocker_gossip::control::Handler;
use flocker_gossip::lease::LeaseConfig;
use flocker_gossip::map::free_space::Disk;
use flocker_gossip::map::quarantine::QuarantineConfig;

use super::address::Advertised;
use super::docker::DockerStatus;

/// What the control plane is made from.
pub(crate) struct Setup {
    pub(crate) bind: SocketAddr,
    pub(crate) advertised: Advertised,
    pub(crate) http: Option<SocketAddr>,
    pub(crate) zone: Option<Name>,
    pub(crate) witness: bool,
    /// The volumes on its disk. Only listed for a witness.
    pub(crate) stored: Vec<VolumeId>,
    /// Where volumes are: its disk is part of the node's capacity.
    pub(crate) folder: PathBuf,
    /// The kind of storage that they are on.
    pub(crate) storage: Name,
    pub(crate) quarantine: QuarantineConfig,
    pub(crate) state_disk: Option<Arc<dyn Disk>>,
    pub(crate) leases: LeaseConfig,
    pub(crate) answers: Arc<dyn Handler>,
    /// Whether containers can run here is told to the mesh.
    pub(crate) containers: Arc<DockerStatus>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) seeds: [u64; 2],
}
