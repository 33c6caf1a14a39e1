//! Agents on machines in network namespaces, each with its own Docker daemon and btrfs file system.
//! Needs root and the packages that `scripts/test packages` installs.

mod applications;
mod backup_faults;
mod bucket;
mod cases;
mod client_address;
mod commands;
mod containers;
mod dockerd;
mod drill;
mod essentials;
mod groups;
mod guarded;
mod images;
mod members;
mod moves;
mod network_changes;
mod node_settings;
mod peers;
mod plugin;
mod project;
mod protocols;
mod pulls;
mod readiness;
mod reboots;
mod redis;
mod registry;
mod remote;
mod sessions;
mod shop;
mod transfers;
