//! The server side of the local API. It dispatches each request to its feature, or to a child module.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use flocker_access::audit::describe;
use flocker_access::owners::Owners;
use flocker_agent::admission;
use flocker_agent::catalog::browse;
use flocker_agent::context::lookup::{self, find_service, remote_master};
use flocker_agent::context::operation;
use flocker_agent::context::rpc_client::{call_peer, unexpected_reply};
use flocker_agent::rpc::{Reply, Request};
use flocker_agent::secrets;
use flocker_agent::state::operation_records::Kind;
use flocker_base::Name;
use flocker_gossip::model::ProjectSpec;
use flocker_moves::migration::pinned;
use flocker_moves::migration::start::{mounted, resolve_move};
use flocker_moves::migration::{estimate, promote};
use flocker_moves::requests::{moves, placement};
use flocker_plan::deploy;
use flocker_releases::deployment::rules::Rules;
use flocker_releases::deployment::{
    self, bundles, existing, image_pins, project_removal, projects, remove,
};
use flocker_releases::{revisions, services};
use flocker_snapshots::export;
use tokio::sync::mpsc;

pub(crate) mod access;
pub(crate) mod exec;
mod network;
mod nodes;
pub(crate) mod tokens;
pub(crate) mod volumes;

use self::access::{audit, streams};
use crate::agent::diagnosis::{conflicts, mesh_status};
use crate::agent::features::Features;
use crate::api::access::{AccessRequest, AccessStatus, AuditLog};
use crate::api::call::{Call, Record};
use crate::api::dns::{DnsRequest, DnsStatus};
use crate::api::https::HttpsAccount;
use crate::api::maintenance::{MaintenanceRequest, MaintenanceStatus};
use crate::api::usage::{UsageHistory, UsageSubject};
use crate::api::{
    AddressList, AddressRequest, ApiError, AttachRequest, BundleReply, BundleRequest, ClusterNames,
    ClusterStatus, DeployReply, DownRequest, Duplex, EventList, EventQuery, ExportRequest,
    Exported, FileRequest, Forecast, HttpsRequest, HttpsStatus, MapReply, MapRequest, MovePreview,
    MoveReport, MoveRequest, NetworkStatus, NotifyRequest, Operations, PlacementReport,
    PlacementRequest, PlanReply, Progress, ProjectList, ProjectReply, ProjectRequest,
    PromoteRequest, Promoted, RangeRequest, ReceiverList, Removed, ReplaceRequest, RevisionList,
    RollbackRequest, RouteChanged, RouteRequest, SecretReply, SecretRequest, ServiceChanged,
    ServiceList, ServiceReply, ServiceRequest, Status, StatusReport, TrustRequest, Version,
    VolumeChanged, VolumeEdit, VolumeList, VolumeReply, VolumeRequest,
};
use crate::manifest::Deployment;

/// The agent's operations.
#[derive(Clone)]
pub(crate) struct AgentOperations {
    pub(crate) cx: Arc<Features>,
    /// SHA-256 of the authority's certificate, which a token pins, and whether that is outside.
    pub(crate) authority: ([u8; 32], bool),
    pub(crate) tokens: tokens::TokenContext,
    /// The ports of this node's own options, which the other nodes are likely to have too.
    pub(crate) ports: Vec<u16>,
}

#[async_trait]
impl Operations for AgentOperations {
    fn describe(&self, error: ApiError) -> ApiError {
        ApiError { message: self.cx.with_names(&error.message), ..error }
    }

    fn record(&self, call: Call<'_>) -> Option<Box<dyn Record>> {
        let owners = || Owners::of(&self.cx.map_view());
        let described = describe::call(call.route, call.path, call.body, owners)?;
        Some(Box::new(audit::begin(&self.cx, described)))
    }

    async fn usage(&self, subject: UsageSubject) -> Result<UsageHistory, ApiError> {
        crate::agent::telemetry::usage::read(&self.cx, subject).await
    }

    async fn audit(&self) -> Result<AuditLog, ApiError> {
        Ok(audit::read(&self.cx).await)
    }

    async fn access(&self, request: AccessRequest) -> Result<AccessStatus, ApiError> {
        Box::pin(access::tokens::handle(self, request)).await
    }

    async fn status(&self) -> Result<Status, ApiError> {
        Ok(self.status_report().await?.status)
    }

    async fn status_report(&self) -> Result<StatusReport, ApiError> {
        Ok(mesh_status(Arc::clone(&self.cx), None).await)
    }

    async fn deploy(&self, deployment: Deployment) -> Result<DeployReply, ApiError> {
        deployment::deploy(&self.cx, deployment).await
    }

    async fn deploy_project(&self, request: ProjectRequest) -> Result<ProjectReply, ApiError> {
        self.deploy_project_from(request, None).await
    }

    async fn deploy_project_from(
        &self,
        request: ProjectRequest,
        directory: Option<String>,
    ) -> Result<ProjectReply, ApiError> {
        Ok(self.release_project(request, directory, None).await?.reply)
    }

