//! What agents ask of one another over the control port: reports for the status, moves, and
//! edits that belong to a volume's master. Only messages; what they do is elsewhere.
//!
//! The content is JSON: these messages are few, carry the API's own documents, and agents of two
//! versions must understand each other's.

use bytes::Bytes;
use flocker_api::{
    ApiError, ConnectionGroup, CopyCheck, EventEntry, Forecast, InstanceStats, MoveReport,
    MoveRequest, Progress, PromoteRequest, Promoted, VolumeChanged,
};
use flocker_base::{BootTime, Epoch, Head, Name, ServiceId, StoreId, VolumeId, WallTime};
use flocker_gossip::map::Amendment;
use flocker_gossip::model::{ImagePin, ServiceSpec, VolumePolicy, VolumeSpec};
use flocker_placement::takeover::NodeCondition;
use flocker_replicate::{Guid, SnapshotInfo, Usage, VolumeSpace};
use serde::{Deserialize, Serialize};

mod added;
mod balance;
mod layers;
mod report;
mod restore_point;
mod service_report;

pub use BranchInventory as BranchHolding;
pub use Inventory as Holding;
pub use RunningReport as Running;
pub use ServiceReport as Standing;
pub use SnapshotCommand as Order;
pub use StatelessReport as Word;
pub use VerifyRequest as Look;
pub use added::{
    AddedRequest, InspectImage, MemberState, ReplicaAction, ReplicaAnswer, ResetMembers,
};
pub use balance::{BalanceReport, BalanceRequest, Headroom, Utilization};
pub use layers::{LayerAnswer, LayerRequest};
pub use report::{CopyReport, InstanceReport, ReplicaReport, Report, TakeoverReport};
pub use restore_point::{Capture, RoundReply, RoundStep};
pub use service_report::{CrashLoop, RunningReport, ServiceReport};

// The names under which these types were first released.

/// The first byte of every message.
const VERSION: u8 = 1;

/// A question of one agent to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// What do you hold and run?
    Report,
    /// The same, from the volume after this one on: a report says where it ends.
    ReportAfter(VolumeId),
    /// Move a service of which you are the master.
    StartMove(MoveRequest),
    /// The same, and cut the work that does not finish in time. Unknown to release 0.1.
    ForceMove(MoveRequest),
    /// What would it take to move a service of which you are the master?
    Forecast(MoveRequest),
    /// What would a move do with the connections to this volume's services? Unknown to release 0.1.
    Connections(VolumeId),
    /// How does that move fare? Answers with the progress from this index on.
    WatchMove {
        /// The operation.
        operation: u64,
        /// How many lines of progress the asker has.
        from: u32,
    },
    /// Start these services as soon as their volume is yours; answered once they are ready.
    TakeOver {
        /// The volume being released to you.
        volume: VolumeId,
        /// Give it back if they fail before they have answered.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        on_trial: bool,
    },
    /// You have every write of this volume: database sessions may resume on it.
    InheritHistory(VolumeId, flocker_proxy::History),
    /// Would you take over what you are given?
    MayLead,
    /// Can you take this volume over now? Unknown to release 0.1.
    CanTakeOver {
        /// The volume, of which the asker is the master.
        volume: VolumeId,
    },
    /// What condition are you in? Unknown to release 0.1.
    Condition,
    /// Have this image, before you are to start a container of it.
    HaveImage {
        /// The volume that it will run with.
        volume: VolumeId,
        /// Its name.
        image: String,
    },
    /// Make ready what runs with this volume: it is about to be yours.
    Prepare {
        /// The volume.
        volume: VolumeId,
        /// The epoch that you will lead it under.
        next: Epoch,
    },
    /// Record this service, whose volume is yours.
    PutService(ServiceSpec),
    /// Record this volume, which is yours.
    PutVolume(VolumeSpec),
    /// Forget this service, whose volume is yours.
    DeleteService(ServiceId),
    /// Make this change of a volume that is yours, or of a service with such a volume.
    Amend(Amendment),
    /// Make your copy of a volume its master: a person said so.
    Promote(PromoteRequest),
    /// Which snapshots of a volume that you lead do you hold?
    Snapshots {
        /// The volume.
        volume: VolumeId,
    },
    /// What do you have of a volume?
    Holding {
        /// The volume.
        volume: VolumeId,
        /// Only snapshots older than this one; then no branches.
        before: Option<Head>,
    },
    /// Do this with a volume's snapshots.
    Order(SnapshotCommand),
    /// How does that fare? Answers with the progress from this index on.
    WatchOrder {
        /// The operation.
        operation: u64,
        /// How many lines of progress the asker has.
        from: u32,
    },
    /// Read your copy of a volume whole. Answered at once: ask again until it has been read.
    Look(VerifyRequest),
    /// This is thought of your copy of a volume that I lead.
    NoteCheck {
        /// The volume.
        volume: VolumeId,
        /// What is thought of it.
        check: CopyCheck,
    },
    /// Remove your copy of a volume that I lead, if others have all of it: I send you a new one.
    GiveUpCopy {
        /// The volume.
        volume: VolumeId,
    },
    /// This runs on me of services without volumes. What runs on you?
    Instances(Box<StatelessReport>),
    /// How do these services stand with you?
    Standings(Vec<ServiceId>),
    /// What do your services take of your machine?
    Stats,
    /// Stop and start this service, whose volume is yours.
    Restart(ServiceId),
    /// Send what was written to this volume, which is yours, to its replicas.
    Replicate(VolumeId),
    /// Which images do you have under these names?
    Images {
        /// The names.
        images: Vec<String>,
        /// Whether to give each its pinned name too.
        tag: bool,
    },
    /// Is this time past by your clock?
    IsPast {
        /// The time.
        time: WallTime,
    },
    /// What does your clock show, the one that leases run on?
    Clock,
    /// About your drain or your load. Unknown to release 0.1.
    Balance(BalanceRequest),
    /// Add these events of mine to your log. Unknown to release 0.1.
    Events(Vec<EventEntry>),
}

