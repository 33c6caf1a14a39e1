//! What the command line and its agent say about restore points.

use flocker_base::Name;
use serde::{Deserialize, Serialize};

use crate::api::Schema;

/// Each returns the point's [`PointEntry`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum PointRequest {
    Create { project: Name, name: Option<String> },
    Remove { project: Name, name: String, dry_run: bool },
}

/// A restore point in a project's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PointEntry {
    pub(crate) name: String,
    pub(crate) taken_unix_ms: u64,
    pub(crate) by: String,
    pub(crate) cause: String,
    pub(crate) release: Option<u32>,
    /// Whether all volumes are from one instant. If not, `reason` says why.
    pub(crate) consistent: bool,
    pub(crate) reason: Option<String>,
    /// The longest pause of any volume's writers.
    pub(crate) pause_us: u64,
    pub(crate) volumes: Vec<Name>,
    /// The volumes that were removed, or whose snapshot no live node has.
    pub(crate) missing: Vec<Name>,
}

impl Schema for PointEntry {
    const SCHEMA: &'static str = "flocker.restore-point/1";
}
