//! The latest measurements of this node's pool and of the volumes in it.

use std::collections::BTreeMap;
use std::sync::Mutex;

use flocker_base::VolumeId;
use flocker_base::sync::locked;
use flocker_replicate::{PoolSpace, VolumeSpace};

/// Measuring is slow, so reports read these values instead.
#[derive(Debug, Default)]
pub struct Measurements {
    pub pool: Mutex<Option<PoolSpace>>,
    pub volumes: Mutex<BTreeMap<VolumeId, VolumeSpace>>,
}

impl Measurements {
    pub fn pool(&self) -> Option<PoolSpace> {
        *locked(&self.pool)
    }

    pub fn volume(&self, volume: VolumeId) -> Option<VolumeSpace> {
        locked(&self.volumes).get(&volume).copied()
    }
}