/// The answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// To [`Request::Report`].
    Report(Report),
    /// To [`Request::StartMove`]: the operation to watch.
    Started {
        /// Its number on the answering node.
        operation: u64,
    },
    /// To [`Request::WatchMove`].
    Progress {
        /// New lines.
        lines: Vec<Progress>,
        /// The end, once it has come.
        outcome: Option<Result<MoveReport, ApiError>>,
    },
    /// To [`Request::Forecast`].
    Forecast(Forecast),
    /// To [`Request::Connections`].
    Connections(Vec<ConnectionGroup>),
    /// To [`Request::TakeOver`]: the service answers under this epoch.
    Serving {
        /// The epoch.
        epoch: Epoch,
    },
    /// Done.
    Done,
    /// To [`Request::Amend`]: it is not made and never will be, for this reason.
    Outdated {
        /// Why.
        why: String,
    },
    /// Not done, and why.
    Refused(ApiError),
    /// To [`Request::Promote`].
    Promoted(Promoted),
    /// To [`Request::Snapshots`]: the newest ones' identities.
    Snapshots(Vec<Guid>),
    /// To [`Request::Holding`].
    Holding(Inventory),
    /// To [`Request::Standings`].
    Standings(Vec<ServiceReport>),
    /// To [`Request::Images`].
    Images(Vec<(String, ImagePin)>),
    /// To [`Request::Stats`].
    Stats(Vec<InstanceStats>),
    /// To [`Request::Look`]: nothing while it goes on.
    Looked(Option<Finding>),
    /// To [`Request::Instances`].
    Instances(Box<StatelessReport>),
    /// To [`Request::Clock`].
    Clock(BootTime),
    /// To [`Request::Balance`].
    Balance(BalanceReport),
    /// To [`Request::Condition`].
    Condition(NodeCondition),
    /// To [`Request::WatchOrder`].
    OrderProgress {
        /// New lines.
        lines: Vec<Progress>,
        /// The end, once it has come.
        outcome: Option<Result<VolumeChanged, ApiError>>,
    },
}

