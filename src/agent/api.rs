//! The server side of the local API: deploys, removes and moves services, and dispatches all other
//! requests to the child modules.
//!
//! An edit to a volume, or to a service with a volume, is sent to the volume's master. Other edits
//! are written to the local map and spread by gossip.

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use flocker_base::Name;
use flocker_gossip::map::{Amendment, Edit, MapView};
use flocker_gossip::model::{ProjectSpec, RouteKey, ServiceSpec, UpdatePolicy};
use tokio::sync::mpsc;

mod bundles;
mod conflicts;
mod diagnosis;
mod drain;
mod ensembles;
pub(crate) mod exec;
mod https;
mod id_prefix;
mod image_copies;
pub(crate) mod image_pins;
mod legacy;
mod lifecycle;
pub(crate) mod listener;
mod moves;
mod network;
mod nodes;
pub(crate) mod notifications;
mod placement;
mod project_clones;
mod project_files;
pub(crate) mod project_images;
mod project_removal;
mod projects;
mod recovery;
mod registry_logins;
pub(crate) mod reports;
mod revisions;
pub(crate) mod rollout;
mod routes;
mod secret_updates;
mod secrets;
mod services;
mod spec_diff;
pub(crate) mod stats;
pub mod status;
pub(crate) mod tokens;
mod transfer;
mod volumes;

use crate::agent::catalog::browse;
use crate::agent::context::Context;
use crate::agent::context::lookup::{self, find_service, remote_master};
use crate::agent::context::rpc_client::{call_peer, unexpected_reply};
use crate::agent::deploy::project::history::History;
use crate::agent::deploy::{self, Existing};
use crate::agent::migration::start::{mounted, resolve_move};
use crate::agent::migration::{connections, estimate, promote};
use crate::agent::rpc::{Reply, Request};
use crate::agent::snapshot::export;
use crate::agent::state::{backups, saved_secrets};
use crate::agent::volume::pending_edits::{self, Outcome, waits};
use crate::api::{
    ApiError, AttachRequest, BundleReply, BundleRequest, ClusterNames, ClusterStatus, DeployReply,
    DownRequest, Duplex, ErrorCode, EventList, EventQuery, ExportRequest, Exported, FileRequest,
    Forecast, HttpsRequest, HttpsStatus, MapReply, MapRequest, MovePreview, MoveReport,
    MoveRequest, NetworkStatus, NotifyRequest, Operations, PlacementReport, PlacementRequest,
    PlanReply, Progress, ProjectList, ProjectReply, ProjectRequest, PromoteRequest, Promoted,
    RangeRequest, ReceiverList, Removed, ReplaceRequest, RevisionList, RollbackRequest,
    RouteChanged, RouteRequest, SecretReply, SecretRequest, ServiceChanged, ServiceList,
    ServiceReply, ServiceRequest, Status, StatusReport, Version, VolumeChanged, VolumeEdit,
    VolumeList, VolumeReply, VolumeRequest,
};
use crate::manifest::Deployment;
pub(crate) use diagnosis::mesh_status;
use moves::move_service;
use placement::{RuleChange, Rules};

/// The agent's operations.
#[derive(Clone)]
pub(crate) struct AgentOperations {
    pub(crate) cx: Arc<Context>,
    /// SHA-256 of the authority's certificate, which a token pins, and whether that is outside.
    pub(crate) authority: ([u8; 32], bool),
    pub(crate) tokens: tokens::TokenContext,
    /// Held while project records are read and rewritten, so that two projects never get one name here.
    pub(crate) project_edits: Arc<tokio::sync::Mutex<()>>,
    pub(crate) fetches: Arc<project_images::Fetches>,
}

#[async_trait]
impl Operations for AgentOperations {
    fn describe(&self, error: ApiError) -> ApiError {
        ApiError { message: self.cx.with_names(&error.message), ..error }
    }

    async fn status(&self) -> Result<Status, ApiError> {
        Ok(self.status_report().await?.status)
    }

    async fn status_report(&self) -> Result<StatusReport, ApiError> {
        Ok(mesh_status(Arc::clone(&self.cx)).await)
    }

    async fn deploy(&self, mut deployment: Deployment) -> Result<DeployReply, ApiError> {
        let mut warnings = deploy::check_volumes_stay(&deployment, &existing(&self.cx))?;
        Box::pin(self.fetches.check(&self.cx, &deployment)).await?;
        warnings.extend(image_pins::pin(&self.cx, &mut deployment, false).await);
        let applied = apply(&self.cx, &deployment, None, &BTreeMap::new(), &Rules::new()).await;
        let (mut reply, ruled) = applied?;
        placement::report(&ruled, &mut reply);
        reply.warnings.extend(warnings);
        Ok(reply)
    }

