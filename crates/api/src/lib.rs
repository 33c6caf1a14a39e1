//! The agent's API: what it answers, over a unix socket, in JSON.
//!
//! ```text
//!   cli ─▶ client ──unix socket──▶ server ─▶ dyn Operations (the agent)
//!                 └─────── flocker-documents ────────┘
//! ```
//!
//! The server knows HTTP, limits and deadlines; what a request does is the agent's affair, behind
//! [`Operations`]. Nothing here may decide about a volume, a service or a lease.

pub mod attach;
pub mod call;
pub mod client;
pub mod nodes;
pub mod server;
pub mod socket;
pub mod tokens;

pub use attach::Duplex;
pub use call::caller;
pub use flocker_documents::conflicts as care;
pub use flocker_documents::private;
pub use flocker_documents::{
    AddressList, AddressRequest, AddressSettings, AddressStatus, ApiError, AttachRequest, AttachTo,
    Attention, Availability, BackupRepository, BackupStatus, BranchEntry, BranchList, BranchStatus,
    BundleReply, BundleRequest, Change, ChangeKind, ChangedRecord, CloneSource, ClusterNames,
    ClusterStatus, ConflictList, ConnectionGroup, ConnectionOutcome, ContainerChange, CopyCheck,
    DeployReply, DeployRequest, Destination, DiffReport, DownReason, DownRequest, EntryKind,
    Envelope, ErrorCode, EventEntry, EventList, EventQuery, ExportEvent, ExportRequest, Exported,
    FieldChange, FieldConflict, FieldValue, FileChange, FileEntry, FilePath, FileRequest, Forecast,
    HttpsHost, HttpsRequest, HttpsSettings, HttpsStatus, InstanceStats, InstanceStatus, Listing,
    Liveness, LocalData, LocalDataList, LogDirectory, MapReply, MapRequest, MarkRequest, MoveEvent,
    MovePreview, MoveReport, MoveRequest, NameConflict, NetworkContainer, NetworkStatus,
    NodeDetails, NodeInfo, NodeJoined, NodeLabel, NodeLabelled, NodeList, NodePath, NodeRemove,
    NodeRemoved, NodeState, NodeStatus, NodeVolume, NotifyRequest, OperationRecord,
    OperationStatus, PendingEdit, PendingList, PlacementEvent, PlacementReport, PlacementRequest,
    PlanReply, PlannedChange, PlannedMove, PoolStatus, Problem, ProblemId, ProblemKind, Progress,
    ProjectHistory, ProjectList, ProjectNames, ProjectOutcome, ProjectReply, ProjectRequest,
    PromoteRequest, Promoted, QuarantineList, QuarantinedRecord, RangeRequest, RebalanceMode,
    ReceiverKind, ReceiverList, ReceiverStatus, RecoveryPlan, ReleaseEntry, ReleaseReply, Removed,
    ReplaceRequest, ReplicaStatus, RestorePointEntry, RevisionEntry, RevisionList, RollbackRequest,
    RouteChanged, RouteList, RouteRequest, RouteStatus, Schema, SecretChanged, SecretList,
    SecretReply, SecretRequest, SecretStatus, ServiceChanged, ServiceDetails, ServiceEvent,
    ServiceFailure, ServiceList, ServiceReply, ServiceRequest, ServiceState, ServiceStats,
    ServiceStatus, Setting, Settled, Severity, SnapshotEntry, SnapshotList, SpaceUsed, Status,
    StatusReport, StepState, Subject, TokenCreate, TokenCreated, TokenList, TokenRevoke,
    TokenState, TokenStatus, TokensRevoked, Totals, TrashList, TrashStatus, TrustRequest,
    UnreadableRecord, Version, VolumeChanged, VolumeCopy, VolumeDetails, VolumeEdit, VolumeEvent,
    VolumeList, VolumeLocation, VolumeRecovery, VolumeReply, VolumeRequest, VolumeState,
    VolumeStatus,
};
pub use flocker_documents::{
    access, bundles, conflicts, dns, error, events, export, https, maintenance, placement,
    projects, promote, recovery, releases, requests, revisions, routes, secrets, services, status,
    usage, volumes,
};
pub use nodes::NodeOperations;
pub use tokens::TokenOperations;

use async_trait::async_trait;
use bytes::Bytes;
use flocker_base::Name;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use flocker_manifest::Deployment;

