//! Requests about the members of a database cluster.

use flocker_base::Name;
use serde::{Deserialize, Serialize};

/// Replaces a member whose node is gone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ReplaceRequest {
    /// The member.
    pub service: Name,
    /// Whether it starts without data. Otherwise it starts on its newest replicated snapshot.
    pub empty: bool,
    /// Its new node, which needs a replica unless `empty` is set. Defaults to the one with the fewest other members.
    #[serde(default)]
    pub node: Option<Name>,
}

impl ReplaceRequest {
    /// A request with these values.
    #[must_use]
    pub const fn new(service: Name, empty: bool, node: Option<Name>) -> Self {
        Self { service, empty, node }
    }
}
