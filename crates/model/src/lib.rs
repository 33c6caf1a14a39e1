//! What the placement map's records say, as typed values: volumes, services, routes, tokens,
//! nodes and placements. How they are merged and stored is up to `flocker_gossip::map`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::LazyLock;
use std::time::Duration;

use flocker_base::{
    Epoch, Head, Name, Protocol, ProxyProtocol, ServiceId, StoreId, VolumeId, WallTime,
};
use serde::{Deserialize, Serialize};

mod behaviour;
mod container;
mod docker_socket;
mod drain;
pub mod exec;
mod hooks;
mod lifecycle;
mod mount;
mod network;
mod node;
mod options;
mod project;
mod rules;
mod secret;
pub mod shared;
mod token;
mod update;
mod voters;

pub use behaviour::{Behaviour, CheckField, Primary};
pub use container::{ContainerSpec, HealthCheck, ImagePin, Link};
pub use docker_socket::extended_socket;
pub use drain::DrainOptions;
pub use hooks::SnapshotHooks;
pub use lifecycle::{Condition, Dependency, RestartPolicy, ServiceProgress};
pub use mount::{BundleId, InitialContent, InvalidBundleId, Mount, MountSource, VolumePart};
pub use network::{
    Endpoints, MAX_PUBLISHED_PORTS, NetworkMode, PublishedPort, Transport, is_host_name,
};
pub use node::{
    LabelError, LabelKey, MAX_LABEL_VALUE, MAX_LABELS, NodeMarks, NodeSpec, Origin, Removal,
};
pub use options::{ContainerOptions, PullPolicy, UnsupportedSetting};
pub use project::{ProjectSpec, ProjectVolume};
pub use rules::{
    Availability, LastMove, MAX_RULES, NodeAttribute, NodeMatch, PlacementRules, RebalanceMode,
    Resources, RuleError,
};
pub use secret::{MAX_SECRET, NoSecretName, SECRETS_VARIABLE, SecretName, SecretSpec, SecretUse};
pub use token::{KEPT_AFTER_END, MAX_NOTE_BYTES, MAX_USES, TokenSpec};
pub use update::{FailureAction, Revision, RevisionSnapshot, Update, UpdateOutcome, UpdatePolicy};
pub use voters::{MAX_VOTERS, Voters};

/// A volume as its owner wants it, and how it was born.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeSpec {
    /// Its id, never reused.
    pub id: VolumeId,
    /// Its name, unique in the cluster.
    pub name: Name,
    /// How it is kept.
    pub policy: VolumePolicy,
    /// Who was to own it at first. Fixed for ever: a voter without a record of this volume takes
    /// the first configuration from here.
    pub birth: Birth,
}

/// How a volume is replicated, snapshotted and failed over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumePolicy {
    /// Replicas beside the master in its own region.
    pub local_replicas: u8,
    /// Replicas in other regions.
    pub remote_replicas: u8,
    /// Time from one snapshot to the next, if something changed.
    pub snapshot_interval: Duration,
    /// An election by itself needs a replica no further behind than this; older ones ask a
    /// person.
    pub lag_limit: Duration,
    /// What happens when the master is lost.
    pub failover: Failover,
    /// How long its snapshots are kept.
    pub keep: Keeping,
    /// Its size limit in bytes, if it has one.
    pub size_limit: Option<u64>,
    /// Since when and until when it is in the trash, if it is. Its name is free then.
    pub trash: Option<Trash>,
    /// What is run round each snapshot. Boxed, for few volumes have any.
    #[serde(default)]
    pub hooks: Box<SnapshotHooks>,
}

/// How long snapshots are kept: the older, the fewer. Each span is counted from now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keeping {
    /// All of this span.
    pub all: Duration,
    /// One an hour of this span.
    pub hourly: Duration,
    /// One a day of this span.
    pub daily: Duration,
}

