//! Pure placement decisions: which nodes get a volume's master, replicas and votes, and a stateless
//! service's instances.

pub mod allocate;
pub(crate) mod instances;
pub(crate) mod relays;
pub mod repair;
pub mod voters;
