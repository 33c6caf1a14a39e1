//! The latest measurements of this node's pool and of the volumes in it.

use std::collections::BTreeMap;
use std::sync::Mutex;

use flocker_base::VolumeId;
use flocker_base::sync::locked;
use flocker_replicate::{PoolSpace, VolumeSpace};

/// Measuring is slow, so reports read these values instead.
#[derive(Debug, Default)]
pub(crate) struct Measurements {
    pub(crate) pool: Mutex<Option<PoolSpace>>,
    pub(crate) volumes: Mutex<BTreeMap<VolumeId, VolumeSpace>>,
}

impl Measurements {
    pub(crate) fn pool(&self) -> Option<PoolSpace> {
        *locked(&self.pool)
    }

    pub(crate) fn volume(&self, volume: VolumeId) -> Option<VolumeSpace> {
        locked(&self.volumes).get(&volume).copied()
    }
}