/// The protocol that `POST /v1/transfers` upgrades to. It is private to the `flocker` command.
pub const TRANSFER_PROTOCOL: &str = "flocker-transfer";

/// What the API can be asked to do. The agent implements it; tests use a fake.
///
/// The server runs the calls that change something to their end even when the caller goes away,
/// so an implementation needs no protection of its own against a lost client.
#[async_trait]
pub trait Operations: TokenOperations + NodeOperations {
    /// The error of an operation as the client receives it. The agent replaces ids with names.
    fn describe(&self, error: ApiError) -> ApiError {
        error
    }

    /// Begins the audit log's entry for a call that may change something. `None` if it is not recorded. A call
    /// that becomes a stream is passed here only if it is refused.
    fn record(&self, _call: call::Call<'_>) -> Option<Box<dyn call::Record>> {
        None
    }

    /// The resource usage of the last day.
    async fn usage(&self, _subject: usage::UsageSubject) -> Result<usage::UsageHistory, ApiError> {
        Err(ApiError::internal("this agent keeps no usage history"))
    }

    /// The cluster's audit log.
    async fn audit(&self) -> Result<access::AuditLog, ApiError> {
        Err(ApiError::internal("this agent has no audit log"))
    }

    /// Shows or changes the HTTPS listener and its tokens.
    async fn access(
        &self,
        _request: access::AccessRequest,
    ) -> Result<access::AccessStatus, ApiError> {
        Err(ApiError::internal("this agent does not support API tokens"))
    }

    /// The cluster as this node sees it. Live peers are asked for what only they know; one that does
    /// not answer within 150 ms is left out, and the status says so.
    async fn status(&self) -> Result<Status, ApiError>;

    /// The status with typed problems.
    async fn status_report(&self) -> Result<StatusReport, ApiError> {
        Ok(self.status().await?.into())
    }

    /// The cluster that this node belongs to.
    async fn cluster(&self) -> Result<ClusterStatus, ApiError> {
        Ok(self.status().await?.cluster)
    }

    /// Makes the cluster's services, volumes and routes those of the deployment. What it does not
    /// name is left alone; the same deployment twice changes nothing.
    async fn deploy(&self, deployment: Deployment) -> Result<DeployReply, ApiError>;

    /// What the same deployment would do now. It changes nothing.
    async fn plan(&self, _deployment: Deployment) -> Result<PlanReply, ApiError> {
        Err(ApiError::internal("this agent does not support plans"))
    }

    /// Deploys a Compose project, or plans that. By default it is a plain deployment under the names
    /// of its file.
    async fn deploy_project(&self, request: ProjectRequest) -> Result<ProjectReply, ApiError> {
        let deployment = request.project.deployment;
        let names = deployment.services.iter().map(|it| (it.name.clone(), it.name.clone()));
        let services = names.collect();
        let outcome = if request.plan {
            ProjectOutcome::Planned(self.plan(deployment).await?)
        } else {
            ProjectOutcome::Deployed(self.deploy(deployment).await?)
        };
        Ok(ProjectReply { services, notes: Vec::new(), outcome })
    }

    /// As [`Self::deploy_project`], for a client that reports the project's directory. The agent
    /// uses it to tell two applications of one name apart.
    async fn deploy_project_from(
        &self,
        request: ProjectRequest,
        _directory: Option<String>,
    ) -> Result<ProjectReply, ApiError> {
        self.deploy_project(request).await
    }

    /// As [`Self::deploy_project_from`], with the name of the first Compose file, and the
    /// number of the release.
    async fn release_project(
        &self,
        request: ProjectRequest,
        directory: Option<String>,
        _file: Option<String>,
    ) -> Result<ReleaseReply, ApiError> {
        Ok(ReleaseReply::new(self.deploy_project_from(request, directory).await?, None))
    }

    /// The releases and restore points of a project.
    async fn history(&self, _project: Name) -> Result<ProjectHistory, ApiError> {
        Err(ApiError::internal("this agent does not support releases"))
    }

    /// The state of the backups.
    async fn backups(&self) -> Result<BackupStatus, ApiError> {
        Ok(BackupStatus::default())
    }

    /// The containers with a notable amount of data outside their volumes.
    async fn local_data(&self) -> Result<LocalDataList, ApiError> {
        Ok(LocalDataList::default())
    }

