//! Where services run: the engine's trait, what it starts and what it tells.
//!
//! ```text
//!   agent ── start / freeze / stop ──▶ Engine ──▶ process::ProcessEngine ──▶ process groups
//!     ▲                                  │             │ launch (holds the command back)
//!     │                                  │             │ docker (attends a container)
//!     └────────── exits, instances ──────┘             └ record (what was started, durable)
//! ```
//!
//! Nothing here decides *whether* a service may run: the agent does, under a lease, and the guard
//! ends it when the lease ends. An engine must never touch a process or container that it cannot
//! prove to have started.

#![cfg_attr(not(target_os = "linux"), allow(unused, reason = "only the client is built"))]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use flocker_base::{BootTime, Epoch, Name, ServiceId, VolumeId, WallTime};
use flocker_model::ContainerSpec;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedMutexGuard, broadcast, mpsc};

pub mod archive;
pub mod bundle;
pub mod docker;
mod error;
pub mod exec;
pub mod log;
pub mod secrets;

pub use error::EngineError;
pub use exec::{Attached, Order, Session};
pub use flocker_model::exec::Ended;
pub use log::LogQuery;
pub use secrets::SecretFile;
// The name of the first release.
pub use exec as beside;

cfg_if::cfg_if! {
    if #[cfg(target_os = "linux")] {
        pub mod bundle_union;
        pub mod cgroup;
        #[cfg(any(test, feature = "testing"))]
        pub mod fake;
        pub mod foreign_containers;
        pub mod group;
        pub mod guard;
        mod health;
        mod holds;
        pub mod launch;
        pub mod layer;
        pub mod layout;
        pub mod mark;
        pub mod oom;
        pub mod orphans;
        mod port;
        pub mod process;
        mod process_tree;
        mod readiness;
        mod record;
        pub mod server;
        mod watch;
        mod withheld;

        pub use cgroup::Cgroups;
        pub use flocker_network::kernel::netlink;
        pub use group::ProcessGroup;
        pub use record::boot_id;
        pub use withheld::stored_failure;
        // The name of the first release.
        pub use foreign_containers as outsiders;
    }
}

/// A process or a container that takes longer to start is stuck, however slow the machine is.
const MAX_START_TIME: Duration = Duration::from_secs(600);

/// Everything needed to start a service once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Launch {
    /// Which service.
    pub service: ServiceId,
    /// What people call it.
    pub name: Name,
    /// Its volume. One of many has none, and its own id stands here.
    pub volume: VolumeId,
    /// The epoch that this node holds the volume under.
    pub epoch: Epoch,
    /// The program and its arguments.
    pub command: Vec<String>,
    /// The user's own variables. Those that the engine sets win over them.
    pub environment: BTreeMap<String, String>,
    /// The volume's folder, and the command's working folder.
    pub folder: PathBuf,
    /// The node's own address to listen on.
    pub host: IpAddr,
    /// Ready when a GET of this path answers 2xx or 3xx; without one, when the port is open. A container with
    /// a health check must pass that, too.
    pub health_path: Option<String>,
    /// How long it may take to end by itself.
    pub stop_grace: Duration,
    /// The container that the command runs in; without one it is a plain process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<Container>,
    /// What it is one of many of, if it is. Then `service` is the id of this one alone, and `folder` an
    /// empty one that goes with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub one_of: Option<OneOf>,
    /// What a service with a volume was wanted as.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wanted_as: Option<WantedAs>,
    /// What it reads from files in memory. It is never written down.
    #[serde(skip)]
    pub secrets: Vec<SecretFile>,
}

flocker_base::debug_with_private_fields!(
    Launch,
    harmless: [service, name, volume, epoch, folder, host, stop_grace, container, one_of, wanted_as, secrets],
    private: [command, environment, health_path]
);

/// A service that runs many times at once, each without a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OneOf {
    /// The service.
    pub service: ServiceId,
    /// Tells the definition that it was started by from others.
    pub definition: u64,
}

/// Tells what a service was wanted as when it was started from what it is wanted as at another time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WantedAs {
    /// Its definition.
    pub definition: u64,
    /// What its secrets were.
    pub secrets: u64,
    /// The version of flocker that worked these out: another one may do so otherwise.
    pub version: String,
}

/// A container with what is known only where it starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Container {
    /// What it is made of.
    pub spec: ContainerSpec,
    /// Where it sees the volume's folder; empty if it has no volume.
    pub volume_path: String,
}

