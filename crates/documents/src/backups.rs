//! The state of a cluster's off-site backups. It has neither the key nor the credentials.

use flocker_base::Name;
use serde::{Deserialize, Serialize};

use super::Schema;

/// What is backed up, and how recently.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct BackupStatus {
    /// Whether backups are scheduled.
    pub enabled: bool,
    /// Where they are stored, if they have ever been enabled.
    pub location: Option<String>,
    /// The cluster's definitions, then each volume that has not opted out.
    pub repositories: Vec<BackupRepository>,
    /// The data that no backup has, a sentence each.
    pub not_covered: Vec<String>,
}

impl Schema for BackupStatus {
    const SCHEMA: &'static str = "flocker.backup-status/1";
}

/// The backups of one volume, or of the cluster's definitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct BackupRepository {
    /// The volume. Null for the definitions.
    pub volume: Option<Name>,
    /// The name of the restic repository below the location.
    pub repository: String,
    /// The time between two backups.
    pub every_ms: u64,
    /// The retention policy.
    pub keep: String,
    /// The age of the data in the last complete backup.
    pub age_ms: Option<u64>,
    /// The size of that backup's files.
    pub bytes: Option<u64>,
    /// Whether there has been no complete backup for two periods and an hour.
    pub overdue: bool,
    /// Why the last attempt failed, if it did.
    pub error: Option<String>,
    /// The time since a part of the stored data was last read and found intact.
    pub checked_ms_ago: Option<u64>,
    /// Why the last check or pruning failed, if it did.
    pub check_error: Option<String>,
}
