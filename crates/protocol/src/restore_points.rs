//! What the command line and its agent say about restore points.

use flocker_api::Schema;
use flocker_base::Name;
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub enum PointRequest {
    Create { project: Name, name: Option<String> },
    Remove { project: Name, name: String, dry_run: bool },
}

/// A restore point in a project's history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PointEntry {
    pub name: String,
    pub taken_unix_ms: u64,
    pub by: String,
    pub cause: String,
    pub release: Option<u32>,
    /// Whether all volumes are from one instant. If not, `reason` says why.
    pub consistent: bool,
    pub reason: Option<String>,
    /// The longest pause of any volume's writers.
    pub pause_us: u64,
    pub volumes: Vec<Name>,
    /// The volumes that were removed, or whose snapshot no live node has.
    pub missing: Vec<Name>,
}

impl Schema for PointEntry {
    const SCHEMA: &'static str = "flocker.restore-point/1";
}
