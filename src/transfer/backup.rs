//! The messages of `flocker backup`: requests to the coordinator, its commands to nodes, and results.

use std::collections::BTreeMap;
use std::time::Duration;

use flocker_base::{Name, VolumeId, WallTime};
use flocker_replicate::Guid;
use serde::{Deserialize, Serialize};

use crate::api::Schema;
use crate::restic::{Access, Credentials, Keep, Key, Location};
use crate::transfer::isolation::Restrictions;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum BackupRequest {
    /// Returns [`Enabled`].
    Enable(Enable),
    /// The user has the recovery key, so no later reply contains it.
    KeyShown,
    Disable,
    /// Changes a volume's policy. With `reset`, what is not given returns to the cluster's.
    Set {
        volume: Name,
        policy: Policy,
        reset: bool,
    },
    /// This and the next four return a [`BackupList`].
    Create(Selection),
    Prune(Selection),
    List(Selection, Source),
    Verify(Selection, Source),
    Remove {
        volume: Name,
        project: Option<Name>,
    },
    /// Returns [`Restored`].
    Restore(Restore),
    /// The same. An older agent refuses this, where it would ignore `leaves_stopped`.
    RestoreStopped(Restore),
}

/// What is not given stays as it is.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Enable {
    pub(crate) location: Option<Location>,
    pub(crate) credentials: Option<Credentials>,
    pub(crate) key: Option<Key>,
    pub(crate) policy: Policy,
    /// In bytes per second. Zero removes the limit.
    pub(crate) upload_limit: Option<u64>,
}

/// Deviations from a default schedule and retention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Policy {
    pub(crate) every: Option<Duration>,
    pub(crate) keep: Option<Keep>,
    pub(crate) off: bool,
}

impl Policy {
    pub(crate) fn or(self, base: Self) -> Self {
        Self { every: self.every.or(base.every), keep: self.keep.or(base.keep), off: self.off }
    }

    pub(crate) fn every(self) -> Duration {
        self.every.unwrap_or(Duration::from_secs(24 * 3600))
    }

    pub(crate) fn keep(self) -> Keep {
        self.keep.unwrap_or(Keep::DEFAULT)
    }
}

/// Without a name, everything.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Selection {
    pub(crate) volume: Option<Name>,
    pub(crate) project: Option<Name>,
}

/// By default, the newest of the cluster's own backups.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Source {
    pub(crate) from: Option<Access>,
    pub(crate) at: Option<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Restore {
    pub(crate) selection: Selection,
    pub(crate) source: Source,
    /// One member of the volume, if that is a group.
    pub(crate) member: Option<Name>,
    /// One file or directory of the volume or member.
    pub(crate) path: Option<String>,
    /// The new name of the volume or project.
    pub(crate) rename: Option<Name>,
    pub(crate) is_plan: bool,
    pub(crate) may_replace: bool,
    pub(crate) ignores_placement: bool,
    #[serde(default)]
    pub(crate) leaves_stopped: bool,
    #[serde(default)]
    pub(crate) is_drill: bool,
    #[serde(default)]
    pub(crate) isolation: Restrictions,
}

/// For one node. The volume `None` stands for the cluster's definitions.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum BackupCommand {
    /// Fails unless the node has a recent restic.
    CheckProgram,
    /// Writes to and reads from the repository of definitions.
    Probe(Access),
    /// Returns a [`Backup`].
    Create(Option<VolumeId>),
    Prune(Option<VolumeId>),
    /// Deletes all backups of a volume.
    Remove(VolumeId),
    /// Restores into a temporary volume, and compares the digests.
    Verify(Access, Backup),
    /// Restores all files, or a member's, into the import that is open on this link.
    Stage(Access, Backup, Option<Name>),
    /// Restores one path in place. Returns where the replaced file is kept, if there was one.
    RestorePath {
        access: Access,
        backup: Backup,
        volume: VolumeId,
        path: String,
    },
    /// Adds the images and deployed files of these snapshots to the node's.
    Load(Access, Attachments),
    /// Returns the [`Backup`] of a volume's part of a restore point.
    Upload(VolumeId, Upload),
}

/// A volume's part of a restore point, which its master is to back up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Upload {
    /// When backups were switched on. It is void under later settings.
    pub(crate) since: WallTime,
    pub(crate) taken: WallTime,
    /// `None` if the volume had no master then.
    pub(crate) snapshot: Option<Guid>,
    pub(crate) origin: Origin,
}

