//! Pure placement decisions: which nodes get a volume's master, replicas and votes, and a stateless
//! service's instances, and what moves where. `eligibility` has the rules that the others share.

pub mod allocate;
pub(crate) mod colocation;
pub(crate) mod drain;
pub(crate) mod eligibility;
pub(crate) mod images;
pub(crate) mod instances;
pub(crate) mod moves;
pub(crate) mod pressure;
pub(crate) mod relays;
pub mod repair;
mod replicas;
pub(crate) mod shedding;
pub(crate) mod succession;
pub mod voters;
