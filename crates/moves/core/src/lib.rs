//! Pure placement decisions: which nodes get a volume's master, replicas and votes, and a stateless
//! service's instances, and what moves where. `eligibility` has the rules that the others share.

#![allow(missing_docs, reason = "this crate is internal")]

pub mod allocate;
pub mod colocation;
pub mod drain;
pub mod eligibility;
pub mod host_paths;
pub mod images;
pub mod instances;
pub mod moves;
pub mod pressure;
pub mod relays;
pub mod repair;
mod replicas;
pub mod shedding;
pub mod succession;
pub mod takeover;
pub mod voters;

#[cfg(any(test, feature = "testing"))]
pub mod testing;
