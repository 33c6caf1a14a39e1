//! What a node knows of the mesh, as documents.
//!
//! A number that is not known is `None`, never zero, and times are ages or spans in milliseconds,
//! so that no reader needs this node's clock.

use std::net::SocketAddr;

use flocker_base::{ClusterId, Epoch, Head, Name, ServiceId, StoreId, VolumeId, WallTime};
use serde::{Deserialize, Serialize};

use super::Schema;
use super::volumes::TrashStatus;

/// The cluster as seen by one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Status {
    /// The node that reported this information.
    pub viewed_from: Name,
    /// When the status was collected, by that node's wall clock.
    #[serde(rename = "at_unix_ms")]
    pub at: WallTime,
    /// The age of the oldest information in the status. `None` if any age is unknown.
    pub oldest_fact_ms: Option<u64>,
    /// The cluster.
    pub cluster: ClusterStatus,
    /// Problems that require operator attention, most severe first. The effects of a problem follow
    /// it, and their text begins with `as a result, `.
    #[serde(default)]
    pub attention: Vec<Attention>,
    /// The nodes.
    #[serde(default)]
    pub nodes: Vec<NodeStatus>,
    /// The volumes.
    #[serde(default)]
    pub volumes: Vec<VolumeStatus>,
    /// The services.
    #[serde(default)]
    pub services: Vec<ServiceStatus>,
    /// The routes.
    #[serde(default)]
    pub routes: Vec<RouteStatus>,
    /// The volumes in the trash.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trash: Vec<TrashStatus>,
    /// The operations in progress on this node.
    #[serde(default)]
    pub operations: Vec<OperationStatus>,
}

impl Schema for Status {
    const SCHEMA: &'static str = "flocker.status/1";
}

/// The cluster as a whole.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterStatus {
    /// Its id.
    pub id: ClusterId,
}

impl Schema for ClusterStatus {
    const SCHEMA: &'static str = "flocker.cluster/1";
}

/// A node as seen by the reporting node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeStatus {
    /// The store id, which identifies the node.
    pub store: StoreId,
    /// Its name.
    pub name: Name,
    /// Its region.
    pub region: Name,
    /// Whether the node is a witness, which only votes.
    #[serde(default)]
    pub witness: bool,
    /// Whether it is cordoned or drained.
    #[serde(default, skip_serializing_if = "crate::Availability::is_active")]
    pub availability: crate::Availability,
    /// Whether the node is considered live.
    pub liveness: Liveness,
    /// How long the node has been suspected. `None` if it is live or the duration is unknown.
    pub suspected_for_ms: Option<u64>,
    /// The address of the control port.
    pub control: Option<SocketAddr>,
    /// The address of the data port.
    pub data: Option<SocketAddr>,
    /// The HTTP address of the proxy.
    pub http: Option<SocketAddr>,
    /// The node's Flocker version.
    pub version: Option<String>,
    /// The storage backend for the node's volumes.
    #[serde(default)]
    pub storage: Option<Name>,
    /// Space usage of the pool that holds the node's volumes.
    #[serde(default)]
    pub pool: Option<PoolStatus>,
    /// Whether this is the reporting node.
    pub is_self: bool,
    /// The round-trip time from the reporting node.
    pub rtt_ms: Option<u64>,
}

/// Space usage of a node's storage pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PoolStatus {
    /// Bytes in use, by volumes and by anything else in the pool.
    pub used_bytes: u64,
    /// Bytes that can still be written.
    pub free_bytes: u64,
    /// Free bytes reserved for services, which snapshots may not use.
    pub reserve_bytes: u64,
}

/// The space that a volume uses on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SpaceUsed {
    /// Bytes of the current data.
    pub live_bytes: u64,
    /// Additional bytes used by snapshots and branches.
    pub snapshot_bytes: u64,
}

/// Whether the node is considered live.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Liveness {
    /// Seen recently.
    Live,
    /// Not seen recently.
    Suspected,
    /// Removed from the cluster.
    Removed,
    /// In the placement map, but never seen by the reporting node.
    #[serde(other)]
    Unknown,
}

/// A volume as seen by the reporting node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VolumeStatus {
    /// Its id.
    pub id: VolumeId,
    /// Its name.
    pub name: Name,
    /// Its master, if one is known to hold the lease.
    pub master: Option<Name>,
    /// The newest epoch known.
    pub epoch: Option<Epoch>,
    /// The volume's state.
    pub state: VolumeState,
    /// The time remaining on the master's lease. Reported only by the master.
    pub lease_left_ms: Option<u64>,
    /// The configured snapshot interval, as known to the reporting node.
    #[serde(default)]
    pub snapshot_every_ms: u64,
    /// The voting nodes.
    #[serde(default)]
    pub voters: Vec<Name>,
    /// The replicas, starting with the master's.
    #[serde(default)]
    pub replicas: Vec<ReplicaStatus>,
    /// Branches that preserve unreplicated writes.
    #[serde(default)]
    pub branches: Vec<BranchStatus>,
    /// Whether the volume would fail over automatically if its master were lost now.
    pub can_fail_over: bool,
    /// The reason why the volume cannot fail over, if any.
    pub why_not: Option<String>,
    /// The reason why snapshots are not being taken, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_error: Option<String>,
    /// Present while a server has, or may have, changes that are only in its memory. No replica has those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unsaved: Option<UnsavedStatus>,
}