/// What ties a volume's backup to the rest of its project. Release 0.3 recorded none of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Origin {
    /// The name of the restore point.
    pub(crate) point: Option<String>,
    /// Why this volume is not from the point's common instant.
    pub(crate) inconsistency: Option<String>,
    pub(crate) release: Option<u32>,
    /// A hash of the project's services.
    pub(crate) services_digest: Option<String>,
    /// The time of the saved definitions, if those were up to date.
    #[serde(rename = "definitions_unix_ms")]
    pub(crate) definitions: Option<WallTime>,
}

/// The restic snapshots that hold what definitions refer to.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Attachments {
    pub(crate) images: BTreeMap<String, String>,
    pub(crate) files: Option<String>,
}

/// A complete backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Backup {
    /// `None` for the cluster's definitions.
    pub(crate) volume: Option<Name>,
    pub(crate) project: Option<Name>,
    pub(crate) repository: String,
    /// The id of the restic snapshot.
    pub(crate) id: String,
    #[serde(rename = "taken_unix_ms")]
    pub(crate) taken: WallTime,
    pub(crate) files: u64,
    pub(crate) bytes: u64,
    pub(crate) is_group: bool,
    pub(crate) members: Vec<Name>,
    /// Of the names, kinds, sizes, modes and owners.
    pub(crate) metadata_digest: String,
    /// Of those and the contents, if this backup read every file.
    pub(crate) content_digest: Option<String>,
    /// A hash of the images and mounts of the services that used the volume.
    pub(crate) used_by: String,
    /// Whether the volume was a plain directory outside its node's pool.
    #[serde(default)]
    pub(crate) is_outside_pool: bool,
    #[serde(flatten)]
    pub(crate) origin: Origin,
}

impl Backup {
    /// What `--at` calls it: the name of its restore point, or else its short id.
    pub(crate) fn name(&self) -> &str {
        self.origin.point.as_deref().unwrap_or_else(|| short_id(&self.id))
    }
}

/// The id of a snapshot as restic shows it.
pub(crate) fn short_id(id: &str) -> &str {
    id.get(..8).unwrap_or(id)
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct BackupList {
    pub(crate) backups: Vec<Backup>,
}

impl Schema for BackupList {
    const SCHEMA: &'static str = "flocker.backups/1";
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Enabled {
    pub(crate) location: Location,
    /// The nodes that wrote to it and read from it.
    pub(crate) nodes: Vec<Name>,
    /// Only until it has been shown.
    pub(crate) recovery_key: Option<Key>,
}

impl Schema for Enabled {
    const SCHEMA: &'static str = "flocker.backups-enabled/1";
}

/// What a restore did, or would do.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Restored {
    pub(crate) is_plan: bool,
    pub(crate) items: Vec<RestoredItem>,
    /// The services that stay stopped, because the backup lacks their data.
    pub(crate) stopped: Vec<Name>,
    /// The services of a copy that stay stopped, because they cannot be isolated.
    #[serde(default)]
    pub(crate) unisolated: Vec<Name>,
    /// The volumes that should have had a backup.
    #[serde(default)]
    pub(crate) missing: Vec<Name>,
    #[serde(default)]
    pub(crate) points: Vec<RestoredPoint>,
}

/// The state to which a project returns.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RestoredPoint {
    pub(crate) project: Name,
    /// `None` unless all volumes come from one restore point.
    pub(crate) name: Option<String>,
    pub(crate) release: Option<u32>,
    /// Whether all volumes are from one instant.
    pub(crate) consistent: bool,
}

impl Schema for Restored {
    const SCHEMA: &'static str = "flocker.restored/1";
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RestoredItem {
    /// `volume`, `path`, `service`, `secret`, `route`, `image`, `receiver` or `network`.
    pub(crate) kind: String,
    pub(crate) name: String,
    pub(crate) action: Action,
    pub(crate) backup: Option<Backup>,
    /// The branch or file that has the replaced data.
    pub(crate) kept: Option<String>,
}

impl RestoredItem {
    pub(crate) fn new(kind: &str, name: &dyn ToString, action: Action) -> Self {
        Self { kind: kind.to_owned(), name: name.to_string(), action, backup: None, kept: None }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Action {
    Create,
    Replace,
    Keep,
}
