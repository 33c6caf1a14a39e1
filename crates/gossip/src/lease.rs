//! Leases: which node owns which volume, decided by each volume's own voters.
//!
//! ```text
//!   agent ── Leases ──▶ driver ── events ──▶ core ── commands ──▶ driver ──▶ Wire, disk, agent
//!                                     (voter, candidate, holder)
//! ```
//!
//! The core is pure; the driver owns it and does what it says. Invariants:
//! - At most one node ever holds an epoch of a volume.
//! - At most one node at a time believes its lease valid, as long as clocks run within the
//!   configured drift.
//! - A voter's epoch and configuration never fall, and nothing is announced before it is durable.
//! - No replica is elected whose missing writes span more than the lag limit.
//! - A closed epoch never has a lease again.
//! - A store that lacks changes that it once told of votes and leads no more.

pub mod config;
pub mod core;
pub mod event;
pub mod message;
pub mod record;

mod candidate;
mod driver;
mod expiry;
mod fencing;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzzing;
mod handle;
mod heartbeat;
mod holder;
mod lag;
mod outbox;
mod promotion;
mod reconfiguration;
mod release;
mod rollback_detection;
mod state;
mod table;
mod volumes;
mod voter;

pub use config::{LeaseConfig, LeaseConfigError};
pub use core::LeaseCore;
pub use driver::{LeaseDriver, StartError, start};
pub use event::{CampaignFailure, Election, Held, LeaseError, LeaseEvent, LeaseView, VolumeFacts};
pub use flocker_model::MAX_VOTERS;
pub use handle::Leases;
pub use lag::{Writes, exceeds_lag_limit};
pub use record::{Stamp, Start};

/// The former name of [`MAX_VOTERS`].
pub const MOST_VOTERS: usize = MAX_VOTERS;

#[cfg(test)]
mod invariants;
#[cfg(test)]
mod model;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
