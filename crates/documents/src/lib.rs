//! The API's documents as plain data: requests, replies, errors and problems.
//!
//! ```text
//!   flocker-api (server, client) ──┐
//!                                  ├─▶ documents ─▶ manifest, model, base
//!   planners ──────────────────────┘
//! ```
//!
//! This crate does no I/O and must never depend on a runtime, so that pure code can use it. It is
//! internal, but `flocker-api` re-exports its types and most of its public modules: an item that is
//! added to one of those becomes part of the released API.

pub mod access;
mod addresses;
pub mod attach;
mod backups;
pub mod bundles;
pub mod conflicts;
mod connections;
mod containers;
#[allow(missing_docs, reason = "flocker-api does not re-export it")]
pub mod directives;
pub mod dns;
pub mod error;
pub mod events;
pub mod export;
#[allow(missing_docs, reason = "flocker-api does not re-export it")]
pub mod finding;
pub mod https;
#[allow(missing_docs, reason = "flocker-api does not re-export it")]
pub mod isolation;
mod local_data;
mod log_directory;
pub mod maintenance;
mod members;
mod names;
mod network;
pub mod nodes;
mod notifications;
mod operation_records;
pub mod placement;
pub mod private;
mod problems;
pub mod projects;
pub mod promote;
pub mod recovery;
pub mod releases;
pub mod requests;
pub mod revisions;
pub mod routes;
pub mod secrets;
pub mod services;
pub mod status;
pub mod tokens;
pub mod usage;
pub mod volumes;

pub use addresses::{AddressList, AddressRequest, AddressSettings, AddressStatus};
pub use attach::{AttachRequest, AttachTo};
pub use backups::{BackupRepository, BackupStatus};
pub use bundles::{BundleReply, BundleRequest};
pub use conflicts::{
    ConflictList, FieldConflict, FieldValue, MapReply, MapRequest, NameConflict, PendingEdit,
    PendingList, QuarantineList, QuarantinedRecord, Settled, UnreadableRecord,
};
pub use connections::{ConnectionGroup, ConnectionOutcome, MovePreview};
pub use containers::ContainerChange;
pub use error::{ApiError, ErrorCode};
pub use events::{EventEntry, EventList, EventQuery};
pub use export::{ExportEvent, ExportRequest, Exported};
pub use https::{HttpsHost, HttpsRequest, HttpsSettings, HttpsStatus};
pub use local_data::{LocalData, LocalDataList};
pub use log_directory::LogDirectory;
pub use members::ReplaceRequest;
pub use names::{ClusterNames, ProjectNames, VolumeLocation};
pub use network::{NetworkContainer, NetworkStatus, NodePath, RangeRequest, TrustRequest};
pub use nodes::{
    NodeDetails, NodeInfo, NodeJoined, NodeLabel, NodeLabelled, NodeList, NodeRemove, NodeRemoved,
    NodeState, NodeVolume,
};
pub use notifications::{NotifyRequest, ReceiverKind, ReceiverList, ReceiverStatus};
pub use operation_records::OperationRecord;
pub use placement::{
    Availability, MarkRequest, PlacementEvent, PlacementReport, PlacementRequest, PlannedMove,
    RebalanceMode,
};
pub use problems::{Problem, ProblemId, ProblemKind, StatusReport, Subject};
pub use projects::{
    CloneSource, DownRequest, ProjectList, ProjectOutcome, ProjectReply, ProjectRequest,
};
pub use promote::{PromoteRequest, Promoted};
pub use recovery::{RecoveryPlan, VolumeRecovery};
pub use releases::{ProjectHistory, ReleaseEntry, ReleaseReply, RestorePointEntry};
pub use requests::{
    Change, ChangeKind, ChangedRecord, DeployReply, DeployRequest, Destination, Forecast,
    MoveEvent, MoveReport, MoveRequest, Progress, Removed, ServiceList, StepState, Version,
    VolumeList,
};
pub use revisions::{RevisionEntry, RevisionList, RollbackRequest};
pub use routes::{RouteChanged, RouteList, RouteRequest};
pub use secrets::{SecretChanged, SecretList, SecretReply, SecretRequest, SecretStatus};
pub use services::{
    FieldChange, InstanceStats, PlanReply, PlannedChange, ServiceChanged, ServiceDetails,
    ServiceEvent, ServiceFailure, ServiceReply, ServiceRequest, ServiceStats, Setting,
};
pub use status::{
    Attention, BranchStatus, ClusterStatus, DownReason, InstanceStatus, Liveness, NodeStatus,
    OperationStatus, PoolStatus, ReplicaStatus, RouteStatus, ServiceState, ServiceStatus, Severity,
    SpaceUsed, Status, UnsavedStatus, VolumeState, VolumeStatus,
};
pub use tokens::{
    TokenCreate, TokenCreated, TokenList, TokenRevoke, TokenState, TokenStatus, TokensRevoked,
};
pub use volumes::{
    BranchEntry, BranchList, CopyCheck, DiffReport, EntryKind, FileChange, FileEntry, FilePath,
    FileRequest, Listing, SnapshotEntry, SnapshotList, Totals, TrashList, TrashStatus,
    VolumeChanged, VolumeCopy, VolumeDetails, VolumeEdit, VolumeEvent, VolumeReply, VolumeRequest,
};

use serde::{Deserialize, Serialize};

/// A JSON document with a schema name and version. Within one version, fields are only added.
pub trait Schema {
    /// For example `flocker.status/1`.
    const SCHEMA: &'static str;
}

/// A document together with its schema's name, as it is written.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Envelope<T> {
    /// The schema's name.
    pub schema: String,
    /// The document.
    #[serde(flatten)]
    pub body: T,
}

impl<T: Schema> Envelope<T> {
    /// The document in its envelope.
    pub fn new(body: T) -> Self {
        Self { schema: T::SCHEMA.to_owned(), body }
    }
}
