//! Problems with a kind, a subject and a cause. Their texts are for people only.

use std::collections::BTreeMap;

use flocker_base::{Name, VolumeId};
use serde::{Deserialize, Serialize};

mod legacy;

use super::{Attention, LogDirectory, OperationRecord, Schema, Status, VolumeStatus};

/// The cluster as seen by one node, with typed problems.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(rename = "Status"))]
#[non_exhaustive]
pub struct StatusReport {
    /// The fields that every release has.
    #[serde(flatten)]
    pub status: Status,
    /// One for each entry of `attention`, in the same order.
    #[serde(default)]
    pub problems: Vec<Problem>,
    /// The recorded operations. Those that are running are also in `operations`.
    #[serde(default)]
    pub operation_records: Vec<OperationRecord>,
    /// The volumes of members of database clusters, which need no failover. Absent before release 0.4.
    pub member_volumes: Option<Vec<VolumeId>>,
    /// For each service whose routes lead to the primary of a database cluster, the present primary.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub primaries: BTreeMap<Name, Name>,
    /// The rules in force, by URL. A restriction that is inherited or has outlived its route has no entry in `routes`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub route_rules: BTreeMap<String, flocker_manifest::route::rules::Rule>,
    /// The restricted URLs that no service is behind, each with the project that restricted it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub closed_paths: BTreeMap<String, Option<Name>>,
    /// The projects whose routes show a maintenance page.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub maintenance: Vec<Name>,
    /// The volumes with a `log-directory` whose masters have answered.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub log_directories: Vec<LogDirectory>,
    /// The path between each two live nodes, if any range is trusted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paths: Vec<crate::NodePath>,
    /// The floating addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<crate::AddressStatus>,
}

impl Schema for StatusReport {
    const SCHEMA: &'static str = Status::SCHEMA;
}

impl StatusReport {
    /// Replaces the status's `attention` with these problems. Effects must follow their cause.
    #[must_use]
    pub fn new(status: Status, problems: Vec<Problem>) -> Self {
        let entry = |problem: &Problem| match problem.cause {
            Some(_) => problem.entry.clone().into_effect(),
            None => problem.entry.clone(),
        };
        Self {
            status: Status { attention: problems.iter().map(entry).collect(), ..status },
            problems,
            operation_records: Vec::new(),
            member_volumes: Some(Vec::new()),
            primaries: BTreeMap::new(),
            route_rules: BTreeMap::new(),
            closed_paths: BTreeMap::new(),
            maintenance: Vec::new(),
            log_directories: Vec::new(),
            paths: Vec::new(),
            addresses: Vec::new(),
        }
    }

    /// Whether a replica, or another member of its database cluster, takes over from a lost master.
    #[must_use]
    pub fn is_redundant(&self, volume: &VolumeStatus) -> bool {
        volume.can_fail_over
            || self.member_volumes.as_ref().is_some_and(|all| all.contains(&volume.id))
    }

    /// Each root cause with its effects.
    pub fn causes(&self) -> impl Iterator<Item = (&Problem, &[Problem])> {
        self.problems.chunk_by(|_, next| next.cause.is_some()).filter_map(<[_]>::split_first)
    }
}

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Problem {
    /// What is wrong.
    pub kind: ProblemKind,
    /// What has the problem: several if volumes share it, and otherwise one.
    pub subjects: Vec<Subject>,
    /// The root cause, if this is an effect of another problem.
    pub cause: Option<ProblemId>,
    /// Its severity, description and remedy.
    #[serde(flatten)]
    pub entry: Attention,
}

impl Problem {
    /// A problem with one subject.
    #[must_use]
    pub fn new(id: ProblemId, cause: Option<ProblemId>, entry: Attention) -> Self {
        Self { kind: id.kind, subjects: vec![id.subject], cause, entry }
    }
}

/// Identifies a problem. It stays the same while the problem's text and severity change.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct ProblemId {
    /// What is wrong.
    pub kind: ProblemKind,
    /// What has the problem.
    pub subject: Subject,
}

impl ProblemId {
    /// Narrows the subject to a node.
    #[must_use]
    pub fn on(mut self, node: &Name) -> Self {
        self.subject.node = Some(node.clone());
        self
    }

    /// Narrows the subject to the link to a peer.
    #[must_use]
    pub fn peer(mut self, peer: &Name) -> Self {
        self.subject.peer = Some(peer.clone());
        self
    }

    /// Narrows the subject to an item.
    #[must_use]
    pub fn item(mut self, item: impl Into<String>) -> Self {
        self.subject.item = Some(item.into());
        self
    }
}

/// What has a problem. Without any field, it is the cluster as the reporting node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct Subject {
    /// The volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<Name>,
    /// The service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<Name>,
    /// The node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<Name>,
    /// The node at the other end of a link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<Name>,
    /// Anything else, such as a port, a route, an image, a branch or a record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub item: Option<String>,
}