/// What a node says of the services without volumes that it runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatelessReport {
    /// The count of its store's starts, and of what it has said since the last: the highest counts.
    pub number: (u64, u64),
    /// For how long its agent has run, in milliseconds.
    pub up_ms: u64,
    /// Whether it takes instances: not while it stops, nor if it only votes.
    pub takes: bool,
    /// Services that it cannot run at the moment.
    #[serde(default)]
    pub unable: Vec<ServiceId>,
    /// Services of which it may have a writable layer without a container.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub idle_layers: Vec<ServiceId>,
    /// Services whose only instance has files of its own there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub with_files: Vec<ServiceId>,
    /// The volumes that are to leave it, and that it has failed to move.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stuck_volumes: Vec<VolumeId>,
    /// What it runs.
    pub runs: Vec<Runs>,
}

/// Instances of one service that were started by one definition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Runs {
    /// The service.
    pub service: ServiceId,
    /// Tells its definition from others.
    pub definition: u64,
    /// How many of them answer.
    pub ready: u16,
    /// How many there are.
    pub all: u16,
}

/// A look at a whole copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyRequest {
    /// The volume.
    pub volume: VolumeId,
    /// The snapshot that is read.
    pub snapshot: Guid,
    /// Random: tells this look from others.
    pub number: u64,
    /// Nodes with sound copies, from which what cannot be read is to be mended first; none if nothing is.
    pub mend_from: Vec<StoreId>,
}

/// What a look at a copy found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Finding {
    /// All of it can be read.
    Sound {
        /// The snapshot's print, in hexadecimal: the same wherever it holds the same.
        print: String,
        /// Damaged files beside it that were written anew.
        mended: u64,
    },
    /// It cannot be read, or is not what was written.
    Damaged {
        /// What the storage says.
        why: String,
    },
    /// Nothing was found out.
    Unread {
        /// Why not.
        why: String,
    },
}

/// What is done with snapshots on the node that has them, or that leads the volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SnapshotCommand {
    /// Compare its copies, and mend what is damaged. For the master.
    Scrub {
        /// The volume.
        volume: VolumeId,
    },
    /// Give the volume, which nothing may use, to this node. For the master.
    Lend {
        /// The volume.
        volume: VolumeId,
        /// Who is to lead it.
        to: StoreId,
    },
    /// Take one now. For the master.
    Snapshot {
        /// The volume.
        volume: VolumeId,
    },
    /// Take the volume back to this one. For the master.
    Rollback {
        /// The volume.
        volume: VolumeId,
        /// The snapshot.
        to: Guid,
    },
    /// Put a file or folder of this one back. For the master.
    Restore {
        /// The volume.
        volume: VolumeId,
        /// The snapshot.
        snapshot: Guid,
        /// Who holds it.
        holders: Vec<StoreId>,
        /// The path in the volume.
        path: Vec<u8>,
    },
    /// Make new volumes of it.
    Clone {
        /// The volume.
        volume: VolumeId,
        /// The snapshot.
        snapshot: Guid,
        /// The new volumes' names.
        names: Vec<Name>,
        /// How they are kept.
        policy: Box<VolumePolicy>,
    },
    /// Remove it here.
    Forget {
        /// The volume.
        volume: VolumeId,
        /// The snapshot.
        snapshot: Guid,
    },
    /// Drop a branch here.
    DropBranch {
        /// The volume.
        volume: VolumeId,
        /// The branch.
        branch: String,
        /// Its newest snapshot, as the asker saw it.
        tip: Guid,
    },
    /// The dry run of [`Self::Restore`], which an agent before 0.6.0 does not know.
    PlanRestore {
        /// The volume.
        volume: VolumeId,
        /// The snapshot.
        snapshot: Guid,
        /// The nodes that have it.
        holders: Vec<StoreId>,
        /// The path in the volume.
        path: Vec<u8>,
    },
}

