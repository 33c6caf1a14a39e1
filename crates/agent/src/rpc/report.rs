//! A node's report for the status: what it holds and runs, and what is wrong with it.

use std::collections::{BTreeMap, BTreeSet};

use flocker_api::{DownReason, OperationStatus};
use flocker_base::{Epoch, Head, ServiceId, StoreId, VolumeId, WallTime};
use flocker_gossip::lease::Stamp;
use flocker_placement::takeover::{NodeCondition, VolumeCondition};
use flocker_replicate::{PoolSpace, VolumeSpace};
use serde::{Deserialize, Serialize};

/// What one node holds and runs, as only it can know.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Its copies, by volume.
    pub copies: Vec<CopyReport>,
    /// Its services.
    pub instances: Vec<InstanceReport>,
    /// Whether its disk is full: it leads nothing new then.
    #[serde(default)]
    pub disk_full: bool,
    /// Ports that routes give to services and it can't listen on, and why.
    #[serde(default)]
    pub closed_ports: BTreeMap<u16, String>,
    /// Why its containers don't reach the services that they link to, if they don't.
    #[serde(default)]
    pub closed_links: Option<String>,
    /// Routes whose TLS it can't end, and why.
    #[serde(default)]
    pub closed_names: Vec<String>,
    /// The hosts for which it failed to obtain a certificate, each with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub acme_failures: Vec<String>,
    /// Why services that are to run there do not, the newest reason of each.
    #[serde(default)]
    pub failing: BTreeMap<ServiceId, String>,
    /// Whether its Docker was there and does not answer any more.
    #[serde(default)]
    pub docker_lost: bool,
    /// What is wrong with the disks below its volumes, for a person to mend.
    #[serde(default)]
    pub storage_trouble: Option<String>,
    /// Whether its store is a restored or copied one, which votes and leads no more.
    #[serde(default)]
    pub condemned: bool,
    /// Its condition. Release 0.1 does not report it.
    #[serde(default)]
    pub condition: Option<NodeCondition>,
    /// The live peers whose control port it cannot reach.
    #[serde(default)]
    pub no_control_link: BTreeSet<StoreId>,
    /// The peers whose data port it reaches only through a third node, each with that node.
    #[serde(default)]
    pub detours: BTreeMap<StoreId, StoreId>,
    /// The live peers whose data port it cannot reach at all.
    #[serde(default)]
    pub no_data_link: BTreeSet<StoreId>,
    /// The services among `failing` of which a previous version still runs.
    #[serde(default)]
    pub failing_updates: BTreeSet<ServiceId>,
    /// What keeps services from starting there. Release 0.5 does not report it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub down_reasons: BTreeMap<ServiceId, DownReason>,
    /// The space of its pool. Release 0.1 does not report it.
    #[serde(default)]
    pub pool: Option<PoolSpace>,
    /// What is under way there. Release 0.1 does not report it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub operations: Vec<OperationStatus>,
    /// There is more, after this volume.
    #[serde(default)]
    pub more_after: Option<VolumeId>,
}

/// A copy of a volume on the reporting node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyReport {
    /// The volume.
    pub volume: VolumeId,
    /// Its newest snapshot there.
    pub head: Option<Head>,
    /// Milliseconds left of the lease, and its epoch, if the node holds it.
    pub lease: Option<(Epoch, u64)>,
    /// Whether the lease is late and what writes is frozen.
    pub frozen: bool,
    /// What the master knows of its replicas.
    pub replicas: Vec<ReplicaReport>,
    /// Branches kept on the reporting node: name and head.
    pub branches: Vec<(String, Head)>,
    /// Why nobody can be elected without a person, if so.
    pub needs_decision: Option<String>,
    /// Why the master takes no snapshots, if so.
    #[serde(default)]
    pub snapshot_error: Option<String>,
    /// What the master's servers hold only in memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unsaved: Option<flocker_documents::UnsavedStatus>,
    /// What is wrong with the copy, if anything is known to be.
    #[serde(default)]
    pub damage: Option<String>,
    /// The space that it takes. Release 0.1 does not report it.
    #[serde(default)]
    pub space: Option<VolumeSpace>,
    /// What decides whether it can take over. Release 0.1 does not report it.
    #[serde(default)]
    pub takeover: Option<TakeoverReport>,
}

/// What decides whether a replica can take over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverReport {
    /// When its newest snapshot was taken.
    pub taken_at: WallTime,
    /// The lag hint that the node sends as the master, or has as a voter.
    pub hint: Option<Stamp>,
    /// The node's condition for this volume.
    pub condition: VolumeCondition,
}

/// A replica as the master knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaReport {
    /// The replica's node.
    pub store: StoreId,
    /// The newest snapshot that it acknowledged as durable.
    pub acked: Option<Head>,
    /// How far behind the master it is.
    pub lag_ms: Option<u64>,
    /// Why replication to it fails, if it does.
    pub error: Option<String>,
}

/// A service on the reporting node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceReport {
    /// The service.
    pub service: ServiceId,
    /// Its process.
    pub pid: u32,
    /// Where it listens.
    pub address: std::net::SocketAddr,
    /// Its epoch.
    pub epoch: Epoch,
    /// Whether it answers.
    pub ready: bool,
    /// Whether it is frozen.
    pub frozen: bool,
    /// Whether its requests are held.
    pub held: bool,
    /// Whether it has served and fails its health check now.
    #[serde(default)]
    pub unhealthy: bool,
}
