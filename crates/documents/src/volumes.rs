//! Volumes, their snapshots, branches and copies, as people ask for them. One call; its answer is a
//! stream of lines: steps while it takes long, then one end. Each end is a document of its own.

use std::path::PathBuf;

use flocker_base::{Head, Name, VolumeId, WallTime};
use serde::{Deserialize, Serialize};

use super::Schema;
use super::containers::ContainerChange;
use super::error::ApiError;
use super::requests::Progress;
use flocker_manifest::PolicyDraft;

mod details;
mod edit;

pub use details::{CopyCheck, VolumeCopy, VolumeDetails};
pub use edit::VolumeEdit;

/// An operation on volumes. A snapshot is specified by its time, its epoch and sequence number, a
/// prefix of its id, or a branch name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum VolumeRequest {
    /// Create a volume without a service.
    Create {
        /// The volume.
        volume: Name,
        /// The requested volume policy.
        policy: PolicyDraft,
    },
    /// Show a volume's details.
    Show {
        /// The volume.
        volume: Name,
    },
    /// Compare a volume's replicas and repair any damage.
    Scrub {
        /// The volume.
        volume: Name,
    },
    /// Change a volume's policy.
    Set {
        /// The volume.
        volume: Name,
        /// The requested volume policy.
        policy: PolicyDraft,
        /// Report the changes without applying them.
        dry_run: bool,
    },
    /// Move a volume to the trash.
    Remove {
        /// The volume.
        volume: Name,
        /// How long the volume is retained in the trash.
        keep_ms: u64,
        /// Report the changes without applying them.
        dry_run: bool,
    },
    /// Restore a volume from the trash by name or partial id, optionally under a new name.
    Undelete {
        /// The volume.
        volume: String,
        /// Its new name.
        name: Option<Name>,
    },
    /// Create new volumes from a snapshot, by default the newest.
    Clone {
        /// The volume.
        volume: Name,
        /// The snapshot.
        snapshot: Option<String>,
        /// The names of the new volumes.
        names: Vec<Name>,
        /// The requested volume policy.
        policy: PolicyDraft,
    },
    /// List the branches of one volume or of all volumes.
    Branches {
        /// The volume.
        volume: Option<Name>,
    },
    /// Delete a branch.
    DropBranch {
        /// The volume.
        volume: Name,
        /// The branch.
        branch: String,
        /// Report the changes without applying them.
        dry_run: bool,
    },
    /// List the newest snapshots of the main history.
    Snapshots {
        /// The volume.
        volume: Name,
        /// The maximum number of snapshots to return.
        most: u32,
    },
    /// Take a snapshot now.
    Snapshot {
        /// The volume.
        volume: Name,
    },
    /// Remove a snapshot from every node.
    RemoveSnapshot {
        /// The volume.
        volume: Name,
        /// The snapshot.
        snapshot: String,
        /// Report the changes without applying them.
        dry_run: bool,
    },
    /// Compare two snapshots. The second defaults to the newest.
    Diff {
        /// The volume.
        volume: Name,
        /// The first snapshot.
        from: String,
        /// The second snapshot.
        to: Option<String>,
        /// The maximum number of differences to return.
        most: u32,
    },
    /// List a directory in a snapshot.
    Browse {
        /// The volume.
        volume: Name,
        /// The snapshot.
        snapshot: String,
        /// The path in the volume.
        path: FilePath,
        /// List only the entries after this name, for pagination.
        after: Option<FilePath>,
        /// The maximum number of entries to return.
        most: u32,
    },
    /// Restore a file or directory to the live volume, or to a new path on the agent's host.
    Restore {
        /// The volume.
        volume: Name,
        /// The snapshot.
        snapshot: String,
        /// The path in the volume.
        path: FilePath,
        /// The absolute destination path.
        into: Option<PathBuf>,
        /// Report the changes without applying them.
        dry_run: bool,
    },
    /// Mount a snapshot read-only on the agent's host until it is unmounted or the agent exits.
    Mount {
        /// The volume.
        volume: Name,
        /// The snapshot.
        snapshot: String,
        /// The mount point: the absolute path of an existing, empty directory.
        at: PathBuf,
    },
    /// Unmount a snapshot.
    Unmount {
        /// The mount point.
        at: PathBuf,
    },
    /// Roll a volume back to a snapshot.
    Rollback {
        /// The volume.
        volume: Name,
        /// The snapshot.
        snapshot: String,
        /// Report the changes without applying them.
        dry_run: bool,
    },
}

