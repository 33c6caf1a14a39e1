//! The operations that the cluster keeps a record of.

use serde::{Deserialize, Serialize};

/// An operation that is running or was interrupted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct OperationRecord {
    /// Such as `deploy`, `restore` or `stop`. Later releases may add kinds.
    pub kind: String,
    /// `project/NAME`, `volume/NAME`, `service/NAME` or `cluster`.
    pub subject: String,
    /// The node that drives it, or last did.
    pub node: String,
    /// The current step, for people.
    pub step: String,
    /// Who began it.
    pub by: String,
    /// When it began.
    pub started_unix_ms: u64,
    /// The command that continues it after an interruption.
    pub command: String,
    /// Whether no agent is working on it.
    pub interrupted: bool,
}
