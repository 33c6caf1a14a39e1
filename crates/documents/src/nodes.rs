//! The documents about the cluster's nodes.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use flocker_base::{Name, StoreId, TokenId};
use serde::{Deserialize, Serialize};

use super::Schema;

/// The nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeList {
    /// The node that reported this information.
    pub viewed_from: Name,
    /// The nodes, ordered by region and name.
    pub nodes: Vec<NodeInfo>,
}

impl Schema for NodeList {
    const SCHEMA: &'static str = "flocker.nodes/1";
}

/// A node as seen by the reporting node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeInfo {
    /// The store id, which identifies the node.
    pub store: StoreId,
    /// Its name.
    pub name: Name,
    /// Its region.
    pub region: Name,
    /// Whether the node is a witness, which only votes.
    #[serde(default)]
    pub witness: bool,
    /// Whether it is cordoned or drained.
    #[serde(default, skip_serializing_if = "crate::Availability::is_active")]
    pub availability: crate::Availability,
    /// The node's membership and liveness state.
    pub state: NodeState,
    /// How long the node has been in this state, as seen by the reporting node.
    pub state_for_ms: Option<u64>,
    /// The node's Flocker version.
    pub version: Option<String>,
    /// The number of times the node's store has been started.
    pub incarnation: Option<u64>,
    /// The address of the control port.
    pub control: Option<SocketAddr>,
    /// The address of the data port.
    pub data: Option<SocketAddr>,
    /// The HTTP address of the proxy.
    pub http: Option<SocketAddr>,
    /// The storage backend for the node's volumes.
    #[serde(default)]
    pub storage: Option<Name>,
    /// Whether this is the reporting node.
    pub is_self: bool,
    /// The round-trip time from the reporting node.
    pub rtt_ms: Option<u64>,
    /// User-defined labels.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// How the node joined, if recorded.
    pub joined: Option<NodeJoined>,
    /// The node that removed it, if it was removed.
    pub removed_by: Option<Name>,
}

/// How a node joined the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeJoined {
    /// The time since the node joined.
    pub ms_ago: u64,
    /// The node that admitted it.
    pub by: Name,
    /// The join token that it used.
    pub token: TokenId,
}

/// The node's membership and liveness state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum NodeState {
    /// Seen recently.
    Live,
    /// Not seen recently.
    Suspected,
    /// Announced that it was shutting down.
    Left,
    /// Removed from the cluster.
    Removed,
    /// In the placement map, but never seen by the reporting node.
    #[serde(other)]
    Unknown,
}

/// A node and its volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeDetails {
    /// The node.
    #[serde(flatten)]
    pub node: NodeInfo,
    /// The volumes for which the node is master, holds a replica or votes.
    #[serde(default)]
    pub volumes: Vec<NodeVolume>,
    /// The reasons why removing the node requires `force`. Empty if it does not.
    #[serde(default)]
    pub removal_needs_force: Vec<String>,
    /// Other consequences of removing the node, one sentence each.
    #[serde(default)]
    pub removal_means: Vec<String>,
}

impl Schema for NodeDetails {
    const SCHEMA: &'static str = "flocker.node/1";
}

/// A node's roles for a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeVolume {
    /// The volume.
    pub volume: Name,
    /// Whether the node is its master.
    pub master: bool,
    /// Whether the node holds a replica of the volume.
    pub copy: bool,
    /// Whether the node is a voter for the volume.
    pub votes: bool,
}

/// Remove a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NodeRemove {
    /// The node's name, or its full or partial store id.
    pub node: String,
    /// Remove the node even if it is live, is a master or is a required voter.
    #[serde(default)]
    pub force: bool,
}

/// The result of removing a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeRemoved {
    /// The node's name, which can now be reused.
    pub node: Name,
    /// The node's store id, which can never rejoin.
    pub store: StoreId,
    /// The consequences of the removal, one sentence each.
    #[serde(default)]
    pub means: Vec<String>,
}

impl Schema for NodeRemoved {
    const SCHEMA: &'static str = "flocker.node-removed/1";
}

/// Change a node's labels.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NodeLabel {
    /// The node's name, or its full or partial store id.
    pub node: String,
    /// The labels to set. A `null` value removes the label.
    pub labels: BTreeMap<String, Option<String>>,
}

/// A node's labels after a change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeLabelled {
    /// The node.
    pub node: Name,
    /// All its labels.
    pub labels: BTreeMap<String, String>,
}

impl Schema for NodeLabelled {
    const SCHEMA: &'static str = "flocker.node-labels/1";
}