    /// What the names of each project stand for.
    async fn names(&self) -> Result<ClusterNames, ApiError> {
        Ok(ClusterNames::default())
    }

    /// Takes one step of uploading a bundle.
    async fn bundle(&self, _request: BundleRequest) -> Result<BundleReply, ApiError> {
        Err(ApiError::internal("this agent does not accept files"))
    }

    /// The Compose projects.
    async fn projects(&self) -> Result<ProjectList, ApiError> {
        Err(ApiError::internal("this agent does not support projects"))
    }

    /// Removes a project's services and routes. Its volumes stay unless the request says otherwise.
    async fn down(&self, _request: DownRequest) -> Result<DeployReply, ApiError> {
        Err(ApiError::internal("this agent does not support projects"))
    }

    /// The services.
    async fn services(&self) -> Result<ServiceList, ApiError>;

    /// Does what is asked about a service. What is waited for is told as the steps of a move are.
    async fn service(
        &self,
        _request: ServiceRequest,
        _progress: mpsc::Sender<Progress>,
    ) -> Result<ServiceReply, ApiError> {
        Err(ApiError::internal("this agent does not support services"))
    }

    /// The earlier definitions of a service.
    async fn revisions(&self, _service: Name) -> Result<RevisionList, ApiError> {
        Err(ApiError::internal("this agent does not support revisions"))
    }

    /// Returns a service to one of them, and waits until it is healthy.
    async fn rollback(
        &self,
        _request: RollbackRequest,
        _progress: mpsc::Sender<Progress>,
    ) -> Result<ServiceChanged, ApiError> {
        Err(ApiError::internal("this agent does not support revisions"))
    }

    /// Gives a service's log, or runs a command beside it, on a stream of words ([`attach`]). It returns when
    /// there is no more to say; dropped, or once the caller is gone, it ends the command.
    async fn attach(&self, _request: AttachRequest, _stream: Box<dyn Duplex>) {}

    /// Serves one of the command line's sessions with containers, such as `flocker run`, on this stream.
    async fn session(&self, _stream: Box<dyn Duplex>) {}

    /// Stops a service and forgets it with its routes. Its volume stays.
    async fn remove_service(&self, service: Name) -> Result<Removed, ApiError>;

    /// The volumes.
    async fn volumes(&self) -> Result<VolumeList, ApiError>;

    /// Moves a service with its volume. Each step is sent as progress when it starts and when it
    /// ends; progress that finds the queue full or closed is to be dropped, never waited for.
    async fn move_service(
        &self,
        request: MoveRequest,
        progress: mpsc::Sender<Progress>,
    ) -> Result<MoveReport, ApiError>;

    /// The same, but work that does not finish in time is cut, where a plain move is refused.
    async fn force_move(
        &self,
        request: MoveRequest,
        progress: mpsc::Sender<Progress>,
    ) -> Result<MoveReport, ApiError> {
        self.move_service(request, progress).await
    }

    /// What a move would take. It moves nothing.
    async fn forecast(&self, _request: MoveRequest) -> Result<Forecast, ApiError> {
        Err(ApiError::internal("this agent does not support moves"))
    }

    /// The same, with what would become of the open connections.
    async fn preview_move(&self, request: MoveRequest) -> Result<MovePreview, ApiError> {
        let forecast = self.forecast(request).await?;
        Ok(MovePreview { forecast, connections: None, containers: Vec::new(), notes: Vec::new() })
    }

    /// Cordons or drains nodes, or rebalances services. Progress is reported as in a move.
    async fn placement(
        &self,
        _request: PlacementRequest,
        _progress: mpsc::Sender<Progress>,
    ) -> Result<PlacementReport, ApiError> {
        Err(ApiError::internal("this agent does not support moves"))
    }

    /// Writes a snapshot or a branch that this node holds into a new folder.
    async fn export(
        &self,
        request: ExportRequest,
        progress: mpsc::Sender<Progress>,
    ) -> Result<Exported, ApiError>;

    /// Whether [`Self::transfer`] is implemented. If not, the API has no such route.
    fn accepts_transfers(&self) -> bool {
        false
    }

    /// Imports, exports or takes over files, as the command line asks on this stream. It undoes unfinished
    /// work when the caller goes away or `stop` is cancelled.
    async fn transfer(&self, _stream: Box<dyn Duplex>, _stop: CancellationToken) {}