/// A service that runs here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Instance {
    /// Which service.
    pub service: ServiceId,
    /// Its volume.
    pub volume: VolumeId,
    /// The epoch that it was started under.
    pub epoch: Epoch,
    /// The leader of its process group: of a container, the process that attends it.
    pub pid: u32,
    /// The leader's start in clock ticks since the boot: with the pid, the proof of which process
    /// it is. The guard asks for it.
    pub start_ticks: u64,
    /// Where it listens.
    pub address: SocketAddr,
    /// When it was started.
    pub started: BootTime,
    /// Whether it is frozen now.
    pub frozen: bool,
    /// What it is one of many of, if it is.
    pub one_of: Option<OneOf>,
    /// What a service with a volume was wanted as when it was started, if that is known.
    pub wanted_as: Option<WantedAs>,
    /// Whether its container fails its health check.
    pub unhealthy: bool,
    /// The time that its health check gives it until it is ready; nothing without one.
    pub may_take: Duration,
    /// The stop that the guard has yet to end, once the lease is known to stand.
    pub to_resume: Option<Stop>,
}

/// One of a service's stops that the guard alone ends, by a number that rises: what is said of one may
/// come when there has been another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Stop(pub u64);

/// Why a service is held frozen. It runs again only when no hold is left, so that the end of a
/// snapshot cannot thaw a service whose lease is late.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Hold {
    /// A snapshot is being read.
    Snapshot,
    /// The lease was not renewed in time.
    Lease,
}

/// A service that ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exit {
    /// Which service.
    pub service: ServiceId,
    /// Its volume.
    pub volume: VolumeId,
    /// The epoch that it was started under.
    pub epoch: Epoch,
    /// The leader's pid.
    pub pid: u32,
    /// How it ended.
    pub how: Ended,
    /// Whether the engine was told to end it.
    pub asked: bool,
}

/// What a service has taken of its machine since it started, and what it has now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Processor time, of all cores together.
    pub cpu: Duration,
    /// Bytes of memory, without what is only kept of files in case it is read again.
    pub memory: u64,
    /// Bytes that came and went by its own network, if it has one.
    pub network: Option<(u64, u64)>,
}

/// Counters of what a service does. Only their changes have a meaning, and they fall when a process is gone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// Processor time, of all cores together.
    pub cpu: Duration,
    /// Bytes read from disks, the page cache, pipes and sockets.
    pub read: u64,
    /// Bytes written to files, pipes and sockets.
    pub written: u64,
    /// Bytes that are bound for a disk, even if they are still in the page cache.
    pub stored: u64,
    /// Changes with the files of its volume, unless it shares them with another instance.
    pub files: u64,
    /// Bytes received and sent on its own network, if it has one.
    pub network: u64,
    /// Bytes in its log.
    pub log: u64,
}

impl From<Stats> for Activity {
    fn from(stats: Stats) -> Self {
        let (received, sent) = stats.network.unwrap_or_default();
        Self { cpu: stats.cpu, network: received.saturating_add(sent), ..Self::default() }
    }
}

/// The state of a container's health check.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CheckState {
    /// It has not passed yet, and still has time to.
    Starting,
    /// It passes, or there is none.
    Passing,
    /// It has used up its retries, with this last output.
    Failing(String),
}

/// Asked between a service's fork and its first instruction; the guard is told of the process
/// here, so that no instant exists at which a service runs unguarded.
#[cfg(target_os = "linux")]
#[async_trait]
pub trait LaunchGate: Send + Sync {
    /// Lets it run, or says why not.
    ///
    /// # Errors
    /// The reason, in words; the process then ends without having run the command.
    async fn admit(&self, launch: &Launch, group: ProcessGroup) -> Result<(), String>;
}

/// Starts, freezes and ends services.
#[cfg(target_os = "linux")]
#[async_trait]
pub trait Engine: Send + Sync {
    /// Starts the service; it may not be ready yet. Dropping the future does not undo the start.
    ///
    /// # Errors
    /// [`EngineError::AlreadyRuns`], [`EngineError::Starting`] or [`EngineError::Start`].
    async fn start(&self, launch: &Launch) -> Result<Instance, EngineError>;

