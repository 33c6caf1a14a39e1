//! The agent's operations as a token with projects has them. Each checks its request and filters its reply. One that
//! this file leaves out keeps the trait's default, which does nothing.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use flocker_access::annotations::API_PORT;
use flocker_access::rights::{Admission, AgentPorts, Rights};
use flocker_access::visible::Visible;
use flocker_agent::context::barrier;
use flocker_agent::names::hide_services;
use flocker_api::access::DEFAULT_PORT;
use flocker_api::maintenance::{MaintenanceRequest, MaintenanceStatus};
use flocker_api::private::Hide as _;
use flocker_api::usage::{UsageHistory, UsageSubject};
use flocker_api::{
    ApiError, AttachRequest, BackupStatus, BundleReply, BundleRequest, ClusterNames, ClusterStatus,
    ContainerChange, DeployReply, DownRequest, Duplex, EventList, EventQuery, ExportRequest,
    Exported, FileRequest, LocalDataList, MovePreview, MoveReport, MoveRequest, NodeDetails,
    NodeLabel, NodeLabelled, NodeList, NodeOperations, NodeRemove, NodeRemoved, Operations,
    Progress, ProjectHistory, ProjectList, ProjectRequest, PromoteRequest, Promoted, ReleaseReply,
    Removed, RevisionList, RollbackRequest, RouteChanged, RouteRequest, SecretReply, SecretRequest,
    ServiceChanged, ServiceList, ServiceReply, ServiceRequest, Status, StatusReport, TokenCreate,
    TokenCreated, TokenList, TokenOperations, TokenRevoke, TokensRevoked, Version, VolumeChanged,
    VolumeEdit, VolumeList, VolumeReply, VolumeRequest, call,
};
use flocker_base::Name;
use flocker_manifest::Deployment;
use flocker_releases::deployment::projects::{self, Origin};
use tokio::sync::mpsc::{Receiver, Sender};
use tokio_util::sync::CancellationToken;

use super::{images, streams};
use crate::agent::api::AgentOperations;
use crate::agent::diagnosis::mesh_status;
use crate::agent::features::Features;

mod admission;

pub(crate) struct Scoped {
    inner: AgentOperations,
    pub(super) cx: Arc<Features>,
    pub(super) rights: Rights,
}

impl Scoped {
    pub(super) fn new(inner: AgentOperations, rights: Rights) -> Self {
        Self { cx: Arc::clone(&inner.cx), inner, rights }
    }

    pub(super) fn visible(&self) -> Visible<'_> {
        Visible::new(&self.rights, &self.cx.map_view())
    }

    /// Must run before the error's ids are replaced with names.
    pub(super) fn hide_other_services(&self, error: &mut ApiError) {
        let view = self.cx.map_view();
        let visible = Visible::new(&self.rights, &view);
        error.message = hide_services(&view, &error.message, |name| visible.has_service(name));
    }

    /// An operation can reach another project's services, as through a shared volume.
    fn hide_other_containers(&self, containers: &mut Vec<ContainerChange>) {
        let visible = self.visible();
        containers.retain(|change| visible.has_service(&change.service));
    }

    pub(super) fn ports(&self) -> AgentPorts {
        let mut ports = AgentPorts::default();
        ports.http.extend(self.cx.http_ports());
        ports
            .others
            .extend(API_PORT.readable(&self.cx.map_view(), &()).into_iter().chain([DEFAULT_PORT]));
        ports.others.extend(self.inner.ports.iter().copied());
        for node in self.cx.members.borrow().nodes.values() {
            ports.others.extend([node.facts.control.port(), node.facts.data.port()]);
        }
        ports
    }

    pub(super) fn check(
        &self,
        check: impl FnOnce(Admission<'_>) -> Result<(), ApiError>,
    ) -> Result<(), ApiError> {
        check(Admission { rights: &self.rights, view: &self.cx.map_view(), ports: &self.ports() })
    }

    /// For what gives the token a service's powers: entering it, or changing what it runs or reads.
    pub(super) async fn require_control(&self, project: &Name) -> Result<(), ApiError> {
        barrier::catch_up(&self.cx).await;
        self.check(|admission| admission.check_deployed(project))
    }

    pub(super) async fn admit_deployment(
        &self,
        request: &mut ProjectRequest,
    ) -> Result<(), ApiError> {
        barrier::catch_up(&self.cx).await;
        self.check(|admission| admission.check_request(request))?;
        Box::pin(images::admit(&self.cx, &self.rights, request)).await
    }

    /// A project's private values are for a token that could also enter its services.
    fn may_see_values(&self, project: &Name) -> bool {
        self.check(|admission| admission.check_deployed(project)).is_ok()
    }

    fn refusal<T>(&self) -> Result<T, ApiError> {
        Err(self.rights.needs_admin("make this call"))
    }
}

