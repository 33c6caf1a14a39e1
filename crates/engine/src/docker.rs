//! What the engine asks of Docker: to make, start and remove containers. Everything else it does to
//! them itself, through the kernel: stop, freeze, kill, and notice their end. So a Docker that hangs
//! or is gone keeps nothing from being fenced.
//!
//! ```text
//!   agent ── ProcessEngine ──▶ flocker attend (a process of its own, guarded like any service)
//!               │                    │ create, start ──▶ dockerd ──▶ container, in the attendant's
//!               └ remains: removes   │ output, exit code              control group
//!                 what is left over  └ SIGTERM ──▶ its first process
//! ```
//!
//! No container is touched that does not carry this guard's label, except through [`inventory`].

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::time::Duration;

use bollard::Docker as Client;
use bollard::errors::Error;
use bollard::query_parameters::{
    InspectImageOptions, ListContainersOptions, RemoveContainerOptions,
};
use flocker_base::ServiceId;

pub mod images;
pub mod inventory;
mod layers;
mod negotiation;
pub mod registry;
mod selinux;
pub mod storage_driver;
pub mod upload;

pub use selinux::uses_selinux;

cfg_if::cfg_if! {
    if #[cfg(target_os = "linux")] {
        pub mod ambassadors;
        pub(super) mod attach;
        pub mod attachment;
        mod create;
        pub(super) mod exec;
        pub(super) mod gc;
        pub(super) mod init_stub;
        pub(super) mod layer_usage;
        mod mounts;
        mod naming;
        mod nested;
        pub mod network;
        pub mod outgoing;
        mod overlay;
        mod populate;
        pub mod revive;
        mod settings;
        pub mod shared;
        pub(super) mod shim;
        pub(super) mod standby;
        pub(super) mod start_directory;
        pub(super) mod stats;
        pub(super) mod summary;
        mod user;
        pub mod userns;
        pub(super) mod writable_layer;

        pub use init_stub::IDLE_ENTRYPOINT;
        pub use mounts::has_empty_part;
        pub(super) use mounts::is_writable_volume;
        pub use populate::is_used as is_volume_used;
        pub use shim::{SUBCOMMAND as ATTEND, run as attend};
    }
}

/// What a container has written outside its mounts. The paths are the container's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LayerUsage {
    /// The size of all its files.
    pub bytes: u64,
    /// The deepest directory that holds most of that.
    pub directory: PathBuf,
    /// The outermost directories that hold a file, and the files in the root directory.
    pub paths: Vec<PathBuf>,
    /// A directory that holds a file of a database.
    pub database: Option<PathBuf>,
}

/// The labels that say whose a container is.
pub mod label {
    /// Which guard answers for it: the stem of its control groups' names.
    pub const GUARD: &str = "org.flocker.guard";
    /// Which start of its service it is: the same as in its control group's name.
    pub const START: &str = "org.flocker.start";
    /// The service's id.
    pub const SERVICE: &str = "org.flocker.service";
    /// The volume's id.
    pub const VOLUME: &str = "org.flocker.volume";
    /// The epoch that it was started under.
    pub const EPOCH: &str = "org.flocker.epoch";
    /// The cluster of the node that started it.
    pub const CLUSTER: &str = "org.flocker.cluster";
    /// That node.
    pub const STORE: &str = "org.flocker.store";
    /// Set by the agent: a container gets the files of an exited one of its service with the same value.
    pub const LAYER: &str = "org.flocker.layer";
    /// Set by the agent, as `REVISION/NUMBER`: a container does not get the files of another number of its revision.
    pub const RUN: &str = "org.flocker.task-run";
    /// The service's name in the cluster.
    pub const NAME: &str = "org.flocker.name";
    /// Set by the agent: the name that the container takes once that is free.
    pub const WANTED_NAME: &str = "org.flocker.wanted-name";
    /// In the value of [`WANTED_NAME`], this stands for the container's replica number.
    pub const REPLICA: char = '#';

    /// The labels of Docker Compose.
    pub mod compose {
        /// The project's name.
        pub const PROJECT: &str = "com.docker.compose.project";
        /// The service's name in its file.
        pub const SERVICE: &str = "com.docker.compose.service";
        /// The replica number that the container was created with.
        pub const NUMBER: &str = "com.docker.compose.container-number";
        /// `True` on a one-off container. Only Compose sets it to `False`.
        pub const ONE_OFF: &str = "com.docker.compose.oneoff";
        /// Marks the containers that Compose manages. Only Compose sets it.
        pub const CONFIG_HASH: &str = "com.docker.compose.config-hash";
    }
}

