//! The network between containers.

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