#[async_trait]
impl Operations for Scoped {
    fn describe(&self, mut error: ApiError) -> ApiError {
        self.hide_other_services(&mut error);
        self.inner.describe(error)
    }

    fn record(&self, call: call::Call<'_>) -> Option<Box<dyn call::Record>> {
        self.inner.record(call)
    }

    async fn version(&self) -> Version {
        self.inner.version().await
    }

    async fn cluster(&self) -> Result<ClusterStatus, ApiError> {
        self.inner.cluster().await
    }

    async fn status(&self) -> Result<Status, ApiError> {
        Ok(self.status_report().await?.status)
    }

    async fn status_report(&self) -> Result<StatusReport, ApiError> {
        Ok(mesh_status(Arc::clone(&self.cx), Some(self.rights.clone())).await)
    }

    async fn usage(&self, subject: UsageSubject) -> Result<UsageHistory, ApiError> {
        let UsageSubject::Service(service) = &subject else { return self.refusal() };
        self.visible().service(service)?;
        self.inner.usage(subject).await
    }

    async fn services(&self) -> Result<ServiceList, ApiError> {
        let (mut list, visible) = (self.inner.services().await?, self.visible());
        list.services.retain(|service| visible.has_service(&service.name));
        Ok(list)
    }

    async fn volumes(&self) -> Result<VolumeList, ApiError> {
        let (mut list, visible) = (self.inner.volumes().await?, self.visible());
        list.volumes.retain(|volume| visible.has_volume_id(volume.id));
        Ok(list)
    }

    async fn projects(&self) -> Result<ProjectList, ApiError> {
        let mut list = self.inner.projects().await?;
        list.projects.retain(|project| self.rights.covers(&project.name));
        Ok(list)
    }

    async fn names(&self) -> Result<ClusterNames, ApiError> {
        let all = self.inner.names().await?;
        Ok(self.visible().names(all))
    }

    async fn backups(&self) -> Result<BackupStatus, ApiError> {
        let all = self.inner.backups().await?;
        Ok(self.visible().backups(all))
    }

    async fn local_data(&self) -> Result<LocalDataList, ApiError> {
        let (mut list, visible) = (self.inner.local_data().await?, self.visible());
        list.containers.retain(|data| visible.has_service(&data.service));
        list.containers
            .iter_mut()
            .for_each(|data| data.group.retain(|name| visible.has_service(name)));
        Ok(list)
    }

    async fn events(&self, query: EventQuery) -> Result<EventList, ApiError> {
        let (mut list, visible) = (self.inner.events(query).await?, self.visible());
        list.events.retain(|event| visible.has_event(event));
        Ok(list)
    }

    async fn history(&self, project: Name) -> Result<ProjectHistory, ApiError> {
        self.rights.require_project(&project)?;
        self.inner.history(project).await
    }

    /// A bundle is named by its content, so it can replace nothing.
    async fn bundle(&self, request: BundleRequest) -> Result<BundleReply, ApiError> {
        self.inner.bundle(request).await
    }

    async fn release_project(
        &self,
        mut request: ProjectRequest,
        directory: Option<String>,
        file: Option<String>,
    ) -> Result<ReleaseReply, ApiError> {
        self.admit_deployment(&mut request).await?;
        let ports = self.ports();
        let origin = Origin {
            confinement: Some((&self.rights, &ports)),
            file: file.as_deref(),
            ..Origin::of(directory.as_deref())
        };
        Box::pin(projects::deploy(&self.cx, request, origin)).await
    }