/// What a node has of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// Snapshots of the main line, the newest first.
    pub snapshots: Vec<SnapshotInfo>,
    /// Whether there are older ones.
    pub more: bool,
    /// Branches.
    pub branches: Vec<BranchInventory>,
    /// The snapshots in them, but for their newest.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub in_branches: Vec<Guid>,
    /// The last snapshot of each epoch that the main line has passed through, held or not.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub epoch_ends: Vec<flocker_replicate::Ancestor>,
    /// The room that it takes there.
    pub usage: Usage,
    /// The space that it took when it was last measured.
    #[serde(default)]
    pub space: Option<VolumeSpace>,
    /// What the node's storage does not replicate.
    #[serde(default)]
    pub not_replicated: Vec<String>,
    /// Why no snapshots are taken, if the node leads the volume.
    #[serde(default)]
    pub snapshot_error: Option<String>,
    /// What its copy was found to be when it was last read whole.
    #[serde(default)]
    pub check: Option<CopyCheck>,
}

/// A branch on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BranchInventory {
    /// Its name.
    pub name: String,
    /// When it was set aside.
    pub kept_at: WallTime,
    /// How many snapshots it holds.
    pub snapshots: u64,
    /// The newest of them.
    pub tip: SnapshotInfo,
}

/// Why a message of another agent was not understood.
#[derive(Debug, thiserror::Error)]
pub enum RpcError {
    /// It was made by a newer or a broken agent.
    #[error(
        "received a version {0} message, but this agent supports version {VERSION}: upgrade \
         flocker"
    )]
    Version(u8),
    /// It has no content.
    #[error("empty message")]
    Empty,
    /// Its content is no message.
    #[error("cannot decode the message: {0}")]
    Malformed(#[from] serde_json::Error),
}

/// The bytes of a message.
///
/// # Errors
/// [`RpcError::Malformed`] if it cannot be encoded.
pub fn encode<T: Serialize>(message: &T) -> Result<Bytes, RpcError> {
    let mut bytes = vec![VERSION];
    serde_json::to_writer(&mut bytes, message)?;
    Ok(bytes.into())
}

/// The message in the bytes. Trailing bytes are an error.
///
/// # Errors
/// [`RpcError`] if it is not one.
pub fn decode<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> Result<T, RpcError> {
    match bytes.split_first() {
        None => Err(RpcError::Empty),
        Some((&VERSION, body)) => Ok(serde_json::from_slice(body)?),
        Some((&other, _)) => Err(RpcError::Version(other)),
    }
}

#[cfg(test)]
mod tests {
    use flocker_api::Destination;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn messages_round_trip() {
        let request = Request::StartMove(MoveRequest {
            service: Name::new("tally").expect("a name"),
            to: Destination::Region(Name::new("us").expect("a name")),
        });
        let bytes = encode(&request).expect("encodes");
        assert_eq!(decode::<Request>(&bytes).expect("decodes"), request);
        let reply = Reply::Refused(ApiError::not_found("no such service").hint("look"));
        let bytes = encode(&reply).expect("encodes");
        assert_eq!(decode::<Reply>(&bytes).expect("decodes"), reply);
        let plain = Reply::Refused(ApiError::not_found("no such service"));
        let bytes = encode(&plain).expect("encodes");
        assert_eq!(decode::<Reply>(&bytes).expect("decodes"), plain);
    }

    #[test]
    fn the_wire_form_stands() {
        let bytes = encode(&Request::WatchMove { operation: 300, from: 2 }).expect("encodes");
        assert_eq!(&bytes[..], b"\x01{\"WatchMove\":{\"operation\":300,\"from\":2}}");
    }

    #[test]
    fn other_versions_and_trailing_bytes_are_refused() {
        assert!(matches!(decode::<Request>(&[]), Err(RpcError::Empty)));
        assert!(matches!(decode::<Request>(&[9, 0]), Err(RpcError::Version(9))));
        assert!(matches!(decode::<Request>(b"\x01\"Report\"x"), Err(RpcError::Malformed(_))));
    }

    proptest! {
        #[test]
        fn hostile_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            if let Ok(request) = decode::<Request>(&bytes) {
                let again = encode(&request).expect("encodes");
                prop_assert_eq!(decode::<Request>(&again).expect("decodes"), request);
            }
        }
    }
}
