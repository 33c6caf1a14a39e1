//! Cordoning, draining and rebalancing.

use flocker_base::Name;
use serde::{Deserialize, Serialize};

pub use flocker_model::{Availability, RebalanceMode};

use super::Schema;
use super::containers::ContainerChange;
use super::error::ApiError;
use super::requests::Progress;

/// A change of where services run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum PlacementRequest {
    /// Sets the availability of nodes. A drain waits until they are empty.
    Mark(MarkRequest),
    /// Evens out the number of volumes with services that the nodes of each region are master of.
    Rebalance {
        /// Only list the moves.
        #[serde(default)]
        dry_run: bool,
    },
    /// Sets the cluster's mode.
    SetMode(RebalanceMode),
    /// Lists the containers that an upgrade would stop and start, and changes nothing.
    PlanUpgrade {
        /// The nodes' names or ids, in the order of their upgrades.
        nodes: Vec<String>,
    },
}

/// Sets the availability of nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct MarkRequest {
    /// Their names or ids.
    pub nodes: Vec<String>,
    /// The new availability.
    pub availability: Availability,
    /// Only list the moves and obstacles.
    #[serde(default)]
    pub dry_run: bool,
    /// Drain although something cannot move.
    #[serde(default)]
    pub partial: bool,
    /// How long to wait for the nodes to be empty. The drain continues after that.
    #[serde(default)]
    pub within_ms: u64,
}

/// What was done, or would be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlacementReport {
    /// The outcome in one sentence.
    pub summary: String,
    /// The moves.
    pub moves: Vec<PlannedMove>,
    /// What cannot move or did not, and why. The operation is incomplete if there is any.
    pub obstacles: Vec<String>,
    /// Further explanations.
    pub notes: Vec<String>,
    /// The containers that are stopped or started, also in the background.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<ContainerChange>,
}

impl Schema for PlacementReport {
    const SCHEMA: &'static str = "flocker.placement/1";
}

/// A move of a volume with its services.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlannedMove {
    /// One of the volume's services, or the volume if it has none.
    pub name: Name,
    /// Its master before.
    pub from: Name,
    /// Its master after.
    pub to: Name,
    /// Whether that node had a replica already.
    pub has_replica: bool,
    /// Why it moves.
    pub reason: String,
}

/// A line of the answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum PlacementEvent {
    /// Progress.
    Step(Progress),
    /// The last line.
    Done(PlacementReport),
    /// The last line of a request that failed.
    Failed(ApiError),
}

impl Schema for PlacementEvent {
    const SCHEMA: &'static str = "flocker.placement-event/1";
}
