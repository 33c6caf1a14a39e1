//! Agents on machines in network namespaces, each with its own Docker daemon and btrfs file system.
//! Needs root and the packages that `scripts/test packages` installs.

mod containers;
mod dockerd;
mod guarded;
mod moves;
mod peers;
mod plugin;
mod protocols;
mod redis;
mod shop;