    /// Makes a copy of a volume its master because a person says so.
    async fn promote(&self, request: PromoteRequest) -> Result<Promoted, ApiError>;

    /// The same, even if the node has no files in a host path that a service of the volume writes to.
    async fn promote_allowing_empty(&self, request: PromoteRequest) -> Result<Promoted, ApiError> {
        self.promote(request).await
    }

    /// What happened, as this node saw it; waits for news if asked to and there are none.
    async fn events(&self, query: EventQuery) -> Result<EventList, ApiError>;

    /// Lists and settles what the placement map has for people.
    async fn map(&self, _request: MapRequest) -> Result<MapReply, ApiError> {
        Err(ApiError::internal("this agent has no placement map"))
    }

    /// Lists, sets or removes secrets. No answer has a value in it.
    async fn secret(&self, _request: SecretRequest) -> Result<SecretReply, ApiError> {
        Err(ApiError::internal("this agent does not support secrets"))
    }

    /// Adds or removes a floating address.
    async fn address(&self, _request: AddressRequest) -> Result<AddressList, ApiError> {
        Err(ApiError::internal("this agent does not support floating addresses"))
    }

    /// Lists, adds, removes or tests the receivers of notifications.
    async fn notify(&self, _request: NotifyRequest) -> Result<ReceiverList, ApiError> {
        Err(ApiError::internal("this agent does not support notifications"))
    }

    /// Switches automatic HTTPS on or off, or shows its state.
    async fn https(&self, _request: HttpsRequest) -> Result<HttpsStatus, ApiError> {
        Err(ApiError::internal("this agent does not support obtaining certificates"))
    }

    /// Switches automatic HTTPS on, with a DNS challenge or an external account binding.
    async fn https_account(&self, _request: https::HttpsAccount) -> Result<HttpsStatus, ApiError> {
        Err(ApiError::internal("this agent does not support DNS challenges or account bindings"))
    }

    /// Switches a project's maintenance page on or off, or lists the pages.
    async fn maintenance(
        &self,
        _request: maintenance::MaintenanceRequest,
    ) -> Result<maintenance::MaintenanceStatus, ApiError> {
        Err(ApiError::internal("this agent does not support maintenance pages"))
    }

    /// Lists, adds or removes the names whose records follow the nodes' health.
    async fn dns(&self, _request: dns::DnsRequest) -> Result<dns::DnsStatus, ApiError> {
        Err(ApiError::internal("this agent does not support DNS records"))
    }

    /// Shows the containers' network, after changing its range if that is requested.
    async fn network(&self, _change: Option<RangeRequest>) -> Result<NetworkStatus, ApiError> {
        Err(ApiError::internal("this agent has no container network"))
    }

    /// Trusts a range of nodes' addresses, or takes that back.
    async fn trust_network(&self, _request: TrustRequest) -> Result<NetworkStatus, ApiError> {
        Err(ApiError::internal("this agent has no container network"))
    }

    /// Replaces a member of a database cluster.
    async fn replace(&self, _request: ReplaceRequest) -> Result<Promoted, ApiError> {
        Err(ApiError::internal("this agent does not support members"))
    }

    /// Adds or removes a route.
    async fn route(&self, _request: RouteRequest) -> Result<RouteChanged, ApiError> {
        Err(ApiError::internal("this agent does not support routes"))
    }

    /// Does what is asked about a volume, its snapshots or its branches. Steps are told as in a move.
    async fn volume(
        &self,
        _request: VolumeRequest,
        _progress: mpsc::Sender<Progress>,
    ) -> Result<VolumeReply, ApiError> {
        Err(ApiError::internal("this agent does not support volumes"))
    }

    /// Names a snapshot, or changes a member of a group. Progress is reported as in a move.
    async fn edit_volume(
        &self,
        _request: VolumeEdit,
        _progress: mpsc::Sender<Progress>,
    ) -> Result<VolumeChanged, ApiError> {
        Err(ApiError::internal("this agent does not support volumes"))
    }

    /// Opens a file of a snapshot and gives its bytes piece by piece. An error after the first ends
    /// them.
    async fn file(
        &self,
        _request: FileRequest,
    ) -> Result<mpsc::Receiver<std::io::Result<Bytes>>, ApiError> {
        Err(ApiError::internal("this agent does not support volumes"))
    }

    /// The agent's version.
    async fn version(&self) -> Version;
}
