//! The containers that an operation stops and starts.

use std::collections::BTreeMap;

use flocker_base::Name;
use serde::{Deserialize, Serialize};

/// What an operation does with a service's containers on one node, before it returns or in the background.
/// A restart is a stop and a start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ContainerChange<N = Name> {
    /// The service.
    pub service: Name,
    /// The node.
    pub node: N,
    /// How many containers are stopped.
    pub stops: u16,
    /// How many containers are started.
    pub starts: u16,
}

impl<N: Clone + Ord> ContainerChange<N> {
    /// One entry for each service and node at which anything happens, ordered by their names.
    #[must_use]
    pub fn sum(changes: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut sums = BTreeMap::new();
        for change in changes.into_iter().filter(|change| change.stops > 0 || change.starts > 0) {
            sums.entry((change.service.clone(), change.node.clone()))
                .and_modify(|sum: &mut Self| {
                    sum.stops = sum.stops.saturating_add(change.stops);
                    sum.starts = sum.starts.saturating_add(change.starts);
                })
                .or_insert(change);
        }
        sums.into_values().collect()
    }
}
