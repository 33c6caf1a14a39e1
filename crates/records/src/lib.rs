//! What the map says of services and volumes. Every function is pure: it reads a view of the map, and returns an
//! answer or the edits to make.
//!
//! | module | responsibility |
//! |---|---|
//! | `annotations` | typed keys for the values that the released records have no field for |
//! | `lifecycle`, `updates`, `instance` | whether a service is to run, how far its update has come, and the life of one instance |
//! | `trials` | what becomes of the data when an update fails |
//! | `history` | which snapshots and branches were deleted, and which only one node has |
//! | `spec_hash`, `held_secrets` | what a service is wanted as, and which values of its secrets it reads |
//! | `ensembles`, `groups`, `generations`, `primaries`, `mirrors` | services that replicate one another or share a volume |
//! | `route_changes` | which rules to store with a change of routes, and what to tell the user |
//! | `view`, `directory`, `isolation` | sites, networks, and which service reaches which |

#![allow(missing_docs, reason = "this crate is internal")]

pub mod annotations;
pub mod directory;
pub mod docker_stops;
pub mod ensembles;
pub mod generations;
pub mod groups;
pub mod held_secrets;
pub mod history;
pub mod host_paths;
pub mod images;
pub mod instance;
pub mod isolation;
pub mod lifecycle;
pub mod local_data;
pub mod lost_copies;
pub mod mirrors;
pub mod nodes;
pub mod primaries;
pub mod projects;
pub mod pulls;
pub mod restores;
pub mod rewinds;
pub mod route_changes;
pub mod saved_secrets;
pub mod shared_storage;
pub mod singletons;
pub mod spec_hash;
pub mod startup;
pub mod trials;
pub mod updates;
pub mod view;
