//! What this node is made of: its state directory, identity, addresses, storage, Docker and control
//! plane. Nothing here knows about the reconcile loop or requests.

pub mod address;
pub(crate) mod admission;
pub mod bundle_store;
pub mod capability;
mod capacity;
pub mod certificate;
pub mod control_plane;
pub mod data_dialer;
pub mod data_thread;
pub mod detour;
pub mod disk_activity;
pub mod docker;
pub mod erasure;
mod external_ca;
pub mod host_paths;
pub mod image_store;
mod last_contact;
pub mod map_repair;
pub(crate) mod mirror_files;
pub mod outbound;
pub mod program;
pub mod proxy_config;
pub mod removed;
pub mod role;
mod seeds;
pub mod setup;
pub mod state_dir;
pub mod storage;
pub mod systemd;
pub mod trusted_paths;
pub mod usage;
