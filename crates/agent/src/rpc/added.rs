//! The requests that release 0.2 does not know. They are sent in place of a [`super::Request`], which
//! is public and exhaustive, and so cannot gain variants.

use std::collections::BTreeMap;

use flocker_api::ReplaceRequest;
use flocker_base::{Epoch, Name, ServiceId, StoreId, VolumeId};
use flocker_gossip::model::PullPolicy;
use flocker_manifest::SecretValue;
use flocker_protocol::pairs::{FromReplica, ReplicaState};
use flocker_proxy::Returning;
use flocker_replicate::Guid;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AddedRequest {
    /// Starts an operation, which [`super::Request::WatchOrder`] then follows.
    ResetMembers(ResetMembers),
    /// These sessions must reach their services before any other, once the receiver runs those.
    ExpectSessions(Vec<(ServiceId, Returning)>),
    /// Answered with a [`MemberState`] in place of a reply.
    MemberState(ServiceId),
    /// Promotes the receiver's replica of a member's volume.
    Replace(ReplaceRequest),
    /// Answered with the version of a scheduled job's history, after a short wait for this one.
    JobVersion(ServiceId, Option<(Epoch, u64)>),
    /// Answered with a `Result` of the image's [`flocker_plan::image_layout::ImageLayout`].
    InspectImage(Box<InspectImage>),
    /// Measures the files outside volumes now. Answered with the annotations that this has set.
    MeasureLocalData,
    /// Answered with the services that have too many files outside volumes to move, each with an error.
    ImmovableServices,
    /// Looks which instances have files of their own. Answered with an optional [`super::StatelessReport`].
    FindOwnFiles,
    /// Answered with a `Result` of a [`super::LayerAnswer`].
    HandOverLayer(super::LayerRequest),
    /// Answered with the first page of the receiver's report, and its findings about itself.
    ReportWithFindings,
    /// Refused if the volume's data must not be replaced now. Otherwise its member keeps the turn for a moment.
    MayReplaceData { volume: VolumeId, takes_turn: bool },
    /// A step of the round with this id. Answered with a [`super::RoundReply`].
    RestorePoint(Guid, super::RoundStep),
    /// Answered with the receiver's claims and the root of its map, after a short wait for this root.
    Barrier(flocker_gossip::map::tree::Hash),
    /// Answered with the TLS key that a MySQL server has generated in its data directory, if there is one.
    MysqlKey { service: ServiceId, directory: String },
    /// For the read replica with this volume. Answered with a `Result` of a [`ReplicaAnswer`].
    ReadReplica(VolumeId, ReplicaAction),
    /// Starts an operation, which [`super::Request::WatchOrder`] then follows.
    FromReplica(FromReplica),
    /// Answered with the log directories of the volumes whose master the receiver is.
    LogDirectories,
    /// A pending edit that stops a service, unless that has had more than so many starts.
    PendingStop(flocker_gossip::map::Amendment, u64),
    /// This node has lost a replica, so the receiver offers it the newest snapshots again.
    ReplicaLost(StoreId),
    /// Answered with whether the receiver passes each of these.
    ProbeStorage(Vec<flocker_model::shared::Probe>),
    /// Answered with an `Option` of what the receiver has at each of these paths.
    InspectHostPaths(Vec<String>),
    /// Promotes the receiver's replica, even if it has no files in the host paths of the volume's services.
    PromoteAllowingEmpty(flocker_api::PromoteRequest),
    /// Moves a volume without services from the receiver to this node.
    MoveVolume(VolumeId, StoreId),
    /// Answered with what the volume's services have yet to serve on the receiver.
    Awaited(VolumeId),
    /// Entries that the sender has added to its audit log. Answered with `()`.
    AuditPush(Vec<flocker_access::audit::Stored>),
    /// Answered with the next page of the receiver's audit log, and the cursor after it.
    AuditPull(Option<flocker_access::audit::Cursor>),
    /// Answered with the samples that the receiver has of a service, or of its machine.
    Usage(Option<ServiceId>),
    /// Answered with an `Option` of whether the receiver holds requests because a service of the volume answers 503.
    Loading(VolumeId),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaAction {
    State,
    /// Has it save its data, and takes a snapshot.
    Snapshot,
    /// Prepares it for being stopped and copied.
    Seal,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct ReplicaAnswer {
    pub state: ReplicaState,
    pub snapshot: Option<Guid>,
}

/// Replaces members with their state in a snapshot, or removes them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResetMembers {
    pub volume: VolumeId,
    pub members: Vec<Name>,
    /// The snapshot and the nodes that hold it.
    pub from: Option<(Guid, Vec<StoreId>)>,
}

/// A member of a set or an ensemble, as its node knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub struct MemberState {
    /// It has been healthy for long enough that another may go down.
    pub(crate) is_up: bool,
    /// It claims the turn, or is using it.
    pub is_claimed: bool,
    /// That, or it has not yet proven its update.
    pub is_busy: bool,
    /// It would restart if it had the turn.
    pub is_waiting: bool,
    /// It has failed, and takes no connections with the definition of its pending update.
    pub(crate) is_crashing: bool,
    /// It runs, but has not become healthy in the time that its start may take.
    pub(crate) is_stalled: bool,
    /// It is unhealthy, or keeps exiting.
    pub(crate) is_failing: bool,
    /// It is leaving, and has restarted so that another member becomes the primary.
    pub has_stepped_down: bool,
    /// The ids of its pending update, and of one that was rolled back.
    pub pending: Option<u64>,
    pub failed: Option<u64>,
}

/// An image that a deployment needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InspectImage {
    pub image: String,
    pub platform: Option<String>,
    /// How to get the image first. Without this it is inspected only if it is there.
    pub fetch: Option<PullPolicy>,
    /// The user's login for its registry. It is not stored.
    pub logins: BTreeMap<String, SecretValue>,
}
