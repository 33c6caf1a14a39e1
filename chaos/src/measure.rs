//! Measures agents beside peers in one run, and gives the ratios: their gossip beside `serf`'s (below),
//! how soon another takes over beside etcd and ZooKeeper ([`takeover`]), how fast volumes are copied beside
//! `btrfs send`, `syncoid` and `rsync` ([`storage`]), and what clients notice of a move beside Docker's own stop
//! and start ([`moves`]). Two have no peer:
//! [`saturated`] sees whether leases hold on a machine that replication keeps busy, [`volumes`] what
//! thousands of volumes cost that are at rest. Nothing is judged by absolute times,
//! and nothing is changed outside its own folder and namespaces.
//!
//! ```text
//!   bin/measure ─▶ run ─▶ host (ours)  in a network and process namespace ─▶ `flocker up` x N
//!                   │ └─▶ host (serf)  in another                         ─▶ `serf agent` x N
//!                   └───▶ figures ─▶ table, JSON
//! ```
//!
//! Both meshes live at the same time and are asked in turns, so that what else the machine does
//! falls on both. Each has a loopback interface of its own, whose counters are then its traffic.
//! When a host ends, however it ends, the kernel ends everything in its namespace.

pub mod agents;
pub mod costs;
pub mod host;
pub mod load;
pub mod moves;
pub mod namespace;
pub mod report;
pub mod rounds;
pub mod run;
pub mod said;
pub mod saturated;
pub mod storage;
pub mod takeover;
pub mod volumes;

pub use crate::stats::{self as figures, ms};
