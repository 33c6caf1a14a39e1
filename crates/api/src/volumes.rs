//! Volumes, their snapshots, branches and copies, as people ask for them. One call; its answer is a
//! stream of lines: steps while it takes long, then one end. Each end is a document of its own.

use std::path::PathBuf;

use flocker_base::{Head, Name, VolumeId, WallTime};
use serde::{Deserialize, Serialize};

use super::Schema;
use super::error::ApiError;
use super::requests::Progress;
use flocker_manifest::PolicyDraft;

mod details;

pub use details::{CopyCheck, VolumeCopy, VolumeDetails};

/// What is asked. A snapshot is called by its time, its epoch and sequence, the beginning of its
/// identity, or a branch's name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum VolumeRequest {
    /// Make a volume without a service.
    Create {
        /// The volume.
        volume: Name,
        /// What is wanted of how it is kept.
        policy: PolicyDraft,
    },
    /// Say all that is known of one.
    Show {
        /// The volume.
        volume: Name,
    },
    /// Compare its copies, and mend what is damaged.
    Scrub {
        /// The volume.
        volume: Name,
    },
    /// Change how one is kept.
    Set {
        /// The volume.
        volume: Name,
        /// What is wanted of how it is kept.
        policy: PolicyDraft,
        /// Only say what would be done.
        dry_run: bool,
    },
    /// Put one into the trash for so long.
    Remove {
        /// The volume.
        volume: Name,
        /// How long it stays there.
        keep_ms: u64,
        /// Only say what would be done.
        dry_run: bool,
    },
    /// Take one out of the trash, by its name or a part of its id, under another name if given.
    Undelete {
        /// The volume.
        volume: String,
        /// Its new name.
        name: Option<Name>,
    },
    /// Make new volumes of a snapshot, the newest if none is given.
    Clone {
        /// The volume.
        volume: Name,
        /// The snapshot.
        snapshot: Option<String>,
        /// Their names.
        names: Vec<Name>,
        /// What is wanted of how it is kept.
        policy: PolicyDraft,
    },
    /// List the branches of one volume, or of all.
    Branches {
        /// The volume.
        volume: Option<Name>,
    },
    /// Drop a branch.
    DropBranch {
        /// The volume.
        volume: Name,
        /// The branch.
        branch: String,
        /// Only say what would be done.
        dry_run: bool,
    },
    /// List the newest so many snapshots of the main line.
    Snapshots {
        /// The volume.
        volume: Name,
        /// How many at most.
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
        /// Only say what would be done.
        dry_run: bool,
    },
    /// Compare two snapshots; the second is the newest if none is given.
    Diff {
        /// The volume.
        volume: Name,
        /// The first snapshot.
        from: String,
        /// The second snapshot.
        to: Option<String>,
        /// How many at most.
        most: u32,
    },
    /// List a folder of a snapshot, from after this name on.
    Browse {
        /// The volume.
        volume: Name,
        /// The snapshot.
        snapshot: String,
        /// The path in the volume.
        path: FilePath,
        /// The last name that the asker has.
        after: Option<FilePath>,
        /// How many at most.
        most: u32,
    },
    /// Put a file or folder back into the live volume, or write it to a new path on the agent's
    /// machine.
    Restore {
        /// The volume.
        volume: Name,
        /// The snapshot.
        snapshot: String,
        /// The path in the volume.
        path: FilePath,
        /// The new path, absolute.
        into: Option<PathBuf>,
        /// Only say what would be done.
        dry_run: bool,
    },
    /// Show a snapshot as a folder of the agent's machine, read-only, until it is unmounted or the
    /// agent ends.
    Mount {
        /// The volume.
        volume: Name,
        /// The snapshot.
        snapshot: String,
        /// The folder: absolute, there, and empty.
        at: PathBuf,
    },
    /// Take away what is mounted at a folder.
    Unmount {
        /// The folder.
        at: PathBuf,
    },
    /// Take a volume back to a snapshot.
    Rollback {
        /// The volume.
        volume: Name,
        /// The snapshot.
        snapshot: String,
        /// Only say what would be done.
        dry_run: bool,
    },
}

/// A file of a snapshot whose bytes are wanted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct FileRequest {
    /// The volume.
    pub volume: Name,
    /// The snapshot, as in a [`VolumeRequest`].
    pub snapshot: String,
    /// The file.
    pub path: FilePath,
}

/// A path or a name in a volume: text if it is UTF-8, else its bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(untagged)]
pub enum FilePath {
    /// UTF-8.
    Text(String),
    /// Anything else.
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

/// A line of the answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum VolumeEvent {
    /// A step started or ended.
    Step(Progress),
    /// The last line.
    Done(VolumeReply),
    /// The last line: it was not done.
    Failed(ApiError),
}

impl Schema for VolumeEvent {
    const SCHEMA: &'static str = "flocker.volume-event/1";
}

/// The answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum VolumeReply {
    /// To [`VolumeRequest::Show`].
    Details(Box<VolumeDetails>),
    /// To [`VolumeRequest::Snapshots`].
    Snapshots(SnapshotList),
    /// To [`VolumeRequest::Branches`].
    Branches(BranchList),
    /// To [`VolumeRequest::Diff`].
    Diff(DiffReport),
    /// To [`VolumeRequest::Browse`].
    Listing(Listing),
    /// To the others.
    Changed(VolumeChanged),
}

