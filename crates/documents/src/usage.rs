//! The resource usage of a node or a service during the last day.

use flocker_base::{Name, WallTime};
use serde::{Deserialize, Serialize};

use super::Schema;

/// A point for each minute in which something was measured.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct UsageHistory {
    /// The oldest first.
    pub points: Vec<UsagePoint>,
    /// The nodes whose part is missing, because they did not answer.
    pub silent: Vec<Name>,
}

impl Schema for UsageHistory {
    const SCHEMA: &'static str = "flocker.usage/1";
}

/// The usage in one minute. A service's is the sum of all nodes. What was not measured is null.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct UsagePoint {
    /// The start of the minute.
    #[serde(rename = "at_unix_ms")]
    pub at: WallTime,
    /// CPU usage, in thousandths of a core.
    pub cpu_milli: Option<u64>,
    /// The memory in use.
    pub memory_bytes: Option<u64>,
    /// The used space of a node's pool, or the data in a service's volume.
    pub disk_bytes: Option<u64>,
    /// The requests and connections that the proxy has accepted.
    pub requests: Option<u64>,
    /// The lag of the slowest replica of the volumes that the node is master of, or of the service's volume.
    pub lag_ms: Option<u64>,
}

/// Whose usage is asked for.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum UsageSubject {
    /// A whole machine, by the node's name or id.
    Node(String),
    /// All instances of a service.
    Service(Name),
}