impl Default for Keeping {
    fn default() -> Self {
        let hour = Duration::from_secs(3600);
        Self { all: hour, hourly: 24 * hour, daily: 30 * 24 * hour }
    }
}

/// A volume's time in the trash, by the wall clock of the node where it was thrown away.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trash {
    /// Since when.
    pub since: WallTime,
    /// When it goes for good.
    pub until: WallTime,
}

impl VolumePolicy {
    /// The policy of a volume that is created without settings. It keeps all snapshots for ten
    /// minutes: an hour of a busy database's snapshots takes a hundred times the size of its data.
    #[must_use]
    pub fn for_new_volume() -> Self {
        let keep = Keeping { all: Duration::from_secs(600), ..Keeping::default() };
        Self { keep, ..Self::default() }
    }
}

impl Default for VolumePolicy {
    fn default() -> Self {
        Self {
            local_replicas: 1,
            remote_replicas: 1,
            snapshot_interval: Duration::from_secs(5),
            lag_limit: Duration::from_secs(60),
            failover: Failover::Auto,
            keep: Keeping::default(),
            size_limit: None,
            trash: None,
            hooks: Box::default(),
        }
    }
}

/// The failover policy of a volume whose master is lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum Failover {
    /// The best replica is promoted automatically.
    Auto,
    /// No failover occurs until an operator promotes a replica.
    Manual,
    // Last: records on disks have the numbers of those before.
    /// The best replica in the master's region is promoted. Replicas in other regions are not.
    InRegion,
}

/// The first configuration of a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Birth {
    /// The store that is to claim the first epoch.
    pub master: StoreId,
    /// The stores that hold copies, the master first.
    pub replicas: Vec<StoreId>,
    /// The stores that vote, an odd number of them.
    pub voters: Voters,
}

/// A set of voters with its number. Compared by `version` alone.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct VoterConfig {
    /// The epoch that made it and its number in that epoch; `(0, 0)` is the birth configuration.
    pub version: ConfigVersion,
    /// The voters.
    pub voters: Voters,
    /// During a change: the set before it, a majority of which is needed as well.
    pub joint: Option<Voters>,
}

/// The order of voter configurations of one volume.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ConfigVersion {
    /// The epoch under which the configuration was made.
    pub epoch: Epoch,
    /// Its number, rising over all epochs.
    pub number: u64,
}

impl VoterConfig {
    /// The configuration that a volume is born with.
    #[must_use]
    pub fn birth(voters: impl Into<Voters>) -> Self {
        let version = ConfigVersion { epoch: Epoch::ZERO, number: 0 };
        Self { version, voters: voters.into(), joint: None }
    }

    /// Whether these stores are a quorum: a majority of the voters and, during a change, of the
    /// former voters too.
    #[must_use]
    pub fn is_quorum(&self, stores: &BTreeSet<StoreId>) -> bool {
        let majority = |set: &Voters| {
            set.iter().filter(|voter| stores.contains(voter)).count() * 2 > set.len()
        };
        majority(&self.voters) && self.joint.as_ref().is_none_or(majority)
    }

    /// All stores that take part: the voters and, during a change, the former ones.
    #[must_use]
    pub fn members(&self) -> BTreeSet<StoreId> {
        match &self.joint {
            Some(former) => self.voters.iter().chain(former).copied().collect(),
            None => self.voters.iter().copied().collect(),
        }
    }
}

/// Where a volume is, as its master last said. It informs routing and display; it is never
/// authority for granting, starting or destroying.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The volume.
    pub volume: VolumeId,
    /// The epoch of the master that wrote this.
    pub epoch: Epoch,
    /// Counts that master's writes.
    pub sequence: u64,
    /// The master.
    pub holder: StoreId,
    /// Its voters.
    pub voters: VoterConfig,
    /// The stores that hold copies, the master first.
    pub replicas: Vec<StoreId>,
    /// The newest snapshot when this was written.
    pub head: Head,
    /// What the master is doing with it.
    pub state: PlacementState,
}

