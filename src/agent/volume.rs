//! The volume controller: keeps each volume's lease, replicas and services as the map specifies, and
//! fails over when a master is lost.
//!
//! ```text
//!   triggers ─▶ queue ─▶ controller: observe ─▶ reconcile, failover ─▶ executor
//!                                    └─▶ repair (replicas and voters), once nothing else is to do
//! ```

pub(crate) mod announce;
mod backoff;
pub(crate) mod controller;
mod diff;
mod election_events;
pub(crate) mod eligibility;
pub(crate) mod emptying;
pub(crate) mod executor;
mod failover;
pub(crate) mod fence;
mod group;
pub(crate) mod handover;
pub(crate) mod hooks;
mod lag;
pub(crate) mod log_directory;
mod members;
mod observe;
pub(crate) mod one_off;
pub(crate) mod pending_edits;
mod queue;
pub mod reconcile;
mod repair;
pub(crate) mod replica_gc;
pub(crate) mod services;
mod sole_voter;
pub(crate) mod staging;
pub(crate) mod storage;
mod triggers;
