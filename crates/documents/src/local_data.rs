//! Data that containers have written outside their volumes.

use flocker_base::Name;
use serde::{Deserialize, Serialize};

use super::Schema;

/// The containers with data outside their volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct LocalDataList {
    /// One entry for each service and node.
    pub containers: Vec<LocalData>,
}

impl Schema for LocalDataList {
    const SCHEMA: &'static str = "flocker.local-data/1";
}

impl FromIterator<LocalData> for LocalDataList {
    fn from_iter<T: IntoIterator<Item = LocalData>>(containers: T) -> Self {
        Self { containers: containers.into_iter().collect() }
    }
}

/// A container's data outside its volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct LocalData {
    /// The container's service.
    pub service: Name,
    /// The node that runs it.
    pub node: Name,
    /// The directory in the container that holds most of the data.
    pub path: String,
    /// A lower bound of the data's size.
    pub min_bytes: u64,
    /// The services of its volume, which move together. Empty if it has no volume.
    pub group: Vec<Name>,
    /// The other places in the container that hold some of the data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_paths: Vec<String>,
}

impl LocalData {
    /// An entry for a service without a volume.
    #[must_use]
    pub const fn new(service: Name, node: Name, path: String, min_bytes: u64) -> Self {
        Self { service, node, path, min_bytes, group: Vec::new(), other_paths: Vec::new() }
    }
}

impl std::fmt::Display for LocalData {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { service, node, .. } = self;
        match self.min_bytes >> 20 {
            0 => write!(f, "service {service} has files outside its volumes on {node}, in ")?,
            mib => write!(
                f,
                "service {service} has {mib} MiB or more outside its volumes on {node}, mostly in "
            )?,
        }
        for path in [&self.path].into_iter().chain(&self.other_paths) {
            write!(f, "{}, ", path.escape_debug())?;
        }
        f.write_str("which a failover or an update discards")
    }
}