/// A request to read a file from a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct FileRequest {
    /// The volume.
    pub volume: Name,
    /// The snapshot, as in a [`VolumeRequest`].
    pub snapshot: String,
    /// The file.
    pub path: FilePath,
}

/// A path or file name in a volume: a string if it is valid UTF-8, otherwise raw bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(untagged)]
pub enum FilePath {
    /// A UTF-8 string.
    Text(String),
    /// Raw bytes that are not valid UTF-8.
    Bytes(Vec<u8>),
}

impl From<Vec<u8>> for FilePath {
    fn from(bytes: Vec<u8>) -> Self {
        String::from_utf8(bytes).map_or_else(|error| Self::Bytes(error.into_bytes()), Self::Text)
    }
}

impl FilePath {
    /// Its bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Text(text) => text.as_bytes(),
            Self::Bytes(bytes) => bytes,
        }
    }
}

/// One line of the streamed response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum VolumeEvent {
    /// A step started or ended.
    Step(Progress),
    /// The final line: the operation succeeded.
    Done(VolumeReply),
    /// The final line: the operation failed.
    Failed(ApiError),
}

impl Schema for VolumeEvent {
    const SCHEMA: &'static str = "flocker.volume-event/1";
}

/// The response to a [`VolumeRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum VolumeReply {
    /// The response to [`VolumeRequest::Show`].
    Details(Box<VolumeDetails>),
    /// The response to [`VolumeRequest::Snapshots`].
    Snapshots(SnapshotList),
    /// The response to [`VolumeRequest::Branches`].
    Branches(BranchList),
    /// The response to [`VolumeRequest::Diff`].
    Diff(DiffReport),
    /// The response to [`VolumeRequest::Browse`].
    Listing(Listing),
    /// The response to all other requests.
    Changed(VolumeChanged),
}

/// A volume's snapshots, newest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SnapshotList {
    /// The volume.
    pub volume: Name,
    /// The snapshots.
    pub snapshots: Vec<SnapshotEntry>,
    /// The number of older snapshots not listed.
    pub more: u64,
}

impl Schema for SnapshotList {
    const SCHEMA: &'static str = "flocker.snapshots/1";
}

/// One snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SnapshotEntry {
    /// The epoch and sequence number, in the form that commands accept.
    pub name: String,
    /// The epoch and sequence number as numeric fields.
    pub head: Head,
    /// The snapshot's cluster-wide id, in hexadecimal.
    pub id: String,
    /// When it was taken.
    #[serde(rename = "taken_unix_ms")]
    pub taken: WallTime,
    /// The total size of its files.
    pub bytes: u64,
    /// The number of files, directories and links.
    pub files: u64,
    /// The nodes that hold it.
    pub nodes: Vec<Name>,
    /// The names that a user or an update gave it. Commands accept them too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<String>,
}

/// Branches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BranchList {
    /// The branches, ordered by volume and name.
    pub branches: Vec<BranchEntry>,
}

impl Schema for BranchList {
    const SCHEMA: &'static str = "flocker.branches/1";
}

/// One branch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BranchEntry {
    /// The volume.
    pub volume: Name,
    /// Its name.
    pub name: String,
    /// A human-readable reason why the branch was kept.
    pub why: String,
    /// When the branch was created.
    #[serde(rename = "kept_unix_ms")]
    pub kept: WallTime,
    /// Its newest snapshot.
    pub tip: SnapshotEntry,
    /// The number of snapshots in the branch.
    pub snapshots: u64,
}

