//! The messages of a transfer. They are JSON, so that different releases can read each other's.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

use flocker_api::{Progress, ProjectRequest, ReleaseReply, Schema, VolumeChanged};
use flocker_base::{Head, Name, VolumeId};
use flocker_manifest::project::{Project, VolumeSource};
use flocker_replicate::Guid;
use flocker_replicate::transfer::Totals;
use serde::{Deserialize, Serialize};

use crate::backup::{BackupCommand, BackupRequest};
use crate::compose::{Stopped, Survey};
use crate::lifecycle::{Lifecycle, Restarted};
use crate::pairs::{Copies, CopiesOf, FromReplica};
use crate::releases::{Rollback, RolledBack, ServicePlan};
use crate::reply::{Outcome, Reply, newtype};
use crate::restore_points::{PointEntry, PointRequest};

/// How agents since release 0.3 refuse a request that they do not know.
pub const UNKNOWN_REQUEST: &str = "the agent did not get a valid request";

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
    /// Looks for Docker Compose before a deployment.
    Inspect {
        project: Project,
        is_plan: bool,
        options: TakeoverOptions,
        #[serde(skip)]
        reply: Reply<Inspection>,
    },
    /// Deploys a project on Docker Compose's data.
    TakeOver {
        request: ProjectRequest,
        /// The project's directory on the client's machine.
        directory: String,
        options: TakeoverOptions,
        /// The writable relative paths that exist on the client's machine and have no bundle.
        local: BTreeSet<Name>,
        ready_within_ms: u64,
        #[serde(skip)]
        reply: Reply<ReleaseReply>,
    },
    Import {
        volume: Name,
        member: Option<Name>,
        from: Location,
        restart: bool,
        #[serde(skip)]
        reply: Reply<Transferred>,
    },
    /// Exports the current state, or a snapshot or branch.
    Export {
        volume: Name,
        member: Option<Name>,
        snapshot: Option<String>,
        to: Location,
        #[serde(skip)]
        reply: Reply<Transferred>,
    },
    Backup(BackupRequest),
    #[serde(with = "newtype")]
    Rollback(Rollback, Reply<RolledBack>),
    #[serde(with = "newtype")]
    RestorePoint(PointRequest, Reply<PointEntry>),
    /// Returns the names of the services that were changed.
    #[serde(with = "newtype")]
    Lifecycle(Lifecycle, Reply<Vec<Name>>),
    #[serde(with = "newtype")]
    Copies(CopiesOf, Reply<Copies>),
    #[serde(with = "newtype")]
    FromReplica(FromReplica, Reply<VolumeChanged>),
    #[serde(with = "newtype")]
    PlanServiceRollback(flocker_api::RollbackRequest, Reply<ServicePlan>),
    /// Like [`Self::Lifecycle`], with a dry run and the containers.
    Restart {
        change: Lifecycle,
        is_plan: bool,
        #[serde(skip)]
        reply: Reply<Restarted>,
    },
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
    /// The writable relative paths that hold the project's own files, and so stay in place. If the client
    /// does not say, all paths stay.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_paths: Option<BTreeSet<String>>,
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

impl From<MachineCommand> for Command {
    fn from(command: MachineCommand) -> Self {
        Self::Machine(command)
    }
}

impl From<VolumeCommand> for Command {
    fn from(command: VolumeCommand) -> Self {
        Self::Volume(command)
    }
}

/// For a node or for the client's machine.
#[derive(Debug, Serialize, Deserialize)]
pub enum MachineCommand {
    /// Returns the identity of its Docker, if it has one.
    Identify(#[serde(skip)] Reply<Option<String>>),
    /// Searches its Docker, if it has one.
    #[serde(with = "newtype")]
    Survey(Query, Reply<Option<Survey>>),
    /// Counts the files and bytes. With `is_idle`, no running container may write there.
    Measure {
        place: Place,
        is_idle: bool,
        #[serde(skip)]
        reply: Reply<Totals>,
    },
    /// Streams what has changed since the previous command with this number.
    Send {
        number: usize,
        place: Place,
        is_last: bool,
        #[serde(skip)]
        reply: Reply<Totals>,
    },
    /// Takes a stream. A single file in an archive is called `name`.
    Receive {
        place: Place,
        name: Name,
        #[serde(skip)]
        reply: Reply<Written>,
    },
    /// Stops a Compose project until the link closes.
    #[serde(with = "newtype")]
    Stop(Name, Reply<Stopped>),
    /// The project stays stopped when the link closes.
    HandOver(#[serde(skip)] Reply<()>),
    /// Undoes `Stop`.
    Restart(#[serde(skip)] Reply<()>),
    /// Moves data that was taken over out of the way, and returns where it is now. `relative` is its path
    /// in the project's directory.
    SetAside {
        place: Place,
        relative: Option<String>,
        #[serde(skip)]
        reply: Reply<Option<PathBuf>>,
    },
    /// Gives the image with this id its pinned name as a version of `image`.
    TagImage {
        id: String,
        image: String,
        #[serde(skip)]
        reply: Reply<()>,
    },
    /// Streams it under that name.
    SendImage {
        id: String,
        image: String,
        #[serde(skip)]
        reply: Reply<()>,
    },
    /// Loads such a stream.
    ReceiveImage(#[serde(skip)] Reply<()>),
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
    HasData {
        volume: VolumeId,
        member: Option<Name>,
        #[serde(skip)]
        reply: Reply<bool>,
    },
    /// Waits until the volume's removed services have stopped.
    #[serde(with = "newtype")]
    AwaitStopped(VolumeId, Reply<()>),
    /// Locks the volume for an import.
    #[serde(with = "newtype")]
    Open(Import, Reply<()>),
    /// Takes one pass for this path below the import's root.
    #[serde(with = "newtype")]
    Receive(String, Reply<Totals>),
    /// Takes a snapshot and sends it to the replicas. Returns warnings.
    #[serde(with = "newtype")]
    Replicate(VolumeId, Reply<Vec<String>>),
    /// Completes the import, and returns the branch that keeps the previous data, if there was any.
    Commit(#[serde(skip)] Reply<Option<String>>),
    /// Undoes an import that is not complete.
    Abort(#[serde(skip)] Reply<()>),
    /// Streams a snapshot, by default a new one, and returns its head.
    Export {
        volume: VolumeId,
        member: Option<Name>,
        snapshot: Option<Guid>,
        #[serde(skip)]
        reply: Reply<Option<Head>>,
    },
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
