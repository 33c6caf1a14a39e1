//! The settings and results of backups, which are annotations in the map.

use flocker_base::{Name, VolumeId, WallTime};
use flocker_gossip::map::MapView;
use flocker_gossip::model::VolumeSpec;
use flocker_protocol::backup::{Policy, Upload};
use flocker_records::annotations::BACKUP_POLICY;
use flocker_records::restores::awaits_restore;
use flocker_restic::{Keep, Location};
use serde::{Deserialize, Serialize};

use crate::annotations::{BACKUP_RECORD, BACKUP_SETTINGS, BACKUP_UPLOAD};

/// The repository of the cluster's definitions.
pub(crate) const CLUSTER: &str = "cluster";

/// What a repository holds: a volume, or else the cluster's definitions.
pub type Subject = Option<VolumeId>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    pub location: Location,
    /// The encrypted [`flocker_restic::Access`], in Base64.
    pub sealed: String,
    pub policy: Policy,
    /// When backups to this location were switched on.
    pub since: WallTime,
}

/// The results for one repository. The node that writes to the repository writes them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    /// The volume's name and project, which outlive it here.
    pub name: Option<Name>,
    pub project: Option<Name>,
    /// The repositories that were abandoned because their creation was interrupted.
    pub(crate) abandoned: u32,
    pub backup: Attempts,
    pub(crate) upkeep: Attempts,
    pub bytes: u64,
    /// The last backup that read every file.
    pub(crate) last_full: Option<WallTime>,
    /// Where the last backup of a volume stands in the order of its repository.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub order: Option<WallTime>,
    /// The hash of the definitions that were saved last.
    pub saved: String,
    /// The last restore point that needs no more uploading.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub point: Option<String>,
    /// Why the volume's part of that point is not from the common instant.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) inconsistency: Option<String>,
    /// Whether the last attempt found that the repository of definitions is gone.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_missing: bool,
}

impl Record {
    pub fn repository(&self, subject: Subject) -> String {
        match (subject, self.abandoned) {
            (None, _) => CLUSTER.to_owned(),
            (Some(volume), 0) => format!("volume-{volume}"),
            (Some(volume), count) => format!("volume-{volume}-{count}"),
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Attempts {
    pub(crate) successes: u32,
    pub(crate) last_success: Option<WallTime>,
    /// The failures since then.
    pub failures: u32,
    pub last_failure: Option<(WallTime, String)>,
}

impl Attempts {
    pub(crate) fn succeed(&mut self, at: WallTime) {
        *self = Self {
            successes: self.successes.wrapping_add(1),
            last_success: Some(at),
            ..Self::default()
        };
    }

    pub(crate) fn fail(&mut self, at: WallTime, why: String) {
        (self.failures, self.last_failure) = (self.failures.saturating_add(1), Some((at, why)));
    }
}

pub(crate) fn settings(view: &MapView) -> Option<Settings> {
    BACKUP_SETTINGS.readable(view, &())
}

impl Settings {
    /// Each location has its own results.
    fn location_key(&self) -> String {
        blake3::hash(self.location.to_string().as_bytes()).to_hex()[..16].to_owned()
    }

    pub(crate) fn record_key(&self, subject: Subject) -> (String, String) {
        (self.location_key(), subject.map_or_else(|| CLUSTER.to_owned(), |id| id.to_string()))
    }

    pub fn record(&self, view: &MapView, subject: Subject) -> Record {
        BACKUP_RECORD.readable(view, &self.record_key(subject)).unwrap_or_default()
    }

    /// A volume's part of its latest restore point, whether or not that is uploaded.
    pub(crate) fn upload(&self, view: &MapView, volume: VolumeId) -> Option<Upload> {
        BACKUP_UPLOAD.readable(view, &volume).filter(|upload| upload.since == self.since)
    }

    pub(crate) fn pending_upload(&self, view: &MapView, volume: VolumeId) -> Option<Upload> {
        let upload = self.upload(view, volume)?;
        (upload.origin.point != self.record(view, Some(volume)).point).then_some(upload)
    }

    /// The volumes that have a record, including removed ones.
    pub(crate) fn recorded(&self, view: &MapView) -> Vec<VolumeId> {
        let records = BACKUP_RECORD.under(view, &self.location_key());
        records.filter_map(|(volume, _)| volume.parse().ok()).collect()
    }

    /// The policy in effect. It is `off` only for a volume that has opted out.
    pub(crate) fn policy_of(&self, view: &MapView, subject: Subject) -> Policy {
        subject.map(|volume| own_policy(view, volume)).unwrap_or_default().or(self.policy)
    }
}

pub fn own_policy(view: &MapView, volume: VolumeId) -> Policy {
    let keep_all = Policy { keep: Some(Keep::ALL), ..Policy::default() };
    BACKUP_POLICY.get(view, &volume).map_or(keep_all, Option::unwrap_or_default)
}

/// The volumes that can be backed up.
pub(crate) fn volumes(view: &MapView) -> impl Iterator<Item = &VolumeSpec> {
    let all = view.volumes().map(|listed| &listed.spec);
    all.filter(|volume| volume.policy.trash.is_none() && !awaits_restore(view, volume.id))
}