    /// Does all that a start of just this launch takes long for, and that nothing of the service is run by. It may
    /// run here as it was wanted before, and its volume's folder need not be there yet. What was made ready goes if
    /// it is not needed soon. To drop the future does not undo it.
    ///
    /// # Errors
    /// [`EngineError::Start`]: the service then starts as usual.
    async fn prepare(&self, launch: &Launch) -> Result<(), EngineError>;

    /// Attaches the containers that start from now on to this network. Without one they stay on Docker's bridge.
    fn set_network(&self, _network: std::sync::Arc<dyn docker::attachment::ContainerNetwork>) {}

    /// What runs here, with what was adopted from before a restart of the agent.
    async fn instances(&self) -> Vec<Instance>;

    /// Stops every thread of the service and returns when they all stand. May wait for a few
    /// milliseconds. When that fails the hold stays: the caller thaws, hands over or kills.
    ///
    /// # Errors
    /// [`EngineError::NotHere`], [`EngineError::Stuck`] or [`EngineError::System`].
    fn freeze(&self, service: ServiceId, hold: Hold) -> Result<(), EngineError>;

    /// Lifts this hold; the service runs on when it was the last one.
    ///
    /// # Errors
    /// [`EngineError::NotHere`] or [`EngineError::System`].
    fn thaw(&self, service: ServiceId, hold: Hold) -> Result<(), EngineError>;

    /// Turns a snapshot's hold into one for the lease and leaves the service as it is: the guard is to
    /// let it run on, see [`Instance::to_resume`].
    ///
    /// # Errors
    /// [`EngineError::NotHere`].
    fn hand_over(&self, service: ServiceId) -> Result<(), EngineError>;

    /// The guard has ended this stop: lifts the hold for the lease, unless there was another since.
    /// Nothing runs on by it.
    ///
    /// # Errors
    /// [`EngineError::NotHere`].
    fn resumed(&self, service: ServiceId, stop: Stop) -> Result<(), EngineError>;

    /// Asks it to end, and kills it when the grace is over. A service held for its lease is killed
    /// at once, for it may not run another instruction. Returns when nothing of it is left.
    ///
    /// # Errors
    /// [`EngineError::NotHere`], [`EngineError::Stuck`] or [`EngineError::System`].
    async fn stop(&self, service: ServiceId, grace: Duration) -> Result<Exit, EngineError>;

    /// Waits until nothing of it can run any more. [`Self::stop`] may return much later: Docker clears up after a
    /// container. Without end for a service that does not run here.
    async fn until_still(&self, service: ServiceId);

    /// Whether nothing of it can run at this moment, as of a service that does not run here.
    fn is_still(&self, service: ServiceId) -> bool;

    /// Kills it. Returns when nothing of it is left.
    ///
    /// # Errors
    /// [`EngineError::NotHere`], [`EngineError::Stuck`] or [`EngineError::System`].
    async fn kill(&self, service: ServiceId) -> Result<Exit, EngineError>;

    /// What the running service was started with. It may lack its secrets.
    fn launch_of(&self, service: ServiceId) -> Option<Launch>;

    /// Disconnects a container from every network for good, kills the commands that run beside it, and asks it to
    /// end. It stays frozen if it is: only the guard resumes it. Its mounts and privileges are the caller's to judge.
    ///
    /// # Errors
    /// [`EngineError::NotHere`], or [`EngineError::System`] if it may still be connected.
    async fn cut_off(&self, service: ServiceId) -> Result<(), EngineError>;

    /// The service's processes with one of these names whose working directory is on its volume.
    async fn servers(
        &self,
        service: ServiceId,
        programs: &[&str],
    ) -> Vec<std::sync::Arc<dyn server::Server>>;

    /// Waits until it serves.
    ///
    /// # Errors
    /// [`EngineError::NotHere`], [`EngineError::NotReady`] or [`EngineError::Ended`].
    async fn ready(&self, service: ServiceId, deadline: Duration) -> Result<(), EngineError>;

    /// Whether [`Self::ready`] is known to have succeeded for the running instance, under this agent or an earlier one.
    fn has_been_ready(&self, _service: ServiceId) -> bool {
        false
    }

    /// The state of the service's health check. This probes nothing.
    fn check(&self, _service: ServiceId) -> CheckState {
        CheckState::Passing
    }

    /// Whether a command succeeds in the service's container; `None` if it cannot be run. Its output is discarded.
    async fn passes(
        &self,
        _service: ServiceId,
        _command: &[String],
        _timeout: Duration,
    ) -> Option<bool> {
        None
    }

