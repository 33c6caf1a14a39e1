//! Writing a volume's newest snapshot, or a branch, into a folder to look at. It takes as long as it takes: the
//! answer is a stream of lines.

use std::path::PathBuf;

use flocker_base::{Head, Name};
use serde::{Deserialize, Serialize};

use super::Schema;
use super::error::ApiError;
use super::requests::Progress;

/// Export this.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ExportRequest {
    /// The volume.
    pub volume: Name,
    /// The branch; the newest snapshot of the main line if not given.
    pub branch: Option<String>,
    /// The folder to write, absolute, on the agent's machine. It must not exist.
    pub into: PathBuf,
}

/// It was exported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Exported {
    /// The folder.
    pub into: PathBuf,
    /// The snapshot that is in it.
    pub head: Head,
}

impl Schema for Exported {
    const SCHEMA: &'static str = "flocker.exported/1";
}

/// A line of the answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum ExportEvent {
    /// A step started or ended.
    Step(Progress),
    /// The last line: all of it is in the folder.
    Done(Exported),
    /// The last line: there is no such folder.
    Failed(ApiError),
}

impl Schema for ExportEvent {
    const SCHEMA: &'static str = "flocker.export-event/1";
}
