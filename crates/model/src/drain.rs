//! What a planned move or restart does with a service's open connections.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Connection draining settings. By default, database sessions are preserved across a move.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
pub struct DrainOptions {
    /// Whether database sessions are closed instead of preserved.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ends_sessions: bool,
    /// For each database user, the container path of the secret that holds its password.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub password_files: BTreeMap<String, String>,
    /// How long a move waits for long-running requests. Defaults to [`Self::DEFAULT_TIMEOUT`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u64>,
}

impl DrainOptions {
    /// How long a move waits for long requests unless the service says otherwise.
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
    /// The longest that a service may ask for.
    pub const MAX_TIMEOUT_MS: u64 = 10 * 60 * 1000;

    /// Whether nothing is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// How long a move waits for long requests.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        let limited = |millis: u64| Duration::from_millis(millis.min(Self::MAX_TIMEOUT_MS));
        self.timeout_ms.map_or(Self::DEFAULT_TIMEOUT, limited)
    }
}
