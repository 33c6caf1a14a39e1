//! Writing a volume's newest snapshot, or a branch, into a folder to look at. It takes as long as it takes: the
//! answer is a stream of lines.

use std::path::PathBuf;

use flocker_base::{Head, Name};
use serde::{Deserialize, Serialize};

use super::Schema;
use super::error::ApiError;
use super::requests::Progress;

/// A request to export a snapshot to a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ExportRequest {
    /// The volume.
    pub volume: Name,
    /// The branch to export. Defaults to the newest snapshot of the main history.
    pub branch: Option<String>,
    /// The absolute path of the output directory on the agent's host. It must not exist.
    pub into: PathBuf,
}

/// The result of an export.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Exported {
    /// The output directory.
    pub into: PathBuf,
    /// The exported snapshot.
    pub head: Head,
}

impl Schema for Exported {
    const SCHEMA: &'static str = "flocker.exported/1";
}

/// One line of the streamed response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(tag = "event", rename_all = "kebab-case")]
pub enum ExportEvent {
    /// A step started or ended.
    Step(Progress),
    /// The final line: the export is complete.
    Done(Exported),
    /// The final line: the export failed and the directory was not created.
    Failed(ApiError),
}

impl Schema for ExportEvent {
    const SCHEMA: &'static str = "flocker.export-event/1";
}