    /// Whether its main port accepts a connection now; `None` if it has none, or that is unknown.
    async fn listens(&self, _service: ServiceId) -> Option<bool> {
        None
    }

    /// The directory with most of what a container has written outside its mounts, and the bytes in
    /// all. Logs, caches and temporary files do not count. Blocks.
    fn written_outside_mounts(&self, service: ServiceId) -> Option<(PathBuf, u64)> {
        self.layer_usage(service).map(|usage| (usage.directory, usage.bytes))
    }

    /// The same in more detail. Blocks.
    fn layer_usage(&self, _service: ServiceId) -> Option<docker::LayerUsage> {
        None
    }

    /// The writable layers of its containers, if it keeps any.
    fn layers(&self) -> Option<&dyn layer::Layers> {
        None
    }

    /// Runs a command in the service's place: with its environment and in its folder, or in its
    /// container. It is frozen and ends with the service, and is killed when the deadline is over.
    ///
    /// # Errors
    /// [`EngineError::NotHere`], [`EngineError::Frozen`] or [`EngineError::Command`].
    async fn run(
        &self,
        service: ServiceId,
        command: &[String],
        deadline: Duration,
    ) -> Result<(), EngineError>;

    /// Runs a command in the service's place as [`Self::run`] does, for somebody who speaks with it. It ends
    /// when nobody takes what it says any more.
    ///
    /// # Errors
    /// [`EngineError::NotHere`], [`EngineError::Frozen`] or [`EngineError::Command`].
    async fn attach(&self, service: ServiceId, order: &Order) -> Result<Attached, EngineError>;

    /// Starts what [`Self::attach`] cannot express.
    ///
    /// # Errors
    /// Those of [`Self::attach`] and [`Self::start`].
    async fn session(&self, service: ServiceId, _what: &Session) -> Result<Attached, EngineError> {
        Err(EngineError::NotHere { service })
    }

    /// The service's processes; none if it does not run here.
    async fn processes(&self, _service: ServiceId) -> Vec<exec::Process> {
        Vec::new()
    }

    /// What the service has said here, of all its starts, as far as it is kept. Nothing if it never ran here.
    async fn logs(&self, service: ServiceId, query: LogQuery) -> mpsc::Receiver<io::Result<Bytes>>;

    /// Writes what a failed command has printed to the service's log, and returns what an error may say of it.
    fn withhold(
        &self,
        _service: ServiceId,
        step: &str,
        _output: &flocker_base::Private<String>,
    ) -> String {
        step.to_owned()
    }

    /// Removes the logs of services that are not among these, if nobody has written to them for seven days. Blocks:
    /// for a thread that may.
    fn remove_logs(&self, _known: &BTreeSet<ServiceId>, _now: WallTime) {}

    /// Erases the secrets, records and containers of its services, for a node that will never run one again.
    ///
    /// # Errors
    /// What is left, and why. Another call may succeed.
    async fn erase(&self) -> Result<(), String> {
        Ok(())
    }

    /// What the service takes of its machine.
    ///
    /// # Errors
    /// [`EngineError::NotHere`] or [`EngineError::System`].
    async fn stats(&self, service: ServiceId) -> Result<Stats, EngineError>;

    /// What the service has done so far, together with its health check.
    ///
    /// # Errors
    /// [`EngineError::NotHere`] or [`EngineError::System`].
    async fn activity(&self, service: ServiceId) -> Result<Activity, EngineError> {
        self.stats(service).await.map(Activity::from)
    }

    /// Waits for a health check that is running or due, and runs no other until the result is dropped. Cancel safe.
    async fn pause_checks(&self, _service: ServiceId) -> Option<OwnedMutexGuard<()>> {
        None
    }

    /// The bytes that the service's processes have read from disks and written to them; 0 if that is unknown.
    async fn disk_bytes(&self, _service: ServiceId) -> u64 {
        0
    }

    /// The instances whose containers were stopped through Docker, and have not started since. Each stays among
    /// [`Self::instances`] until its container is removed. A start through Docker renews [`Instance::started`].
    fn docker_stops(&self) -> tokio::sync::watch::Receiver<BTreeSet<ServiceId>> {
        tokio::sync::watch::channel(BTreeSet::new()).1
    }

    /// Tells of each end from now on. A receiver that lags loses the oldest: [`Self::instances`]
    /// has the truth.
    fn exits(&self) -> broadcast::Receiver<Exit>;
}
