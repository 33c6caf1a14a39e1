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
pub struct Setup {
    pub bind: SocketAddr,
    pub advertised: Advertised,
    pub http: Option<SocketAddr>,
    pub zone: Option<Name>,
    pub witness: bool,
    /// The volumes on its disk. Only listed for a witness.
    pub stored: Vec<VolumeId>,
    /// Where volumes are: its disk is part of the node's capacity.
    pub folder: PathBuf,
    /// The kind of storage that they are on.
    pub storage: Name,
    pub quarantine: QuarantineConfig,
    pub state_disk: Option<Arc<dyn Disk>>,
    pub leases: LeaseConfig,
    pub answers: Arc<dyn Handler>,
    /// Whether containers can run here is told to the mesh.
    pub containers: Arc<DockerStatus>,
    pub clock: Arc<dyn Clock>,
    pub seeds: [u64; 2],
}