    async fn history(&self, project: Name) -> Result<crate::api::ProjectHistory, ApiError> {
        deployment::history::list(&self.cx, &project).await
    }

    async fn release_project(
        &self,
        request: ProjectRequest,
        directory: Option<String>,
        file: Option<String>,
    ) -> Result<crate::api::ReleaseReply, ApiError> {
        let origin = projects::Origin {
            file: file.as_deref(),
            ..projects::Origin::of(directory.as_deref())
        };
        Box::pin(projects::deploy(&self.cx, request, origin)).await
    }

    async fn backups(&self) -> Result<crate::api::BackupStatus, ApiError> {
        Ok(flocker_backup::diagnosis::status(&self.cx.map_view(), self.cx.clock.wall()))
    }

    async fn local_data(&self) -> Result<crate::api::LocalDataList, ApiError> {
        Ok(flocker_records::local_data::listed(&self.cx.map_view())
            .map(|(.., data)| data)
            .collect())
    }

    async fn names(&self) -> Result<ClusterNames, ApiError> {
        Ok(projects::names(&self.cx))
    }

    async fn bundle(&self, request: BundleRequest) -> Result<BundleReply, ApiError> {
        bundles::handle(&self.cx, request).await
    }

    async fn projects(&self) -> Result<ProjectList, ApiError> {
        Ok(projects::list(&self.cx))
    }

    async fn down(&self, request: DownRequest) -> Result<DeployReply, ApiError> {
        Box::pin(project_removal::down(&self.cx, request)).await
    }

    async fn plan(&self, mut deployment: Deployment) -> Result<PlanReply, ApiError> {
        let warnings = deploy::check_volumes_stay(&deployment, &existing(&self.cx))?;
        image_pins::pin(&self.cx, &mut deployment, true).await;
        let mut reply = services::plan(&self.cx, &deployment, &Rules::new(), None)?;
        reply.warnings.extend(warnings);
        Ok(reply)
    }

    async fn service(
        &self,
        request: ServiceRequest,
        progress: mpsc::Sender<Progress>,
    ) -> Result<ServiceReply, ApiError> {
        admission::service_request(&self.cx, &request).await?;
        Box::pin(services::run(&self.cx, request, progress)).await
    }

    async fn revisions(&self, service: Name) -> Result<RevisionList, ApiError> {
        revisions::list(&self.cx, &service)
    }

    async fn rollback(
        &self,
        request: RollbackRequest,
        progress: mpsc::Sender<Progress>,
    ) -> Result<ServiceChanged, ApiError> {
        admission::service(&self.cx, &request.service).await?;
        Box::pin(flocker_releases::service_rollback::run(&self.cx, &request, &progress)).await
    }

    async fn attach(&self, request: AttachRequest, stream: Box<dyn Duplex>) {
        Box::pin(streams::attach(&self.cx, None, request, stream)).await;
    }

    async fn session(&self, stream: Box<dyn Duplex>) {
        Box::pin(streams::session(&self.cx, None, stream)).await;
    }

    async fn promote(&self, request: PromoteRequest) -> Result<Promoted, ApiError> {
        Box::pin(promote::run(&self.cx, request)).await
    }

    async fn promote_allowing_empty(&self, request: PromoteRequest) -> Result<Promoted, ApiError> {
        Box::pin(promote::run_with(&self.cx, request, pinned::EmptyPaths::Allow)).await
    }

    async fn events(&self, query: EventQuery) -> Result<EventList, ApiError> {
        Ok(self.cx.events.after(query.after, query.wait()).await)
    }

    async fn services(&self) -> Result<ServiceList, ApiError> {
        let mut services = self.status().await?.services;
        services.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(ServiceList { services })
    }

    async fn remove_service(&self, service: Name) -> Result<Removed, ApiError> {
        let cx = &self.cx;
        lookup::require_member(cx)?;
        let subject = admission::subject_of_service(cx, &service).await;
        operation::admit(cx, &subject).await?;
        let operation = operation::begin(cx, subject, Kind::Edit, "").await?;
        let service = find_service(cx, &service)?;
        let is_owner =
            |project: &ProjectSpec| project.services.values().any(|own| *own == service.name);
        if let Some(project) = projects::list(cx).projects.into_iter().find(is_owner) {
            project_removal::remember_mounts(cx, &project.name).await?;
        }
        let removed = remove(cx, &service).await?;
        project_removal::release(cx, &removed.service, removed.volume_kept.as_ref()).await?;
        operation.end(Ok(removed)).await
    }

    async fn volumes(&self) -> Result<VolumeList, ApiError> {
        let mut volumes = self.status().await?.volumes;
        volumes.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(VolumeList { volumes })
    }