/// The kind of a problem. Later releases may add kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
#[serde(rename_all = "kebab-case")]
pub enum ProblemKind {
    /// A node does not respond.
    NodeDown,
    /// The reporting node reaches no majority of the nodes.
    NoMajority,
    /// The reporting node reaches too few voters to elect a master.
    NoQuorum,
    /// The reporting node was removed from the cluster.
    NodeRemoved,
    /// A node's state directory was restored or copied.
    NodeRestored,
    /// A drained node is still a master.
    DrainIncomplete,
    /// A node's Docker daemon does not respond.
    DockerDown,
    /// A node's disk is full.
    DiskFull,
    /// A node's volume disk takes no writes.
    DiskFailed,
    /// A node's storage backend reports a fault.
    PoolDegraded,
    /// A node's pool is low on space.
    PoolLow,
    /// A node's pool has not reserved its space.
    PoolUnreserved,
    /// A node's clock runs too fast or too slowly.
    ClockDrift,
    /// A node's time of day differs from that of its peers.
    ClockOffset,
    /// A node cannot reach a live peer.
    LinkDown,
    /// A node reaches a peer only through a third node.
    LinkIndirect,
    /// A node cannot listen on a port.
    PortClosed,
    /// The network of a node's containers is impaired.
    ContainerNetwork,
    /// A node cannot use a route's certificate or apply its rules.
    RouteCertificate,
    /// A node cannot obtain a certificate for a host.
    CertificateOrder,
    /// The reporting node's certificate is expiring or unreadable.
    NodeCertificate,
    /// The cluster's certificate authority is expiring.
    AuthorityExpiring,
    /// A volume has no working master.
    NoMaster,
    /// A volume should be able to fail over, and cannot.
    NoFailover,
    /// A volume's snapshots are failing.
    SnapshotsFailing,
    /// A server does not save to its volume what it holds in memory.
    SavesFailing,
    /// A volume has too few replicas.
    ReplicaMissing,
    /// A replica is beyond its lag limit.
    ReplicaLagging,
    /// A replica is damaged.
    ReplicaDamaged,
    /// A branch holds unreplicated writes.
    UnreplicatedWrites,
    /// A service is not running, not healthy, or short of instances.
    ServiceDown,
    /// A service has repeatedly crashed or run out of memory.
    ServiceCrashing,
    /// A service's update is waiting, or does not start.
    UpdateStalled,
    /// A service's update was rolled back or paused.
    UpdateFailed,
    /// A scheduled job has failed or is overdue.
    JobFailing,
    /// A service or its replica is on a node that its constraints exclude.
    Misplaced,
    /// A container has data outside its volumes.
    LocalData,
    /// An image is on too few nodes.
    ImageCopies,
    /// A database cluster has lost its majority, or would with one failure.
    MemberMajority,
    /// A member of a database cluster can fail over to an older snapshot.
    MemberFailover,
    /// A database cluster does not have exactly one primary.
    NoPrimary,
    /// A backup has failed or is overdue.
    BackupFailing,
    /// Checking or pruning backups has failed.
    BackupCheck,
    /// The recovery key of the backups has not been shown.
    BackupKey,
    /// A volume is not restored yet.
    RestoreIncomplete,
    /// Two machines have written as the same node.
    DuplicateStore,
    /// A field has conflicting values.
    FieldConflict,
    /// A record claims a name that is in use.
    NameConflict,
    /// A stored value cannot be read.
    Unreadable,
    /// A record is quarantined.
    Quarantined,
    /// An edit waits for a volume's master, or was rejected.
    PendingEdit,
    /// Notifications to a receiver are failing.
    ReceiverFailing,
    /// An operation was interrupted, and is unfinished.
    OperationInterrupted,
    /// A release has lost against one that was deployed at the same time.
    ReleaseSuperseded,
    /// A release has not taken effect on all of its services.
    ReleaseIncomplete,
    /// A project's latest backup does not have all volumes at one instant.
    BackupInconsistent,
    /// A volume's `log-directory` is not where its definition says.
    LogDirectory,
    /// Docker Compose runs a project that was taken over from it.
    ComposeRunning,
    /// A node lacks a service's shared path, or does not reach its file server.
    SharedStorageMissing,
    /// No live node has files in a host path that a service reads.
    HostFilesMissing,
    /// No node serves a floating address.
    AddressDown,
    /// The command that reassigns a floating address fails.
    AddressCommand,
    /// No other node can take a floating address over.
    AddressAtRisk,
    /// A container has mounted Docker's own volume in place of a project's volume of that name.
    VolumeShadowed,
    /// A name's DNS records do not follow the nodes' health.
    DnsUpdate,
    /// A node's watchdog resets it only after its leases have expired.
    WatchdogSlow,
    /// An API token that is in use is about to expire, or has expired.
    TokenExpiring,
    /// Reported by another release.
    #[serde(other)]
    Unknown,
}

impl ProblemKind {
    /// This problem of the whole cluster.
    #[must_use]
    pub fn of_cluster(self) -> ProblemId {
        ProblemId { kind: self, subject: Subject::default() }
    }

    /// This problem of a node.
    #[must_use]
    pub fn of_node(self, node: &Name) -> ProblemId {
        self.of_cluster().on(node)
    }

    /// This problem of a volume.
    #[must_use]
    pub fn of_volume(self, volume: &Name) -> ProblemId {
        let subject = Subject { volume: Some(volume.clone()), ..Subject::default() };
        ProblemId { kind: self, subject }
    }

    /// This problem of a service.
    #[must_use]
    pub fn of_service(self, service: &Name) -> ProblemId {
        let subject = Subject { service: Some(service.clone()), ..Subject::default() };
        ProblemId { kind: self, subject }
    }

    /// This problem of anything else.
    #[must_use]
    pub fn of_item(self, item: impl Into<String>) -> ProblemId {
        self.of_cluster().item(item)
    }
}
