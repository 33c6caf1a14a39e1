//! The document that says all that is known of one volume.

use flocker_base::{Head, Name, VolumeId, WallTime};
use flocker_model::Failover;
use serde::{Deserialize, Serialize};

use crate::{Schema, SpaceUsed};

/// All that is known of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct VolumeDetails {
    /// Its name.
    pub name: Name,
    /// Its id.
    pub id: VolumeId,
    /// The service that runs with it.
    pub service: Option<Name>,
    /// Its master, if one is known.
    pub master: Option<Name>,
    /// Replicas wanted beside the master in its region.
    pub replicas: u8,
    /// Replicas wanted in other regions.
    pub remote_replicas: u8,
    /// Time from one snapshot to the next, if something changed.
    pub snapshot_every_ms: u64,
    /// How far behind a replica may be and still take over by itself.
    pub lag_limit_ms: u64,
    /// What happens when the master is lost.
    pub failover: Failover,
    /// How long all snapshots are kept.
    pub keep_all_ms: u64,
    /// How long one snapshot an hour is kept.
    pub keep_hourly_ms: u64,
    /// How long one snapshot a day is kept.
    pub keep_daily_ms: u64,
    /// Its size limit in bytes, if it has one.
    pub size_limit: Option<u64>,
    /// What is run before each snapshot, in the service's place.
    #[serde(default)]
    pub before_snapshot: Vec<String>,
    /// What is run after each.
    #[serde(default)]
    pub after_snapshot: Vec<String>,
    /// How long each of the two may take.
    #[serde(default)]
    pub hook_timeout_ms: u64,
    /// Whether a snapshot is taken although what is run before it failed.
    #[serde(default)]
    pub snapshot_anyway: bool,
    /// Why no snapshots are taken, if so.
    #[serde(default)]
    pub snapshot_error: Option<String>,
    /// What files can have that its storage does not replicate.
    #[serde(default)]
    pub not_replicated: Vec<String>,
    /// Each node that has something of it.
    pub copies: Vec<VolumeCopy>,
}

impl Schema for VolumeDetails {
    const SCHEMA: &'static str = "flocker.volume/1";
}

/// What one node has of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct VolumeCopy {
    /// The node.
    pub node: Name,
    /// Size of the files in its newest snapshot.
    pub bytes: u64,
    /// A rough size of its snapshots, whose meaning depends on the backend. Prefer `space`.
    pub stored_bytes: u64,
    /// The space that it took when it was last measured.
    #[serde(default)]
    pub space: Option<SpaceUsed>,
    /// How many it holds, those of branches included.
    pub snapshots: u64,
    /// Its branches.
    pub branches: Vec<String>,
    /// What it was found to be when it was last read whole.
    #[serde(default)]
    pub check: Option<CopyCheck>,
}

/// What a copy was found to be when it was last read whole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct CopyCheck {
    /// When that was, by the clock of the volume's master.
    #[serde(rename = "at_unix_ms")]
    pub at: WallTime,
    /// The snapshot that was compared with those of the other copies.
    pub snapshot: Head,
    /// What is wrong with it, if anything is.
    pub damage: Option<String>,
}
