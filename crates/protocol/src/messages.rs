//! The messages of a transfer. They are JSON, so that different releases can read each other's.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

use flocker_api::{ApiError, Progress, ProjectRequest, Schema};
use flocker_base::{Head, Name, VolumeId};
use flocker_manifest::project::{Project, VolumeSource};
use flocker_replicate::Guid;
use flocker_replicate::transfer::Totals;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::backup::{BackupCommand, BackupRequest};

/// How agents since release 0.3 refuse a request that they do not know.
pub const UNKNOWN_REQUEST: &str = "the agent did not get a valid request";

/// A reply, or the outcome of a request. Whoever asked knows its type.
pub type Outcome = Result<Value, ApiError>;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Message {
    /// Each command gets one reply, and the next is sent only after that.
    Command(Command),
    Reply(Outcome),
    /// Ends the current command early, if it still runs.
    Cancel,
    Signal(Signal),
}

/// What passes between the command line and the coordinator, apart from commands.
#[derive(Debug, Serialize, Deserialize)]
pub enum Signal {
    /// The first message of the command line.
    Request(Box<Request>),
    /// The user has pressed Ctrl-C.
    Interrupt,
    Step(Progress),
    /// `total` is zero if it is unknown.
    Bytes {
        text: String,
        done: u64,
        total: u64,
    },
    Note(String),
    Warning(String),
    /// The last message of the coordinator.
    Done(Outcome),
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Looks for Docker Compose before a deployment. Returns an [`Inspection`].
    Inspect {
        project: Project,
        is_plan: bool,
        options: TakeoverOptions,
    },
    /// Deploys a project on Docker Compose's data. Returns a [`flocker_api::ProjectReply`].
    TakeOver {
        request: ProjectRequest,
        /// The project's directory on the client's machine.
        directory: String,
        options: TakeoverOptions,
        /// The writable relative paths that exist on the client's machine and have no bundle.
        local: BTreeSet<Name>,
        ready_within_ms: u64,
    },
    /// Returns a [`Transferred`].
    Import {
        volume: Name,
        member: Option<Name>,
        from: Location,
        restart: bool,
    },
    /// Exports the current state, or a snapshot or branch. Returns a [`Transferred`].
    Export {
        volume: Name,
        member: Option<Name>,
        snapshot: Option<String>,
        to: Location,
    },
    Backup(BackupRequest),
    /// Returns a [`crate::releases::RolledBack`].
    Rollback(crate::releases::Rollback),
    RestorePoint(crate::restore_points::PointRequest),
    /// Returns the names of the services that were changed.
    Lifecycle(crate::lifecycle::Lifecycle),
    /// Returns [`crate::pairs::Copies`].
    Copies(crate::pairs::CopiesOf),
    /// Returns a [`flocker_api::VolumeChanged`].
    FromReplica(crate::pairs::FromReplica),
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TakeoverOptions {
    /// Whether a running application may be stopped.
    pub may_stop: bool,
    /// Whether to ignore Docker Compose's data.
    pub is_declined: bool,
    /// The only machine to search: a node's name, or [`THIS_MACHINE`].
    pub from: Option<String>,
    /// The project whose volumes are cloned instead.
    pub clone_from: Option<Name>,
    /// The volumes whose `name` is their key.
    #[serde(default)]
    pub self_named: BTreeSet<Name>,
}

impl TakeoverOptions {
    /// The project, with the names that its volumes have in Docker.
    pub fn in_docker(&self, project: &Project) -> Project {
        let mut project = project.clone();
        for key in &self.self_named {
            let source = project.storage.volumes.entry(key.clone());
            source.or_insert_with(|| VolumeSource::Named(key.clone()));
        }
        project
    }

    /// Whether the user has asked for a takeover.
    pub const fn is_asked(&self) -> bool {
        self.may_stop || self.from.is_some()
    }
}

/// How the user names the machine that the command line runs on.
pub const THIS_MACHINE: &str = ".";

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Inspection {
    /// Whether the project has no data yet, so that its volumes can be filled.
    pub is_first: bool,
    /// Whether there is something to take over.
    pub is_found: bool,
    /// The volumes of writable relative paths that no bundle would be applied to.
    pub filled: BTreeSet<Name>,
    /// The external volumes that Docker has without data, by name.
    #[serde(default)]
    pub blank: BTreeSet<Name>,
}

/// Where files are read or written, outside the cluster's volumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Place {
    Path(PathBuf),
    DockerVolume(String),
    /// The tar archive that the command line has opened.
    Archive,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => path.display().fmt(f),
            Self::DockerVolume(name) => write!(f, "Docker volume {name}"),
            Self::Archive => f.write_str("a tar archive"),
        }
    }
}

