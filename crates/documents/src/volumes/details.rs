//! The document that says all that is known of one volume.

use flocker_base::{Head, Name, VolumeId, WallTime};
use flocker_model::Failover;
use serde::{Deserialize, Serialize};

use crate::{Schema, SpaceUsed};

/// The details of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeDetails {
    /// Its name.
    pub name: Name,
    /// Its id.
    pub id: VolumeId,
    /// The service that uses the volume.
    pub service: Option<Name>,
    /// Its master, if one is known.
    pub master: Option<Name>,
    /// The desired number of replicas in the master's region, excluding the master.
    pub replicas: u8,
    /// The desired number of replicas in other regions.
    pub remote_replicas: u8,
    /// The snapshot interval. A snapshot is taken only if data has changed.
    pub snapshot_every_ms: u64,
    /// The maximum lag at which a replica is eligible for automatic failover.
    pub lag_limit_ms: u64,
    /// What happens when the master is lost.
    pub failover: Failover,
    /// How long all snapshots are kept.
    pub keep_all_ms: u64,
    /// How long hourly snapshots are kept.
    pub keep_hourly_ms: u64,
    /// How long daily snapshots are kept.
    pub keep_daily_ms: u64,
    /// Its size limit in bytes, if it has one.
    pub size_limit: Option<u64>,
    /// The hook command run inside the service before each snapshot.
    #[serde(default)]
    pub before_snapshot: Vec<String>,
    /// The hook command run after each snapshot.
    #[serde(default)]
    pub after_snapshot: Vec<String>,
    /// The timeout for each hook.
    #[serde(default)]
    pub hook_timeout_ms: u64,
    /// Whether a snapshot is taken even if the `before_snapshot` hook fails.
    #[serde(default)]
    pub snapshot_anyway: bool,
    /// The reason why snapshots are not being taken, if any.
    #[serde(default)]
    pub snapshot_error: Option<String>,
    /// The file features that the storage backend does not replicate.
    #[serde(default)]
    pub not_replicated: Vec<String>,
    /// The nodes that hold data for the volume.
    pub copies: Vec<VolumeCopy>,
}

impl Schema for VolumeDetails {
    const SCHEMA: &'static str = "flocker.volume/1";
}

/// A volume's replica on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeCopy {
    /// The node.
    pub node: Name,
    /// Size of the files in its newest snapshot.
    pub bytes: u64,
    /// The approximate size of the snapshots. Its meaning depends on the backend; prefer `space`.
    pub stored_bytes: u64,
    /// The space used at the last measurement.
    #[serde(default)]
    pub space: Option<SpaceUsed>,
    /// The number of snapshots, including those in branches.
    pub snapshots: u64,
    /// Its branches.
    pub branches: Vec<String>,
    /// The result of the last full verification.
    #[serde(default)]
    pub check: Option<CopyCheck>,
}

/// The result of a replica's last full verification.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CopyCheck {
    /// When the replica was verified, by the clock of the volume's master.
    #[serde(rename = "at_unix_ms")]
    pub at: WallTime,
    /// The snapshot that was compared across replicas.
    pub snapshot: Head,
    /// The damage found, if any.
    pub damage: Option<String>,
}