    async fn deploy_project(&self, request: ProjectRequest) -> Result<ProjectReply, ApiError> {
        self.deploy_project_from(request, None).await
    }

    async fn deploy_project_from(
        &self,
        request: ProjectRequest,
        directory: Option<String>,
    ) -> Result<ProjectReply, ApiError> {
        let origin = projects::Origin { directory: directory.as_deref(), mounts: None };
        Box::pin(projects::deploy(self, request, origin)).await
    }

    async fn backups(&self) -> Result<crate::api::BackupStatus, ApiError> {
        Ok(backups::report::status(&self.cx.map_view(), self.cx.clock.wall()))
    }

    async fn local_data(&self) -> Result<crate::api::LocalDataList, ApiError> {
        Ok(super::state::local_data::listed(&self.cx.map_view()).map(|(.., data)| data).collect())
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
        Box::pin(project_removal::down(self, request)).await
    }

    async fn plan(&self, mut deployment: Deployment) -> Result<PlanReply, ApiError> {
        let warnings = deploy::check_volumes_stay(&deployment, &existing(&self.cx))?;
        image_pins::pin(&self.cx, &mut deployment, true).await;
        let mut reply = services::plan(&self.cx, &deployment, &Rules::new())?;
        reply.warnings.extend(warnings);
        Ok(reply)
    }

    async fn service(
        &self,
        request: ServiceRequest,
        progress: mpsc::Sender<Progress>,
    ) -> Result<ServiceReply, ApiError> {
        Box::pin(services::run(self, request, progress)).await
    }

    async fn revisions(&self, service: Name) -> Result<RevisionList, ApiError> {
        revisions::list(&self.cx, &service)
    }

    async fn rollback(
        &self,
        request: RollbackRequest,
        progress: mpsc::Sender<Progress>,
    ) -> Result<ServiceChanged, ApiError> {
        Box::pin(revisions::rollback(&self.cx, &request, &progress)).await
    }

    async fn attach(&self, request: AttachRequest, stream: Box<dyn Duplex>) {
        Box::pin(exec::run(&self.cx, request, stream)).await;
    }

    async fn session(&self, stream: Box<dyn Duplex>) {
        exec::session::serve(&self.cx, stream).await;
    }

    async fn promote(&self, request: PromoteRequest) -> Result<Promoted, ApiError> {
        Box::pin(promote::run(&self.cx, request)).await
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
        let (_turn, service) = (self.project_edits.lock().await, find_service(cx, &service)?);
        let is_owner =
            |project: &ProjectSpec| project.services.values().any(|own| *own == service.name);
        if let Some(project) = projects::list(cx).projects.into_iter().find(is_owner) {
            project_removal::remember_mounts(cx, &project.name).await?;
        }
        let removed = remove(cx, &service).await?;
        project_removal::release(cx, &removed.service, removed.volume_kept.as_ref()).await?;
        Ok(removed)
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
        let Some(master) = remote_master(cx, mounted(&spec)?) else {
            return Box::pin(estimate::forecast(cx, &resolve_move(cx, &request)?)).await;
        };
        match call_peer(cx, master, &Request::Forecast(request), estimate::ANSWER_DEADLINE).await? {
            Reply::Forecast(forecast) => Ok(forecast),
            other => Err(unexpected_reply(&other)),
        }
    }

    async fn preview_move(&self, request: MoveRequest) -> Result<MovePreview, ApiError> {
        let volume = mounted(&find_service(&self.cx, &request.service)?)?;
        let forecast = self.forecast(request).await?;
        Ok(MovePreview { forecast, connections: connections::of_master(&self.cx, volume).await })
    }

    async fn move_service(
        &self,
        request: MoveRequest,
        progress: mpsc::Sender<Progress>,
    ) -> Result<MoveReport, ApiError> {
        move_service(&self.cx, request, (false, None), &progress).await
    }

    async fn force_move(
        &self,
        request: MoveRequest,
        progress: mpsc::Sender<Progress>,
    ) -> Result<MoveReport, ApiError> {
        move_service(&self.cx, request, (true, None), &progress).await
    }

    async fn placement(
        &self,
        request: PlacementRequest,
        progress: mpsc::Sender<Progress>,
    ) -> Result<PlacementReport, ApiError> {
        Box::pin(placement::handle(&self.cx, request, &progress)).await
    }

    async fn map(&self, request: MapRequest) -> Result<MapReply, ApiError> {
        conflicts::handle(&self.cx, request).await
    }

