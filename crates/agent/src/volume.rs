//! The volume controller: keeps each volume's lease, replicas and services as the map specifies, and
//! fails over when a master is lost.
//!
//! ```text
//!   triggers ─▶ queue ─▶ controller: observe ─▶ reconcile, failover ─▶ executor
//!                                    └─▶ repair (replicas and voters), once nothing else is to do
//! ```

pub mod announce;
mod backoff;
pub mod controller;
mod deposed;
mod diff;
mod election_events;
pub mod eligibility;
pub mod emptying;
pub mod executor;
mod exits;
mod failover;
pub mod fence;
mod group;
pub mod handover;
pub mod hooks;
mod lag;
pub mod log_directory;
pub mod log_prefill;
mod lost_copy;
mod members;
pub mod observe;
pub mod one_off;
pub mod pending_edits;
pub mod presence;
mod queue;
pub mod reconcile;
mod repair;
pub mod replica_gc;
pub mod rewinds;
pub mod services;
pub mod set_back;
mod sole_voter;
pub mod staging;
pub(crate) mod stamps;
pub mod storage;
pub mod trials;
mod triggers;
