//! Making a copy of a volume its master, because a person says so.

use flocker_base::{Epoch, Name};
use serde::{Deserialize, Serialize};

use super::Schema;

/// A request to promote a replica to master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PromoteRequest {
    /// The volume's name or id.
    pub volume: Name,
    /// The node whose replica is promoted. Defaults to the node that receives the request.
    pub node: Option<Name>,
    /// The former master, which the caller confirms is permanently down. Setting this forces the
    /// promotion without a quorum of voters.
    pub gone: Option<Name>,
}

/// The result of a promotion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Promoted {
    /// The volume.
    pub volume: Name,
    /// The new master.
    pub node: Name,
    /// The epoch of the new master's lease.
    pub epoch: Epoch,
    /// Whether the promotion was forced.
    pub forced: bool,
    /// The new voters, if the promotion was forced.
    #[serde(default)]
    pub voters: Vec<Name>,
    /// The service that uses the volume, if it is already serving.
    #[serde(default)]
    pub serving: Option<Name>,
}

impl Schema for Promoted {
    const SCHEMA: &'static str = "flocker.promoted/1";
}