    async fn secret(&self, request: SecretRequest) -> Result<SecretReply, ApiError> {
        secrets::handle(&self.cx, request)
    }

    async fn notify(&self, request: NotifyRequest) -> Result<ReceiverList, ApiError> {
        notifications::handle(&self.cx, request).await
    }

    async fn https(&self, request: HttpsRequest) -> Result<HttpsStatus, ApiError> {
        https::handle(&self.cx, request).await
    }

    async fn network(&self, change: Option<RangeRequest>) -> Result<NetworkStatus, ApiError> {
        network::handle(&self.cx, change.as_ref())
    }

    async fn replace(&self, request: ReplaceRequest) -> Result<Promoted, ApiError> {
        crate::agent::migration::replace::run(&self.cx, request).await
    }

    async fn route(&self, request: RouteRequest) -> Result<RouteChanged, ApiError> {
        routes::handle(&self.cx, request)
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
        Box::pin(transfer::serve(self, stream, stop)).await;
    }

    async fn volume(
        &self,
        request: VolumeRequest,
        progress: mpsc::Sender<Progress>,
    ) -> Result<VolumeReply, ApiError> {
        Box::pin(volumes::run(self, request, progress)).await
    }

    async fn edit_volume(
        &self,
        request: VolumeEdit,
        progress: mpsc::Sender<Progress>,
    ) -> Result<VolumeChanged, ApiError> {
        Box::pin(volumes::edit(self, request, &progress)).await
    }

    async fn file(
        &self,
        request: FileRequest,
    ) -> Result<mpsc::Receiver<std::io::Result<Bytes>>, ApiError> {
        browse::file(&self.cx, request).await
    }

    async fn cluster(&self) -> Result<ClusterStatus, ApiError> {
        Ok(ClusterStatus { id: self.cx.cluster })
    }

    async fn version(&self) -> Version {
        Version { version: env!("CARGO_PKG_VERSION").to_owned(), node: self.cx.name.clone() }
    }
}

/// Plans a deployment and writes it. The project's record comes first, so that what is created has an owner.
async fn apply(
    cx: &Arc<Context>,
    deployment: &Deployment,
    project: Option<(&ProjectSpec, &History)>,
    policies: &BTreeMap<Name, UpdatePolicy>,
    rules: &Rules,
) -> Result<(DeployReply, Vec<RuleChange>), ApiError> {
    let (plan, existing) = services::plan_records(cx, deployment, rules)?;
    let policy_only = plan.policy_only(&existing);
    let (secrets, mut changes) = secrets::deployed(cx, deployment)?;
    if let Some((record, history)) = project {
        projects::write(cx, record, Some(history)).await?;
    }
    revisions::prepare(cx, (deployment, policies), &plan.services)?;
    // Secrets come before those who read them.
    secret_updates::of_deployment(cx, secrets, deployment, &plan.services).await.write(cx)?;
    changes.extend(plan.changes);
    let ruled = placement::rule_changes(cx, (deployment, rules), &plan.services);
    placement::store(cx, &ruled)?;
    for shortfall in &plan.shortfalls {
        tracing::warn!("{shortfall}");
    }
    // Volumes first: a service whose volume is not known would have nowhere to run.
    let mut here = Vec::new();
    let view = cx.map_view();
    let mut warnings = plan.shortfalls;
    for volume in plan.volumes {
        match view.volume(&volume.id) {
            Some(seen) => {
                let amendment = Amendment::to(seen, &volume);
                let outcome = pending_edits::amend(cx, volume.id, amendment).await?;
                warnings.extend(waits(outcome, &format!("volume {}", volume.name)));
            }
            None => here.push(Edit::PutVolume(volume)),
        }
    }
    let changes_volume = |new: &ServiceSpec| {
        view.service(&new.id).is_some_and(|old| old.spec.volume_id() != new.volume_id())
    };
    if !here.is_empty() && plan.services.iter().any(changes_volume) {
        cx.map.edit(std::mem::take(&mut here)).map_err(|e| ApiError::internal(e.to_string()))?;
    }
    plan.services.iter().for_each(|it| lifecycle::keep_running(cx, &view, it));
    for service in plan.services {
        match view.service(&service.id) {
            Some(seen) => {
                let amendment = Amendment::to(seen, &service);
                let outcome = pending_edits::amend_service(cx, &seen.spec, amendment).await?;
                if outcome == Outcome::Made {
                    let is_so = |map: &MapView| {
                        map.service(&service.id).is_none_or(|it| it.spec == service)
                    };
                    cx.until_map(is_so).await;
                }
                warnings.extend(waits(outcome, &format!("service {}", service.name)));
            }
            None => here.push(Edit::PutService(service)),
        }
    }
    here.extend(plan.routes.into_iter().map(Edit::PutRoute));
    if !here.is_empty() {
        cx.map.edit(here).map_err(|e| ApiError::internal(e.to_string()))?;
    }
    for member in plan.surplus {
        warnings.push(shrink(cx, &member).await?);
    }
    cx.wake.for_all();
    let mut reply = DeployReply { changes, warnings };
    if project.is_some() {
        lifecycle::rerun_exited(cx, &mut reply, &policy_only).await?;
    }
    Ok((reply, ruled))
}

