//! Operations on snapshots and branches: take, restore, roll back, clone, mount, export, delete and
//! scrub, and the trash for volumes.

use flocker_base::Name;

use crate::api::VolumeChanged;

pub(crate) fn changed(volume: &Name, text: String) -> VolumeChanged {
    VolumeChanged {
        volume: volume.to_string(),
        text,
        snapshot: None,
        kept: None,
        warnings: Vec::new(),
        dry_run: false,
    }
}