    async fn down(&self, request: DownRequest) -> Result<DeployReply, ApiError> {
        self.rights.require_project(&request.project)?;
        self.inner.down(request).await
    }

    async fn service(
        &self,
        mut request: ServiceRequest,
        progress: Sender<Progress>,
    ) -> Result<ServiceReply, ApiError> {
        let visible = self.visible();
        let named = match &mut request {
            ServiceRequest::Show { service }
            | ServiceRequest::Restart { service }
            | ServiceRequest::PlanRestart { service }
            | ServiceRequest::Stop { service }
            | ServiceRequest::Start { service }
            | ServiceRequest::Scale { service, .. } => std::slice::from_ref(service),
            ServiceRequest::Stats { services } | ServiceRequest::Await { services, .. } => services,
        };
        named.iter().try_for_each(|name| visible.service(name).map(drop))?;
        if matches!(&request, ServiceRequest::Await { services, .. } if services.is_empty()) {
            return Ok(ServiceReply::Changed(ServiceChanged::new(
                Vec::new(),
                "there is no service".to_owned(),
            )));
        }
        let shows_values = match &request {
            ServiceRequest::Show { service } => self.may_see_values(&visible.service(service)?),
            _ => false,
        };
        let mut reply = self.inner.service(request, progress).await?.hidden_unless(shows_values);
        match &mut reply {
            ServiceReply::Stats(stats) => {
                stats.instances.retain(|instance| visible.has_service(&instance.service));
            }
            ServiceReply::Changed(done) => self.hide_other_containers(&mut done.containers),
            ServiceReply::Details(_) => {}
        }
        Ok(reply)
    }

    async fn remove_service(&self, service: Name) -> Result<Removed, ApiError> {
        self.visible().service(&service)?;
        self.inner.remove_service(service).await
    }

    async fn revisions(&self, service: Name) -> Result<RevisionList, ApiError> {
        let shows_values = self.may_see_values(&self.visible().service(&service)?);
        Ok(self.inner.revisions(service).await?.hidden_unless(shows_values))
    }

    async fn rollback(
        &self,
        request: RollbackRequest,
        progress: Sender<Progress>,
    ) -> Result<ServiceChanged, ApiError> {
        let to = Some(self.admit_rollback(&request).await?);
        let mut done = self.inner.rollback(RollbackRequest { to, ..request }, progress).await?;
        self.hide_other_containers(&mut done.containers);
        Ok(done)
    }

    async fn attach(&self, request: AttachRequest, stream: Box<dyn Duplex>) {
        Box::pin(streams::attach(&self.cx, Some(self), request, stream)).await;
    }

    async fn session(&self, stream: Box<dyn Duplex>) {
        Box::pin(streams::session(&self.cx, Some(self), stream)).await;
    }

    fn accepts_transfers(&self) -> bool {
        true
    }

    async fn transfer(&self, stream: Box<dyn Duplex>, stop: CancellationToken) {
        Box::pin(streams::transfer(&self.cx, Some(self), stream, stop)).await;
    }

    async fn preview_move(&self, request: MoveRequest) -> Result<MovePreview, ApiError> {
        self.visible().service(&request.service)?;
        let mut preview = self.inner.preview_move(request).await?;
        self.hide_other_containers(&mut preview.containers);
        Ok(preview)
    }

    async fn move_service(
        &self,
        request: MoveRequest,
        progress: Sender<Progress>,
    ) -> Result<MoveReport, ApiError> {
        self.visible().service(&request.service)?;
        let mut report = self.inner.move_service(request, progress).await?;
        self.hide_other_containers(&mut report.containers);
        Ok(report)
    }

    async fn force_move(
        &self,
        request: MoveRequest,
        progress: Sender<Progress>,
    ) -> Result<MoveReport, ApiError> {
        self.visible().service(&request.service)?;
        let mut report = self.inner.force_move(request, progress).await?;
        self.hide_other_containers(&mut report.containers);
        Ok(report)
    }