/// What a master is doing with its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlacementState {
    /// Promoted; its service may run.
    Active,
    /// Being handed over to this store.
    Releasing(StoreId),
    /// In the trash.
    Deleted,
}

/// A service as its owner wants it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSpec {
    /// Its id, never reused.
    pub id: ServiceId,
    /// Its name, unique in the cluster.
    pub name: Name,
    /// What to run: a program and its arguments. For a container it may be empty: the image has one.
    pub command: Vec<String>,
    /// Environment variables.
    pub environment: BTreeMap<String, String>,
    /// The volume that it runs with, in one place at a time. Without one it runs anywhere, as often as
    /// `instances` says.
    pub volume: Option<VolumeMount>,
    /// Path of an HTTP GET that answers 2xx once the service is ready; without one, a service is
    /// ready when its port accepts a connection.
    pub health_path: Option<String>,
    /// Time between the request to stop and the kill.
    pub stop_grace: Duration,
    /// The engine that runs it.
    pub engine: EngineKind,
    /// How many of it run at a time. With a volume it is one, whatever this says.
    #[serde(default = "one")]
    pub instances: u16,
    /// Which member of a set it is, if it is one: each has a volume of its own.
    #[serde(default)]
    pub member: Option<SetMember>,
    /// Whether it is to run nowhere for now. Its volume is kept as ever.
    #[serde(default)]
    pub stopped: bool,
    /// How often somebody had the instances of one without a volume started anew.
    #[serde(default)]
    pub restarts: u32,
    /// The secrets that it reads.
    #[serde(default)]
    pub secrets: Vec<SecretUse>,
}

flocker_base::debug_with_private_fields!(
    ServiceSpec,
    harmless: [id, name, volume, stop_grace, engine, instances, member, stopped, restarts, secrets],
    private: [command, environment, health_path]
);

const fn one() -> u16 {
    1
}

impl ServiceSpec {
    /// The volume that it runs with, if it has one.
    #[must_use]
    pub fn volume_id(&self) -> Option<VolumeId> {
        self.volume.as_ref().map(|mount| mount.volume)
    }

    /// Its container's options. A process has none set.
    #[must_use]
    pub fn options(&self) -> &ContainerOptions {
        self.engine.options()
    }
}

/// A service's place in a set of alike ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetMember {
    /// What the set is called: `db` for `db-1`, `db-2` and so on.
    pub set: Name,
    /// Its number, from 1 on.
    pub number: u16,
}

/// A volume where a service finds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMount {
    /// The volume.
    pub volume: VolumeId,
    /// Where a container sees it. The process engine passes the real folder in
    /// `FLOCKER_VOLUME` instead.
    pub path: String,
}

/// The engine that runs the service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum EngineKind {
    /// A plain process that runs as the agent's user.
    Process,
    /// A container.
    Container(Box<ContainerSpec>),
}

impl EngineKind {
    /// The container, if it is one.
    #[must_use]
    pub fn container(&self) -> Option<&ContainerSpec> {
        match self {
            Self::Process => None,
            Self::Container(container) => Some(container),
        }
    }

    /// The container's options. A process has none set.
    #[must_use]
    pub fn options(&self) -> &ContainerOptions {
        static NONE: LazyLock<ContainerOptions> = LazyLock::new(ContainerOptions::default);
        self.container().map_or(&NONE, |container| &container.options)
    }

    /// The same for changing them, if it is a container.
    pub fn options_mut(&mut self) -> Option<&mut ContainerOptions> {
        match self {
            Self::Process => None,
            Self::Container(container) => Some(&mut container.options),
        }
    }
}

/// A public name for a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteSpec {
    /// The protocol and name: the record's key.
    pub key: RouteKey,
    /// The service that answers.
    pub service: ServiceId,
    /// The secret with the certificate by which every node ends the TLS of a [`RouteKey::TlsName`] or
    /// [`RouteKey::Said`]. Without it the service does, if the protocol lets it.
    pub certificate: Option<SecretName>,
    /// How the service is told whose connection each is, if it is. Of HTTP headers say it.
    #[serde(default)]
    pub told: Option<ProxyProtocol>,
}