/// A place on the client's machine, or on a node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Location {
    pub place: Place,
    pub node: Option<Name>,
}

/// The result of an import or an export.
#[derive(Debug, Serialize, Deserialize)]
pub struct Transferred {
    pub volume: Name,
    pub member: Option<Name>,
    /// The source of an import or the destination of an export, for people.
    pub place: String,
    pub files: u64,
    pub bytes: u64,
    /// The snapshot that was exported.
    pub head: Option<Head>,
    /// The branch or Docker volume that keeps what was replaced.
    pub kept: Option<String>,
}

impl Schema for Transferred {
    const SCHEMA: &'static str = "flocker.transferred/1";
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Command {
    Machine(MachineCommand),
    Volume(VolumeCommand),
    Backup(Box<BackupCommand>),
}

/// For a node or for the client's machine.
#[derive(Debug, Serialize, Deserialize)]
pub enum MachineCommand {
    /// Returns the identity of its Docker, if it has one.
    Identify,
    /// Returns a [`crate::compose::Survey`], if it has a Docker.
    Survey(Query),
    /// Returns [`Totals`]. With `is_idle`, no running container may write there.
    Measure { place: Place, is_idle: bool },
    /// Streams what has changed since the previous command with this number, and returns [`Totals`].
    Send { number: usize, place: Place, is_last: bool },
    /// Takes a stream, and returns [`Written`]. A single file in an archive is called `name`.
    Receive { place: Place, name: Name },
    /// Stops a Compose project until the link closes. Returns [`crate::compose::Stopped`].
    Stop(Name),
    /// The project stays stopped when the link closes.
    HandOver,
    /// Undoes `Stop`.
    Restart,
    /// Gives the image with this id its pinned name as a version of `image`.
    TagImage { id: String, image: String },
    /// Streams it under that name.
    SendImage { id: String, image: String },
    /// Loads such a stream.
    ReceiveImage,
}

/// What a survey looks for.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Query {
    pub project: Name,
    /// The names of volumes that may lack the project's label.
    pub names: BTreeSet<String>,
    /// The file's services, by which the project is recognised under another name.
    #[serde(default)]
    pub services: BTreeSet<String>,
    /// Likewise, the keys of its volumes that are named after the project.
    #[serde(default)]
    pub keys: BTreeSet<String>,
}

/// For a node that has the volume.
#[derive(Debug, Serialize, Deserialize)]
pub enum VolumeCommand {
    /// Returns whether the master has files in the volume, or in this member.
    HasData { volume: VolumeId, member: Option<Name> },
    /// Waits until the volume's removed services have stopped.
    AwaitStopped(VolumeId),
    /// Locks the volume for an import.
    Open(Import),
    /// Takes one pass for this path below the import's root, and returns [`Totals`].
    Receive(String),
    /// Takes a snapshot and sends it to the replicas. Returns warnings.
    Replicate(VolumeId),
    /// Completes the import, and returns the branch that keeps the previous data, if there was any.
    Commit,
    /// Undoes an import that is not complete.
    Abort,
    /// Streams a snapshot, by default a new one, and returns its head.
    Export { volume: VolumeId, member: Option<Name>, snapshot: Option<Guid> },
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Import {
    pub volume: VolumeId,
    pub mode: Mode,
    /// The bytes that are expected for this volume, and for all volumes of its node.
    pub bytes: u64,
    pub pool_bytes: u64,
    /// Whether a member waits for the others. Not if its whole project is replaced, which release 0.3 does not tell.
    #[serde(default)]
    pub takes_turn: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Mode {
    /// Writes into a volume that has no data, in any number of passes.
    Fill { is_group: bool, root_member: Option<Name> },
    /// Replaces the volume's files, or one member's. With `restart`, running services are stopped meanwhile.
    Replace { member: Option<Name>, restart: bool },
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Written {
    pub totals: Totals,
    /// The Docker volume that has the destination's previous files.
    pub kept: Option<String>,
}