    async fn secret(&self, request: SecretRequest) -> Result<SecretReply, ApiError> {
        match &request {
            SecretRequest::List => {}
            SecretRequest::Set { name, .. }
            | SecretRequest::Clear { name }
            | SecretRequest::Remove { name } => {
                self.require_control(&self.visible().secret(name)?).await?;
            }
        }
        let (mut reply, visible) = (self.inner.secret(request).await?, self.visible());
        let is_own = |service: &String| {
            Name::new(service.as_str()).is_ok_and(|name| visible.has_service(&name))
        };
        match &mut reply {
            SecretReply::Secrets(list) => {
                list.secrets.retain(|secret| visible.secret(&secret.name).is_ok());
                list.secrets.iter_mut().for_each(|secret| secret.services.retain(is_own));
            }
            SecretReply::Changed(changed) => changed.services.retain(is_own),
        }
        Ok(reply)
    }

    async fn maintenance(
        &self,
        request: MaintenanceRequest,
    ) -> Result<MaintenanceStatus, ApiError> {
        match &request {
            MaintenanceRequest::On { project, .. } | MaintenanceRequest::Off { project, .. } => {
                self.rights.require_project(project)?;
            }
            MaintenanceRequest::List => {}
        }
        let mut status = self.inner.maintenance(request).await?;
        status.projects.retain(|page| self.rights.covers(&page.project));
        Ok(status)
    }

    async fn route(&self, request: RouteRequest) -> Result<RouteChanged, ApiError> {
        barrier::catch_up(&self.cx).await;
        self.admit_route(&request)?;
        self.inner.route(request).await
    }

    async fn volume(
        &self,
        mut request: VolumeRequest,
        progress: Sender<Progress>,
    ) -> Result<VolumeReply, ApiError> {
        self.admit_volume(&mut request).await?;
        let shows_values = match &request {
            VolumeRequest::Show { volume } => self.may_see_values(&self.visible().volume(volume)?),
            _ => false,
        };
        let mut reply = self.inner.volume(request, progress).await?.hidden_unless(shows_values);
        if let VolumeReply::Changed(done) = &mut reply {
            self.hide_other_containers(&mut done.containers);
        }
        Ok(reply)
    }

    async fn edit_volume(
        &self,
        request: VolumeEdit,
        progress: Sender<Progress>,
    ) -> Result<VolumeChanged, ApiError> {
        match &request {
            VolumeEdit::NameSnapshot { volume, .. } => drop(self.visible().volume(volume)?),
            VolumeEdit::RollBackMember { volume, .. } | VolumeEdit::RemoveMember { volume, .. } => {
                self.require_control(&self.visible().volume(volume)?).await?;
            }
            _ => return self.refusal(),
        }
        let mut done = self.inner.edit_volume(request, progress).await?;
        self.hide_other_containers(&mut done.containers);
        Ok(done)
    }

    async fn file(
        &self,
        request: FileRequest,
    ) -> Result<Receiver<std::io::Result<Bytes>>, ApiError> {
        self.visible().volume(&request.volume)?;
        self.inner.file(request).await
    }

    async fn deploy(&self, _: Deployment) -> Result<DeployReply, ApiError> {
        self.refusal()
    }

    async fn export(&self, _: ExportRequest, _: Sender<Progress>) -> Result<Exported, ApiError> {
        self.refusal()
    }

    async fn promote(&self, _: PromoteRequest) -> Result<Promoted, ApiError> {
        self.refusal()
    }
}

#[async_trait]
impl NodeOperations for Scoped {
    async fn nodes(&self) -> Result<NodeList, ApiError> {
        self.inner.nodes().await
    }

    async fn node(&self, _: String) -> Result<NodeDetails, ApiError> {
        self.refusal()
    }

    async fn remove_node(&self, _: NodeRemove) -> Result<NodeRemoved, ApiError> {
        self.refusal()
    }

    async fn label_node(&self, _: NodeLabel) -> Result<NodeLabelled, ApiError> {
        self.refusal()
    }
}

#[async_trait]
impl TokenOperations for Scoped {
    async fn create_token(&self, _: TokenCreate) -> Result<TokenCreated, ApiError> {
        self.refusal()
    }

    async fn tokens(&self) -> Result<TokenList, ApiError> {
        self.refusal()
    }

    async fn revoke_tokens(&self, _: TokenRevoke) -> Result<TokensRevoked, ApiError> {
        self.refusal()
    }
}