/// How Docker is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DockerConfig {
    /// The socket that dockerd listens on.
    pub socket: PathBuf,
    /// What every container is labelled with beside [`label`].
    pub labels: BTreeMap<String, String>,
    /// A container that is not running after this has failed to start, unless Docker still responds.
    pub start_limit: Duration,
}

impl DockerConfig {
    /// The defaults for a dockerd that listens there.
    #[must_use]
    pub const fn new(socket: PathBuf) -> Self {
        Self { socket, labels: BTreeMap::new(), start_limit: Duration::from_secs(60) }
    }
}

/// A question that takes longer has failed; a start may take as long as its engine lets it.
const ANSWER_SECONDS: u64 = 120;

/// A Docker that takes longer to say that it is there is not.
const PING_LIMIT: Duration = Duration::from_secs(2);

/// No options for `inspect_image`, which cannot infer the type of a plain `None`.
const DEFAULT_INSPECTION: Option<InspectImageOptions> = None;

/// Speaks the version that this Docker knows.
async fn connect(socket: &Path) -> Result<Client, String> {
    connect_for(socket, ANSWER_SECONDS).await
}

/// The same for questions that may take so long.
async fn connect_for(socket: &Path, seconds: u64) -> Result<Client, String> {
    negotiation::connect(socket, seconds).await.map_err(|error| no_docker(socket, &error))
}

/// Whether a Docker answers there.
pub async fn answers(socket: &Path) -> bool {
    answers_within(socket, PING_LIMIT).await
}

/// Whether a Docker answers there within this time.
pub async fn answers_within(socket: &Path, limit: Duration) -> bool {
    let asked = async { connect(socket).await?.ping().await.map_err(|error| words(&error)) };
    matches!(tokio::time::timeout(limit, asked).await, Ok(Ok(_)))
}

fn no_docker(socket: &Path, error: &Error) -> String {
    let socket = socket.display();
    match error {
        Error::SocketNotFoundError(_) => format!(
            "Docker not found at {socket}: install it and start dockerd, or specify its socket \
             with --docker"
        ),
        Error::HyperLegacyError { .. } => {
            format!("Docker at {socket} is not responding: check that dockerd is running")
        }
        error => format!("Docker at {socket} is not responding: {}", words(error)),
    }
}

/// What Docker said, without how the answer came.
fn words(error: &Error) -> String {
    match error {
        Error::DockerResponseServerError { message, .. } => match message.split_once(", data: ") {
            // A failed mount quotes its options, which may hold a password.
            Some((mount, rest)) => {
                format!("{mount}: {}", rest.rsplit_once(": ").map_or("", |(_, cause)| cause))
            }
            None => message.clone(),
        },
        error => error.to_string(),
    }
}

/// Where a running container is.
#[cfg(target_os = "linux")]
pub(super) struct Place {
    /// The stem of the guard's control groups.
    pub(super) guard: String,
    /// Which start of its service it is.
    pub(super) start: super::ProcessGroup,
    /// Its own control group.
    pub(super) cgroup: Option<super::cgroup::Cgroup>,
    /// Where its service's output goes.
    pub(super) log: PathBuf,
}

/// One of our containers.
struct Ours {
    id: String,
    /// The start that its label names.
    start: String,
    service: Option<ServiceId>,
}

/// Every container with this guard's label, whatever its state; with `start`, only that one.
async fn ours(client: &Client, guard: &str, start: Option<&str>) -> Result<Vec<Ours>, Error> {
    let mut labels = vec![format!("{}={guard}", label::GUARD)];
    labels.extend(start.map(|start| format!("{}={start}", label::START)));
    let filters = HashMap::from([("label".to_owned(), labels)]);
    let options = ListContainersOptions { all: true, filters: Some(filters), ..Default::default() };
    let found = client.list_containers(Some(options)).await?;
    let ours = found.into_iter().filter_map(|container| {
        let mut labels = container.labels?;
        // The filter is Docker's; the proof is ours.
        let proven = labels.get(label::GUARD).is_some_and(|found| found == guard);
        let start = labels.remove(label::START).filter(|_| proven)?;
        let service = labels.get(label::SERVICE).and_then(|id| id.parse().ok());
        Some(Ours { id: container.id?, start, service })
    });
    Ok(ours.collect())
}

async fn remove(client: &Client, id: &str) -> Result<(), Error> {
    let options = RemoveContainerOptions { force: true, v: true, ..Default::default() };
    match client.remove_container(id, Some(options)).await {
        Err(Error::DockerResponseServerError { status_code: 404, .. }) => Ok(()),
        outcome => outcome,
    }
}
