//! Where a volume's `log-directory` is.

use flocker_base::Name;
use serde::{Deserialize, Serialize};

/// A volume's log directory on its master.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct LogDirectory {
    /// The volume.
    pub volume: Name,
    /// Its path in the volume.
    pub path: String,
    /// Whether it is on the node's own file system, and not in the pool.
    pub split: bool,
    /// Why it is not where the definition says.
    pub reason: Option<String>,
}

impl LogDirectory {
    /// Describes one.
    #[must_use]
    pub const fn new(volume: Name, path: String, split: bool, reason: Option<String>) -> Self {
        Self { volume, path, split, reason }
    }
}
