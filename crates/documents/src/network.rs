//! The network between containers.

use flocker_base::Name;
use serde::{Deserialize, Serialize};

use super::Schema;

/// The cluster's address range, and the containers in it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct NetworkStatus {
    /// The range, such as `172.24.0.0/14`.
    pub range: String,
    /// The containers, ordered by service.
    pub containers: Vec<NetworkContainer>,
    /// The ranges in which traffic between nodes is not encrypted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trusted: Vec<String>,
    /// The path between each two live nodes, if any range is trusted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<NodePath>,
}

impl Schema for NetworkStatus {
    const SCHEMA: &'static str = "flocker.network-status/1";
}

/// One container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct NetworkContainer {
    /// Its service.
    pub service: String,
    /// Its node.
    pub node: String,
    /// Its IPv4 address.
    pub address: String,
    /// Whether TCP connections to its service bypass the proxy.
    pub direct: bool,
    /// Its networks.
    pub networks: Vec<String>,
}

/// Changes the range.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
#[serde(deny_unknown_fields)]
pub struct RangeRequest {
    /// A private /14.
    pub range: String,
    /// Whether containers may be restarted for it.
    #[serde(default)]
    pub restart: bool,
}

/// Trusts a range of nodes' addresses, or takes that back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
#[serde(deny_unknown_fields)]
pub struct TrustRequest {
    /// A range such as `10.0.0.0/24`.
    pub range: String,
    /// Whether it may have public addresses.
    #[serde(default)]
    pub force: bool,
    /// Whether it is no longer to be trusted.
    #[serde(default)]
    pub remove: bool,
}

/// How containers' packets travel between two nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct NodePath {
    /// The two nodes, in the order of their names.
    pub nodes: [Name; 2],
    /// Whether they use VXLAN, which is not encrypted. Otherwise they use the encrypted tunnel.
    pub vxlan: bool,
    /// Why they use the tunnel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl NodePath {
    /// The path of nodes that use VXLAN unless there is a reason not to.
    #[must_use]
    pub const fn new(nodes: [Name; 2], reason: Option<String>) -> Self {
        Self { nodes, vxlan: reason.is_none(), reason }
    }
}
