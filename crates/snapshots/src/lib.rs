//! Operations on snapshots and branches: take, restore, roll back, clone, mount, import, export, delete and
//! scrub, and the trash for volumes.

#![allow(missing_docs, reason = "this crate is internal")]

use flocker_api::VolumeChanged;
use flocker_base::Name;

pub mod clone;
pub mod context;
pub mod delete;
pub mod export;
pub mod import;
pub mod members;
pub mod mount;
pub mod mounts;
pub mod naming;
pub mod operations;
pub mod replica_copy;
pub mod restore;
pub mod scrub;
mod sqlite;
pub mod trash;
pub mod verify;
pub mod volumes;

pub fn changed(volume: &Name, text: String) -> VolumeChanged {
    VolumeChanged {
        volume: volume.to_string(),
        text,
        snapshot: None,
        kept: None,
        warnings: Vec::new(),
        dry_run: false,
        containers: Vec::new(),
    }
}
