//! Which volumes Docker's own containers use on this node, through the volume plugin.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use anyhow::Result;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{Name, VolumeId};
use flocker_engine::outsiders;
use flocker_gossip::model::VolumeSpec;
use flocker_protocol::config::UpOptions;
use flocker_replicate::{Backend, Quiesce};

mod mounts;
pub mod names;
mod quiesce;

use mounts::Mounts;
use quiesce::Users;

/// This node's volumes as its Docker has them.
#[derive(Debug)]
pub struct DockerVolumes {
    /// Where Docker looks for it, if it is to.
    pub socket: Option<PathBuf>,
    /// Where Docker itself listens.
    pub docker: PathBuf,
    pub mounts: Arc<Mounts>,
    /// Has the mount points of the snapshots that containers read.
    pub snapshots: PathBuf,
    /// The guard's folder.
    guard: PathBuf,
}

impl DockerVolumes {
    /// With what an earlier agent has noted in this folder.
    pub fn open(options: &UpOptions, folder: &Path) -> Result<Self> {
        let guard = folder.join("guard");
        // An agent that died may have held some.
        outsiders::let_go(&guard);
        let (socket, docker) = (options.plugin.clone(), options.docker.clone());
        let snapshots = std::path::absolute(folder)?.join("docker-snapshots");
        Ok(Self { socket, docker, mounts: Arc::new(Mounts::open(folder)?), snapshots, guard })
    }

    /// How to hold still whatever Docker runs with the volume.
    pub fn users(&self, backend: &Arc<dyn Backend>, volume: VolumeId) -> Arc<dyn Quiesce> {
        Arc::new(Users {
            mounts: Arc::clone(&self.mounts),
            backend: Arc::clone(backend),
            volume,
            guard: self.guard.clone(),
            held: Mutex::default(),
        })
    }

    /// Forgets those of these mounts that no container has. Docker does not repeat an unmount that it could not
    /// deliver. None of them may belong to a container that is about to start. Blocks.
    pub fn forget_lost_mounts(
        &self,
        backend: &dyn Backend,
        mounts: BTreeMap<VolumeId, Vec<String>>,
    ) -> Result<()> {
        for (volume, ids) in mounts {
            let live = backend.live(volume).ok().flatten();
            if live.is_some_and(|live| matches!(outsiders::is_mounted(&live), Ok(false))) {
                self.mounts.forget(volume, &ids)?;
            }
        }
        Ok(())
    }

    /// Whether Docker has the volume mounted here.
    pub fn has_mounted(&self, volume: VolumeId) -> bool {
        self.mounts.count(volume) > 0
    }

    /// The same, whenever it is asked.
    pub(crate) fn watch_mounts(&self, volume: VolumeId) -> impl Fn() -> bool + use<> {
        let mounts = Arc::clone(&self.mounts);
        move || mounts.count(volume) > 0
    }

    /// Refuses what a volume is not for while Docker has it mounted here.
    pub fn unused(&self, node: &Name, volume: &VolumeSpec) -> Result<(), ApiError> {
        if !self.has_mounted(volume.id) {
            return Ok(());
        }
        let docker = names::to_docker(&volume.name);
        let text = format!("volume {docker} is used by a container that Docker runs on {node}");
        Err(ApiError::new(ErrorCode::Busy, text).hint(format!(
            "stop the container first: 'docker ps --filter volume={docker}' on {node} lists it"
        )))
    }
}
