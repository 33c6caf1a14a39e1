//! What a move would do with a service's open connections.

use serde::{Deserialize, Serialize};

use crate::requests::Forecast;
use crate::{ContainerChange, Schema};

/// What happens to a connection during a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum ConnectionOutcome {
    /// It stays open, unless the server reports state that cannot be restored.
    Carried,
    /// The move waits for its request or transaction.
    Awaited,
    /// It is closed when it is idle.
    Ended,
}

/// Connections that have the same outcome for the same reason.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ConnectionGroup {
    /// The destination service.
    pub service: String,
    /// `postgres`, `mysql`, `redis`, `http` or `other`.
    pub protocol: String,
    /// The number of connections.
    pub count: usize,
    /// What happens to the connections.
    pub outcome: ConnectionOutcome,
    /// The reason.
    pub reason: String,
}

impl ConnectionGroup {
    /// So many connections of a service, with their outcome and its reason.
    #[must_use]
    pub fn new(
        service: &str,
        protocol: &str,
        count: usize,
        (outcome, reason): (ConnectionOutcome, &str),
    ) -> Self {
        let [service, protocol, reason] = [service, protocol, reason].map(str::to_owned);
        Self { service, protocol, count, outcome, reason }
    }
}

/// A [`Forecast`] with the open connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MovePreview {
    /// What the move would take.
    #[serde(flatten)]
    pub forecast: Forecast,
    /// `None` if the master runs release 0.1.
    #[serde(default)]
    pub connections: Option<Vec<ConnectionGroup>>,
    /// The containers that are stopped or started, also in the background.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<ContainerChange>,
    /// Further explanations, one sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

impl Schema for MovePreview {
    const SCHEMA: &'static str = Forecast::SCHEMA;
}
