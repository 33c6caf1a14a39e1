//! Operations on snapshots and branches: take, restore, roll back, clone, mount, import, export, delete and
//! scrub, and the trash for volumes.

use flocker_base::Name;

mod backups;
pub(crate) mod clone;
pub(crate) mod delete;
pub(crate) mod endpoint;
pub(crate) mod export;
mod import;
pub(crate) mod members;
pub(crate) mod mount;
pub(crate) mod naming;
pub(crate) mod operations;
pub(crate) mod replica_copy;
mod restore;
pub(crate) mod scrub;
pub(crate) mod trash;
pub(crate) mod verify;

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
