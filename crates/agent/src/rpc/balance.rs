//! The messages of drains and of rebalancing under pressure.

use flocker_base::Name;
use flocker_gossip::model::Availability;
pub use flocker_placement::pressure::{Headroom, Utilization};
use serde::{Deserialize, Serialize};

/// Each is answered with a [`BalanceReport`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum BalanceRequest {
    /// Changes nothing.
    Report,
    /// Accept a service that uses this much.
    Accept(Utilization),
    /// The move that you accepted has ended.
    Finished,
}

/// How a node's drain and its load stand.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BalanceReport {
    /// Its availability, as its own map has it.
    pub availability: Availability,
    /// If it is drained, the first of what it still runs, each with why its last move failed.
    pub remaining: Vec<(Name, Option<String>)>,
    /// What it can take, if it accepts moves.
    pub headroom: Option<Headroom>,
    /// What it has decided about its pressure, if it is under any.
    pub advice: Option<String>,
}