/// A volume's snapshots, the newest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SnapshotList {
    /// The volume.
    pub volume: Name,
    /// The snapshots.
    pub snapshots: Vec<SnapshotEntry>,
    /// How many older ones there are.
    pub more: u64,
}

impl Schema for SnapshotList {
    const SCHEMA: &'static str = "flocker.snapshots/1";
}

/// One snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct SnapshotEntry {
    /// Its epoch and sequence, as the commands take them.
    pub name: String,
    /// The same as numbers.
    pub head: Head,
    /// Its identity on every node, in hexadecimal.
    pub id: String,
    /// When it was taken.
    #[serde(rename = "taken_unix_ms")]
    pub taken: WallTime,
    /// Size of its files.
    pub bytes: u64,
    /// How many files, folders and links it holds.
    pub files: u64,
    /// The nodes that hold it.
    pub nodes: Vec<Name>,
    /// Its names as the snapshot before an update. The commands take these too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<String>,
}

/// Branches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BranchList {
    /// By volume and name.
    pub branches: Vec<BranchEntry>,
}

impl Schema for BranchList {
    const SCHEMA: &'static str = "flocker.branches/1";
}

/// One branch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct BranchEntry {
    /// The volume.
    pub volume: Name,
    /// Its name.
    pub name: String,
    /// Why it was kept, for people.
    pub why: String,
    /// When it was set aside.
    #[serde(rename = "kept_unix_ms")]
    pub kept: WallTime,
    /// Its newest snapshot.
    pub tip: SnapshotEntry,
    /// How many snapshots it holds.
    pub snapshots: u64,
}

/// What differs between two snapshots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct DiffReport {
    /// The volume.
    pub volume: Name,
    /// The first snapshot.
    pub from: String,
    /// The second snapshot.
    pub to: String,
    /// The first so many differences, by path.
    pub changes: Vec<FileChange>,
    /// What only the second has.
    pub added: Totals,
    /// What only the first has.
    pub removed: Totals,
    /// What is another in the second, with its size there.
    pub changed: Totals,
}

impl Schema for DiffReport {
    const SCHEMA: &'static str = "flocker.diff/1";
}

/// Files, folders and links, and the bytes of all.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Totals {
    /// How many.
    pub files: u64,
    /// Their bytes.
    pub bytes: u64,
}

/// One difference. What is `None` is not there.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FileChange {
    /// The path.
    pub path: FilePath,
    /// Whether it is a folder.
    pub folder: bool,
    /// Its size in the first snapshot.
    pub old_bytes: Option<u64>,
    /// Its size in the second snapshot.
    pub new_bytes: Option<u64>,
}

/// What lies at a path of a snapshot: one file, or what a folder holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Listing {
    /// The snapshot.
    pub snapshot: String,
    /// Whether the path is a folder's. If not, there is one entry: itself.
    pub folder: bool,
    /// The entries, by name. None if nothing follows.
    pub entries: Vec<FileEntry>,
}

impl Schema for Listing {
    const SCHEMA: &'static str = "flocker.files/1";
}

/// A file, folder or link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct FileEntry {
    /// Its name.
    pub name: FilePath,
    /// What it is.
    pub kind: EntryKind,
    /// Where a symbolic link leads.
    pub target: Option<FilePath>,
    /// Its size.
    pub bytes: u64,
    /// Its rights.
    pub mode: u32,
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// When it last changed.
    #[serde(rename = "modified_unix_ms")]
    pub modified: WallTime,
}

/// What a path leads to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum EntryKind {
    /// A file.
    File,
    /// A folder.
    Folder,
    /// A symbolic link.
    Link,
    /// A fifo, a socket or a device.
    #[serde(other)]
    Other,
}

/// What was done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct VolumeChanged {
    /// The volume.
    pub volume: String,
    /// What was done, or would be, in a sentence.
    pub text: String,
    /// The snapshot that was made or gone back to.
    #[serde(default)]
    pub snapshot: Option<String>,
    /// Where that is kept which was there before: a branch, or a path in the volume.
    #[serde(default)]
    pub kept: Option<String>,
    /// What to know besides, a sentence each.
    #[serde(default)]
    pub warnings: Vec<String>,
    /// Whether nothing was changed because only the plan was asked for.
    #[serde(default)]
    pub dry_run: bool,
}

impl Schema for VolumeChanged {
    const SCHEMA: &'static str = "flocker.volume-changed/1";
}

/// A volume in the trash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct TrashStatus {
    /// The name that it had.
    pub name: Name,
    /// Its id.
    pub id: VolumeId,
    /// Since when it is there.
    #[serde(rename = "since_unix_ms")]
    pub since: WallTime,
    /// When it goes for good.
    #[serde(rename = "until_unix_ms")]
    pub until: WallTime,
}

/// What lies in the trash.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrashList {
    /// By name.
    pub trash: Vec<TrashStatus>,
}

impl Schema for TrashList {
    const SCHEMA: &'static str = "flocker.trash/1";
}