/// The key that a route matches on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub enum RouteKey {
    /// HTTP requests with this `Host` (lower case, no port).
    HttpHost(String),
    /// Connections to this port on any node.
    TcpPort(u16),
    /// TLS connections with this server name (SNI, lower case).
    TlsName(String),
    /// Connections to this port on any node, matched by the name that the client sends in the
    /// protocol.
    Said {
        /// The protocol used on the port.
        protocol: Protocol,
        /// The port. Each port serves one protocol.
        port: u16,
        /// The name to match, as in the route's URL without the port: `anna@` for a user, `/shop`
        /// for a database, `anna@/shop` for a user and database, or `example.com` for all mailboxes
        /// in a domain.
        name: String,
    },
}

impl RouteKey {
    /// The port that it needs of every node, and what is spoken there if nodes have to know.
    #[must_use]
    pub const fn port(&self) -> Option<(u16, Option<Protocol>)> {
        match self {
            Self::HttpHost(_) | Self::TlsName(_) => None,
            Self::TcpPort(port) => Some((*port, None)),
            Self::Said { protocol, port, .. } => Some((*port, Some(*protocol))),
        }
    }
}

impl std::fmt::Display for RouteKey {
    /// As in a deployment file.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The two slashes of a route that inherits its service's restrictions are not part of its name.
        match self {
            Self::HttpHost(host) => write!(f, "http://{}", host.trim_end_matches("//")),
            Self::TcpPort(port) => write!(f, "tcp://:{port}"),
            Self::TlsName(name) => write!(f, "https://{}", name.trim_end_matches("//")),
            Self::Said { protocol, port, name } => f.write_str(&protocol.url(name, *port)),
        }
    }
}

/// What a node says of itself to its peers, under 2 KiB in all. How it is written is
/// up to `flocker_gossip::membership`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeFacts {
    /// Its name.
    pub name: Name,
    /// Its region.
    pub region: Name,
    /// Where its control port is reached (4523/udp).
    pub control: SocketAddr,
    /// Where its data port is reached (4524/udp).
    pub data: SocketAddr,
    /// Where its proxy takes HTTP, if it does.
    pub http: Option<SocketAddr>,
    /// The version of its binary.
    pub version: String,
    /// Its zone within the region: nodes of one zone may fail together.
    pub zone: Option<Name>,
    /// Where it is reached from outside its private network, if that is elsewhere.
    pub public: Option<PublicAddresses>,
    /// What it has to give.
    pub capacity: Option<Capacity>,
    /// The kind of storage that its volumes are on. Copies of a volume are kept on one kind.
    pub storage: Option<Name>,
    /// Whether it has a Docker that answers, so that containers can run there.
    pub docker: bool,
}

/// Where a node behind a translation of addresses is reached from outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicAddresses {
    /// Its control port.
    pub control: SocketAddr,
    /// Its data port.
    pub data: SocketAddr,
}

/// What a node has to give to services and volumes, when it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// Processors that it may use.
    pub cpus: u16,
    /// Memory, in bytes.
    pub memory: u64,
    /// Room for volumes, used and free, in bytes.
    pub disk: u64,
}

/// How busy a node is, in per cent, in steps of ten: it is told to every node of the region, and
/// small changes are not worth that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// Of its processors.
    pub cpu: u8,
    /// Of its memory.
    pub memory: u8,
    /// Of its room for volumes.
    pub disk: u8,
}

impl Load {
    /// To the nearest step of ten, and no more than a hundred.
    #[must_use]
    pub fn in_steps(self) -> Self {
        let step = |n: u8| n.min(100).saturating_add(5) / 10 * 10;
        Self { cpu: step(self.cpu), memory: step(self.memory), disk: step(self.disk) }
    }
}
