//! The replica that is moving off a nearly full disk.

use flocker_base::{BootTime, StoreId, VolumeId};

/// A replica of one of this node's volumes that is moving off a nearly full disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replacement {
    pub volume: VolumeId,
    pub from: StoreId,
    pub to: StoreId,
    pub began: BootTime,
}