/// The differences between two snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DiffReport {
    /// The volume.
    pub volume: Name,
    /// The first snapshot.
    pub from: String,
    /// The second snapshot.
    pub to: String,
    /// The differences, ordered by path, up to the requested limit.
    pub changes: Vec<FileChange>,
    /// Totals for entries only in the second snapshot.
    pub added: Totals,
    /// Totals for entries only in the first snapshot.
    pub removed: Totals,
    /// Totals for modified entries, using their sizes in the second snapshot.
    pub changed: Totals,
    /// Warnings, one sentence each.
    #[serde(default)]
    pub warnings: Vec<String>,
}

impl Schema for DiffReport {
    const SCHEMA: &'static str = "flocker.diff/1";
}

/// The number and total size of files, directories and links.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Totals {
    /// The number of entries.
    pub files: u64,
    /// The total size in bytes.
    pub bytes: u64,
}

/// One difference. A size of `None` means that the path does not exist in that snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FileChange {
    /// The path.
    pub path: FilePath,
    /// Whether the path is a directory.
    pub folder: bool,
    /// Its size in the first snapshot.
    pub old_bytes: Option<u64>,
    /// Its size in the second snapshot.
    pub new_bytes: Option<u64>,
}

/// The listing of a path in a snapshot: a single file or the contents of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Listing {
    /// The snapshot.
    pub snapshot: String,
    /// Whether the path is a directory. If not, the only entry is the path itself.
    pub folder: bool,
    /// The entries, ordered by name. Empty if there are no more.
    pub entries: Vec<FileEntry>,
    /// Warnings, one sentence each.
    #[serde(default)]
    pub warnings: Vec<String>,
}

impl Schema for Listing {
    const SCHEMA: &'static str = "flocker.files/1";
}

/// A file, directory or link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FileEntry {
    /// Its name.
    pub name: FilePath,
    /// The entry type.
    pub kind: EntryKind,
    /// The target of a symbolic link.
    pub target: Option<FilePath>,
    /// Its size.
    pub bytes: u64,
    /// The permission bits.
    pub mode: u32,
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// The modification time.
    #[serde(rename = "modified_unix_ms")]
    pub modified: WallTime,
}

/// The type of a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum EntryKind {
    /// A file.
    File,
    /// A directory.
    Folder,
    /// A symbolic link.
    Link,
    /// A FIFO, socket or device.
    #[serde(other)]
    Other,
}

/// The result of a volume operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeChanged {
    /// The volume.
    pub volume: String,
    /// A one-sentence summary of the result or, in a dry run, of the plan.
    pub text: String,
    /// The snapshot that was created or rolled back to.
    #[serde(default)]
    pub snapshot: Option<String>,
    /// Where the previous data is preserved: a branch or a path in the volume.
    #[serde(default)]
    pub kept: Option<String>,
    /// Warnings, one sentence each.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Whether this was a dry run, which changes nothing.
    #[serde(default)]
    pub dry_run: bool,
    /// The containers that are stopped or started, also in the background.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<ContainerChange>,
}

impl Schema for VolumeChanged {
    const SCHEMA: &'static str = "flocker.volume-changed/1";
}

/// A volume in the trash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TrashStatus {
    /// The volume's name before it was removed.
    pub name: Name,
    /// Its id.
    pub id: VolumeId,
    /// When the volume was moved to the trash.
    #[serde(rename = "since_unix_ms")]
    pub since: WallTime,
    /// When the volume will be permanently deleted.
    #[serde(rename = "until_unix_ms")]
    pub until: WallTime,
}

/// The volumes in the trash.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashList {
    /// By name.
    pub trash: Vec<TrashStatus>,
}

impl Schema for TrashList {
    const SCHEMA: &'static str = "flocker.trash/1";
}
