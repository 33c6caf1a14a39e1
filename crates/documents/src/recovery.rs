//! The plan for continuing without the nodes that are down.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::{Name, StoreId, VolumeId, WallTime};
use serde::{Deserialize, Serialize};

use super::{PromoteRequest, Schema};

/// What it takes to continue without the nodes that are down: promotions, then their removal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RecoveryPlan {
    /// The nodes that are down, with their ids.
    pub gone: BTreeMap<Name, StoreId>,
    /// The volumes that have lost their master or their quorum.
    pub volumes: Vec<VolumeRecovery>,
    /// The services that should run afterwards.
    pub services: BTreeSet<Name>,
}

impl Schema for RecoveryPlan {
    const SCHEMA: &'static str = "flocker.recovery-plan/1";
}

/// How a volume gets a master again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct VolumeRecovery {
    /// Its id.
    pub id: VolumeId,
    /// Its name.
    pub name: Name,
    /// Whether it is in the trash.
    pub in_trash: bool,
    /// The request that recovers it. `None` if no live node has a replica, or if it has `host_paths`.
    pub promotion: Option<PromoteRequest>,
    /// The time of the snapshot that it continues from. `None` if its master is live, and loses nothing.
    #[serde(rename = "snapshot_at_unix_ms")]
    pub snapshot_at: Option<WallTime>,
    /// The member of a database cluster that would restart on that snapshot.
    pub member: Option<Name>,
    /// The paths of its lost master in which its services keep data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_paths: Vec<String>,
}

impl VolumeRecovery {
    /// A volume without a live replica.
    #[must_use]
    pub const fn new(id: VolumeId, name: Name) -> Self {
        Self {
            id,
            name,
            in_trash: false,
            promotion: None,
            snapshot_at: None,
            member: None,
            host_paths: Vec::new(),
        }
    }
}