    async fn forecast(&self, request: MoveRequest) -> Result<Forecast, ApiError> {
        let cx = &self.cx;
        lookup::require_member(cx)?;
        let spec = find_service(cx, &request.service)?;
        pinned::require_live_master(cx, mounted(&spec)?, &request.to)?;
        let Some(master) = remote_master(cx, mounted(&spec)?) else {
            return Box::pin(estimate::forecast(cx, &resolve_move(cx, &request)?)).await;
        };
        match call_peer(cx, master, &Request::Forecast(request), estimate::ANSWER_DEADLINE).await? {
            Reply::Forecast(forecast) => Ok(forecast),
            other => Err(unexpected_reply(&other)),
        }
    }

    async fn preview_move(&self, request: MoveRequest) -> Result<MovePreview, ApiError> {
        let forecast = self.forecast(request).await?;
        Box::pin(moves::preview(&self.cx, forecast)).await
    }

    async fn move_service(
        &self,
        request: MoveRequest,
        progress: mpsc::Sender<Progress>,
    ) -> Result<MoveReport, ApiError> {
        moves::move_by_hand(&self.cx.moves, request, false, &progress).await
    }

    async fn force_move(
        &self,
        request: MoveRequest,
        progress: mpsc::Sender<Progress>,
    ) -> Result<MoveReport, ApiError> {
        moves::move_by_hand(&self.cx.moves, request, true, &progress).await
    }

    async fn placement(
        &self,
        request: PlacementRequest,
        progress: mpsc::Sender<Progress>,
    ) -> Result<PlacementReport, ApiError> {
        Box::pin(placement::handle(&self.cx.moves, request, &progress)).await
    }

    async fn map(&self, request: MapRequest) -> Result<MapReply, ApiError> {
        conflicts::handle(&self.cx, request).await
    }

    async fn secret(&self, request: SecretRequest) -> Result<SecretReply, ApiError> {
        secrets::handle(&self.cx, request)
    }

    async fn address(&self, request: AddressRequest) -> Result<AddressList, ApiError> {
        flocker_floating::requests::handle(&self.cx, request).await
    }

    async fn notify(&self, request: NotifyRequest) -> Result<ReceiverList, ApiError> {
        flocker_notifications::handle(&self.cx, request).await
    }

    async fn maintenance(
        &self,
        request: MaintenanceRequest,
    ) -> Result<MaintenanceStatus, ApiError> {
        flocker_routes::maintenance::requests::handle(&self.cx, request).await
    }

    async fn dns(&self, request: DnsRequest) -> Result<DnsStatus, ApiError> {
        flocker_routes::dns::requests::handle(&self.cx.routing, request).await
    }

    async fn https_account(&self, request: HttpsAccount) -> Result<HttpsStatus, ApiError> {
        flocker_routes::acme::requests::enable(&self.cx.routing, request).await
    }

    async fn https(&self, request: HttpsRequest) -> Result<HttpsStatus, ApiError> {
        flocker_routes::acme::requests::handle(&self.cx.routing, request).await
    }

    async fn network(&self, change: Option<RangeRequest>) -> Result<NetworkStatus, ApiError> {
        network::handle(&self.cx, change.as_ref())
    }

    async fn trust_network(&self, request: TrustRequest) -> Result<NetworkStatus, ApiError> {
        flocker_agent::network::trust::change(&self.cx, &request)?;
        network::handle(&self.cx, None)
    }

    async fn replace(&self, request: ReplaceRequest) -> Result<Promoted, ApiError> {
        flocker_moves::migration::replace::run(&self.cx, request).await
    }

    async fn route(&self, request: RouteRequest) -> Result<RouteChanged, ApiError> {
        flocker_routes::requests::handle(&self.cx, request)
    }

    async fn export(
        &self,
        request: ExportRequest,
        progress: mpsc::Sender<Progress>,
    ) -> Result<Exported, ApiError> {
        export::run(&self.cx, request, &progress).await
    }

    fn accepts_transfers(&self) -> bool {
        true
    }

    async fn transfer(&self, stream: Box<dyn Duplex>, stop: tokio_util::sync::CancellationToken) {
        Box::pin(streams::transfer(&self.cx, None, stream, stop)).await;
    }

    async fn volume(
        &self,
        request: VolumeRequest,
        progress: mpsc::Sender<Progress>,
    ) -> Result<VolumeReply, ApiError> {
        admission::volume_request(&self.cx, &request).await?;
        Box::pin(volumes::run(&self.cx, request, progress)).await
    }

    async fn edit_volume(
        &self,
        request: VolumeEdit,
        progress: mpsc::Sender<Progress>,
    ) -> Result<VolumeChanged, ApiError> {
        Box::pin(volumes::edit(&self.cx, request, &progress)).await
    }

    async fn file(
        &self,
        request: FileRequest,
    ) -> Result<mpsc::Receiver<std::io::Result<Bytes>>, ApiError> {
        browse::file(&self.cx, request).await
    }

    async fn cluster(&self) -> Result<ClusterStatus, ApiError> {
        Ok(ClusterStatus { id: self.cx.node.cluster })
    }

    async fn version(&self) -> Version {
        Version { version: env!("CARGO_PKG_VERSION").to_owned(), node: self.cx.name.clone() }
    }
}