/// Removes a service that no other links to.
async fn remove(cx: &Context, spec: &ServiceSpec) -> Result<Removed, ApiError> {
    let (view, service) = (cx.map_view(), spec.name.clone());
    if let Some(user) = view.services().map(|s| &s.spec).find(|user| links_to(user, spec)) {
        let text = format!("{} links to {service}", user.name);
        return Err(ApiError::new(ErrorCode::Busy, text)
            .hint(format!("remove {0} first, or deploy {0} without the link", user.name)));
    }
    forget(cx, spec).await
}

/// Forgets a service with its routes. Its volume stays.
async fn forget(cx: &Context, spec: &ServiceSpec) -> Result<Removed, ApiError> {
    let (view, service) = (cx.map_view(), spec.name.clone());
    let keys: Vec<RouteKey> =
        view.routes().filter(|r| r.spec.service == spec.id).map(|r| r.spec.key.clone()).collect();
    let seen = view.service(&spec.id).map_or_else(|| spec.clone(), |s| s.written());
    let outcome = pending_edits::amend_service(cx, spec, Amendment::deletion(&seen)).await?;
    if let Outcome::Waits { number, why } = outcome {
        let text = format!(
            "service {service} will be removed once its volume's master applies the change: {why}"
        );
        return Err(ApiError::new(ErrorCode::TimedOut, text).hint(format!(
            "the removal is pending as edit {number}: flocker pending ls, flocker pending drop \
             {number}"
        )));
    }
    // Whoever deploys it again here must not find it unchanged.
    cx.until_map(|map| map.service(&spec.id).is_none()).await;
    let progress = cx.map_view().progress(&spec.id).map(|_| Edit::DeleteProgress(spec.id));
    let edits = keys.iter().cloned().map(Edit::DeleteRoute).chain(progress).collect::<Vec<_>>();
    let saved: Vec<_> = saved_secrets::of(&view, spec.id).map(|saved| saved.removal()).collect();
    if !edits.is_empty() || !saved.is_empty() {
        cx.map.edit_annotated(&edits, &saved).map_err(|e| ApiError::internal(e.to_string()))?;
    }
    cx.wake.for_all();
    let routes = keys.iter().map(RouteKey::to_string).collect();
    let volume = spec.volume_id().and_then(|id| view.volume(&id).map(|v| v.spec.name.clone()));
    Ok(Removed { service, routes, volume_kept: volume })
}

/// Whether a service would miss this one. Members of one set come and go together.
fn links_to(user: &ServiceSpec, service: &ServiceSpec) -> bool {
    let set = |it: &ServiceSpec| it.member.as_ref().map(|member| member.set.clone());
    let together = user.id == service.id || (set(user).is_some() && set(user) == set(service));
    let links = user.engine.container().into_iter().flat_map(|container| container.links.values());
    !together && links.into_iter().any(|link| link.service == service.id)
}

/// Removes a member that its set no longer has, and says what became of its volume.
async fn shrink(cx: &Context, member: &ServiceSpec) -> Result<String, ApiError> {
    match remove(cx, member).await {
        Ok(Removed { service, volume_kept: Some(volume), .. }) => Ok(format!(
            "{service} was removed; its volume {volume} is kept and is reused if the set grows. \
             To delete it: flocker volume rm {volume}"
        )),
        Ok(Removed { service, .. }) => Ok(format!("{service} was removed")),
        Err(error) if error.code == ErrorCode::TimedOut => {
            Ok(format!("{}; {}", error.message, error.hint))
        }
        Err(error) => Err(error),
    }
}

fn existing(cx: &Context) -> Existing {
    let view = cx.map_view();
    Existing {
        volumes: view
            .volumes()
            .filter(|v| v.spec.policy.trash.is_none())
            .map(|v| (v.spec.name.clone(), v.spec.clone()))
            .collect(),
        services: view.services().map(|s| (s.spec.name.clone(), s.spec.clone())).collect(),
        routes: view.routes().map(|r| (r.spec.key.clone(), r.spec.clone())).collect(),
    }
}
