//! The volume controller: keeps each volume's lease, replicas and service as the map specifies, and
//! fails over when a master is lost.

pub(crate) mod announce;
pub mod failover;
