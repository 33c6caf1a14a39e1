//! The messages of `flocker backup`: requests to the coordinator, its commands to nodes, and results.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker_api::{ContainerChange, Schema, VolumeChanged};
use flocker_base::{Name, VolumeId, WallTime};
use flocker_documents::isolation::Restrictions;
use flocker_replicate::Guid;
use flocker_restic::{Access, Credentials, Keep, Key, Location};
use serde::{Deserialize, Serialize};

use crate::reply::{Reply, newtype};

#[derive(Debug, Serialize, Deserialize)]
pub enum BackupRequest {
    #[serde(with = "newtype")]
    Enable(Enable, Reply<Enabled>),
    /// The user has the recovery key, so no later reply contains it.
    KeyShown(#[serde(skip)] Reply<()>),
    Disable(#[serde(skip)] Reply<()>),
    /// Changes a volume's policy. With `reset`, what is not given returns to the cluster's.
    Set {
        volume: Name,
        policy: Policy,
        reset: bool,
        #[serde(skip)]
        reply: Reply<()>,
    },
    #[serde(with = "newtype")]
    Create(Selection, Reply<BackupList>),
    #[serde(with = "newtype")]
    Prune(Selection, Reply<BackupList>),
    List(Selection, Source, #[serde(skip)] Reply<BackupList>),
    Verify(Selection, Source, #[serde(skip)] Reply<BackupList>),
    Remove {
        volume: Name,
        project: Option<Name>,
        #[serde(skip)]
        reply: Reply<BackupList>,
    },
    #[serde(with = "newtype")]
    Restore(Restore, Reply<Restored>),
    /// A restore with `leaves_stopped`. An older agent refuses this variant, where it would ignore that field.
    #[serde(with = "newtype")]
    RestoreStopped(Restore, Reply<Restored>),
}

/// What is not given stays as it is.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Enable {
    pub location: Option<Location>,
    pub credentials: Option<Credentials>,
    pub key: Option<Key>,
    pub policy: Policy,
    /// In bytes per second. Zero removes the limit.
    pub upload_limit: Option<u64>,
}

/// Deviations from a default schedule and retention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    pub every: Option<Duration>,
    pub keep: Option<Keep>,
    pub off: bool,
}

impl Policy {
    pub fn or(self, base: Self) -> Self {
        Self { every: self.every.or(base.every), keep: self.keep.or(base.keep), off: self.off }
    }

    pub fn every(self) -> Duration {
        self.every.unwrap_or(Duration::from_secs(24 * 3600))
    }

    pub fn keep(self) -> Keep {
        self.keep.unwrap_or(Keep::DEFAULT)
    }
}

/// Without a name, everything.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Selection {
    pub volume: Option<Name>,
    pub project: Option<Name>,
}

/// By default, the newest of the cluster's own backups.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Source {
    pub from: Option<Access>,
    pub at: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Restore {
    pub selection: Selection,
    pub source: Source,
    /// One member of the volume, if that is a group.
    pub member: Option<Name>,
    /// One file or directory of the volume or member.
    pub path: Option<String>,
    /// The new name of the volume or project.
    pub rename: Option<Name>,
    pub is_plan: bool,
    pub may_replace: bool,
    pub ignores_placement: bool,
    #[serde(default)]
    pub leaves_stopped: bool,
    #[serde(default)]
    pub is_drill: bool,
    #[serde(default)]
    pub isolation: Restrictions,
}

/// One file or directory goes back in place.
#[derive(Debug, Serialize, Deserialize)]
pub struct PathRestore {
    pub backup: Backup,
    pub volume: VolumeId,
    pub path: String,
    /// A dry run downloads the path too, since its contents decide whether services restart.
    pub is_plan: bool,
}

/// For one node. The volume `None` stands for the cluster's definitions.
#[derive(Debug, Serialize, Deserialize)]
pub enum BackupCommand {
    /// Fails unless the node has a recent restic.
    CheckProgram(#[serde(skip)] Reply<()>),
    /// Writes to and reads from the repository of definitions.
    #[serde(with = "newtype")]
    Probe(Access, Reply<()>),
    #[serde(with = "newtype")]
    Create(Option<VolumeId>, Reply<Option<Backup>>),
    #[serde(with = "newtype")]
    Prune(Option<VolumeId>, Reply<Option<Backup>>),
    /// Deletes all backups of a volume.
    #[serde(with = "newtype")]
    Remove(VolumeId, Reply<()>),
    /// Restores into a temporary volume, and compares the digests.
    Verify(Access, Backup, #[serde(skip)] Reply<()>),
    /// Restores all files, or a member's, into the import that is open on this link.
    Stage(Access, Backup, Option<Name>, #[serde(skip)] Reply<()>),
    Path(Access, PathRestore, #[serde(skip)] Reply<VolumeChanged>),
    /// [`Self::Path`] as agents before 0.6.0 know it. Returns where the replaced file is kept, if there was one.
    RestorePath {
        access: Access,
        backup: Backup,
        volume: VolumeId,
        path: String,
        #[serde(skip)]
        reply: Reply<Option<String>>,
    },
    /// Adds the images and deployed files of these snapshots to the node's.
    Load(Access, Attachments, #[serde(skip)] Reply<()>),
    /// Returns the [`Backup`] of a volume's part of a restore point.
    Upload(VolumeId, Upload, #[serde(skip)] Reply<Option<Backup>>),
}

/// A volume's part of a restore point, which its master is to back up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// When backups were switched on. It is void under later settings.
    pub since: WallTime,
    pub taken: WallTime,
    /// `None` if the volume had no master then.
    pub snapshot: Option<Guid>,
    pub origin: Origin,
}

/// What ties a volume's backup to the rest of its project. Release 0.3 recorded none of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// The name of the restore point.
    pub point: Option<String>,
    /// Why this volume is not from the point's common instant.
    pub inconsistency: Option<String>,
    pub release: Option<u32>,
    /// A hash of the project's services.
    pub services_digest: Option<String>,
    /// The time of the saved definitions, if those were up to date.
    #[serde(rename = "definitions_unix_ms")]
    pub definitions: Option<WallTime>,
}

/// The restic snapshots that hold what definitions refer to.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Attachments {
    pub images: BTreeMap<String, String>,
    pub files: Option<String>,
}

/// A complete backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// `None` for the cluster's definitions.
    pub volume: Option<Name>,
    pub project: Option<Name>,
    pub repository: String,
    /// The id of the restic snapshot.
    pub id: String,
    #[serde(rename = "taken_unix_ms")]
    pub taken: WallTime,
    pub files: u64,
    pub bytes: u64,
    pub is_group: bool,
    pub members: Vec<Name>,
    /// Of the names, kinds, sizes, modes and owners.
    pub metadata_digest: String,
    /// Of those and the contents, if this backup read every file.
    pub content_digest: Option<String>,
    /// A hash of the images and mounts of the services that used the volume.
    pub used_by: String,
    /// Whether the volume was a plain directory outside its node's pool.
    #[serde(default)]
    pub is_outside_pool: bool,
    #[serde(flatten)]
    pub origin: Origin,
}

impl Backup {
    /// What `--at` calls it: the name of its restore point, or else its short id.
    pub fn name(&self) -> &str {
        self.origin.point.as_deref().unwrap_or_else(|| short_id(&self.id))
    }
}

/// The id of a snapshot as restic shows it.
pub fn short_id(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct BackupList {
    pub backups: Vec<Backup>,
}

impl Schema for BackupList {
    const SCHEMA: &'static str = "flocker.backups/1";
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Enabled {
    pub location: Location,
    /// The nodes that wrote to it and read from it.
    pub nodes: Vec<Name>,
    /// Only until it has been shown.
    pub recovery_key: Option<Key>,
}

impl Schema for Enabled {
    const SCHEMA: &'static str = "flocker.backups-enabled/1";
}

/// What a restore did, or would do.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Restored {
    pub is_plan: bool,
    pub items: Vec<RestoredItem>,
    /// The services that stay stopped, because the backup lacks their data.
    pub stopped: Vec<Name>,
    /// The services of a copy that stay stopped, because they cannot be isolated.
    #[serde(default)]
    pub unisolated: Vec<Name>,
    /// The volumes that should have had a backup.
    #[serde(default)]
    pub missing: Vec<Name>,
    #[serde(default)]
    pub points: Vec<RestoredPoint>,
    /// For each project whose data was replaced, the command that returns to the state before.
    #[serde(default)]
    pub undo: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub containers: Vec<ContainerChange>,
}

/// The state to which a project returns.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RestoredPoint {
    pub project: Name,
    /// `None` unless all volumes come from one restore point.
    pub name: Option<String>,
    pub release: Option<u32>,
    /// Whether all volumes are from one instant.
    pub consistent: bool,
}

impl Schema for Restored {
    const SCHEMA: &'static str = "flocker.restored/1";
}

#[derive(Debug, Serialize, Deserialize)]
pub struct RestoredItem {
    /// `volume`, `path`, `service`, `secret`, `route`, `image`, `receiver` or `network`.
    pub kind: String,
    pub name: String,
    pub action: Action,
    pub backup: Option<Backup>,
    /// The branch or file that has the replaced data.
    pub kept: Option<String>,
}

impl RestoredItem {
    pub fn new(kind: &str, name: &dyn ToString, action: Action) -> Self {
        Self { kind: kind.to_owned(), name: name.to_string(), action, backup: None, kept: None }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    Create,
    Replace,
    Keep,
}