/// The changes that a volume's Redis or Valkey has not saved yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UnsavedStatus {
    /// The age of the state that it has saved, if that is known.
    pub age_ms: Option<u64>,
    /// The reason why it does not save, if any.
    pub error: Option<String>,
}

/// The state of a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum VolumeState {
    /// The volume has a master.
    Active,
    /// The master is late renewing its lease and has frozen the volume's writers.
    Frozen,
    /// The volume is moving to another node.
    Moving,
    /// The volume has no master, and an election is in progress.
    Electing,
    /// The volume has no master until an operator intervenes.
    NeedsDecision,
    /// In the trash.
    Deleted,
    /// Unknown to the reporting node.
    #[serde(other)]
    Unknown,
}

/// A replica of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ReplicaStatus {
    /// The node that holds the replica.
    pub node: Name,
    /// The newest snapshot stored durably on that node.
    pub head: Option<Head>,
    /// The replication lag, measured from the newest snapshot acknowledged as durable.
    pub lag_ms: Option<u64>,
    /// Whether the replica has acknowledged the newest snapshot.
    pub acked: bool,
    /// The space used at the last measurement.
    #[serde(default)]
    pub space: Option<SpaceUsed>,
}

/// The unreplicated writes of a former master, kept as a read-only branch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BranchStatus {
    /// Its name.
    pub name: String,
    /// The node that holds the branch.
    pub node: Name,
    /// Its newest snapshot.
    pub head: Option<Head>,
}

/// A service as seen by the reporting node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceStatus {
    /// Its id.
    pub id: ServiceId,
    /// Its name.
    pub name: Name,
    /// Its volume, if it has one.
    pub volume: Option<Name>,
    /// The node that runs the service. A stateless service may run on several: see `instances`.
    pub node: Option<Name>,
    /// The service's state.
    pub state: ServiceState,
    /// Why it is `stopped` although it is to run, if a node knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<DownReason>,
    /// The listening address on its node.
    pub address: Option<SocketAddr>,
    /// The process id. Reported only by the service's own node.
    pub pid: Option<u32>,
    /// The epoch that it runs under.
    pub epoch: Option<Epoch>,
    /// The desired number of instances of a stateless service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wanted: Option<u16>,
    /// The current instances of a stateless service.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub instances: Vec<InstanceStatus>,
}

/// One of several instances of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct InstanceStatus {
    /// The node that runs the instance.
    pub node: Name,
    /// The instance's state. A held instance is being stopped.
    pub state: ServiceState,
    /// The listening address on its node.
    pub address: Option<SocketAddr>,
    /// The process id.
    pub pid: Option<u32>,
}

/// The state of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum ServiceState {
    /// Running and ready.
    Running,
    /// Started, not ready yet.
    Starting,
    /// Previously ready, but now failing its health check.
    Unhealthy,
    /// Paused because the lease renewal is overdue.
    Frozen,
    /// Requests to the service are being held.
    Held,
    /// Moving to another node.
    Moving,
    /// Not running.
    Stopped,
    /// Not started yet, because of `depends_on`.
    Waiting,
    /// Exited with code 0, and is not restarted.
    Completed,
    /// Exited with another code, and is not restarted.
    Failed,
    /// Unknown to the reporting node.
    #[serde(other)]
    Unknown,
}

/// Why a service that is to run has no instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum DownReason {
    /// It has exited by itself, and is started again after a delay.
    Restarting,
    /// Its node does not have its image.
    WaitingForImage,
    /// A reason that a later release has added.
    #[serde(other)]
    Unknown,
}

/// A route.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RouteStatus {
    /// The route in deployment file syntax, such as `http://shop.example.com`.
    pub route: String,
    /// The target service.
    pub service: Name,
    /// The node that runs the service.
    pub node: Option<Name>,
}

/// A problem that requires operator attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Attention {
    /// The severity.
    pub severity: Severity,
    /// A one-sentence description of the problem.
    pub text: String,
    /// The command that resolves the problem.
    pub command: Option<String>,
}

/// The severity of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Severity {
    /// Redundancy is reduced or progress is impaired.
    Warning,
    /// Something is down or at risk.
    #[serde(other)]
    Critical,
}

/// An operation in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct OperationStatus {
    /// The operation's number on the reporting node, or `NODE/NUMBER` for one on another node.
    pub id: String,
    /// The operation and its subject, such as `move tally to eu-2`.
    pub text: String,
    /// The current step.
    pub step: String,
    /// The elapsed time.
    pub elapsed_ms: u64,
}
