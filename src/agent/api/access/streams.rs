//! The API's calls that become streams. Each request is recorded, and checked if its token has projects. A match has
//! no wildcard arm, so a new request does not compile until it has a decision.

use std::sync::Arc;

use flocker_access::audit::describe::{self, Description};
use flocker_access::grants::Kind;
use flocker_access::owners::Owners;
use flocker_access::rights::Need;
use flocker_agent::context::lookup::require_member;
use flocker_api::{ApiError, AttachRequest, AttachTo, Duplex};
use flocker_base::sync::locked;
use flocker_base::{Name, ServiceId};
use flocker_model::exec::Overrides;
use flocker_protocol::backup::{BackupRequest, Selection};
use flocker_protocol::control::{Extras, NodeTask};
use flocker_protocol::exchange::Place;
use flocker_protocol::image::private_name;
use flocker_protocol::messages;
use flocker_protocol::pairs::CopiesOf;
use flocker_protocol::restore_points::PointRequest;
use flocker_protocol::run::{Define, Defined, Start};
use flocker_protocol::session::{Action, Request};
use flocker_releases::deployment::projects::Origin;
use flocker_releases::deployment::{project_rollback, run_definition};
use flocker_releases::isolation;
use flocker_transfers::Gate;
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::audit::{self, Pending};
use super::images;
use super::scoped::Scoped;
use crate::agent::api::exec::{self, inventory, session};
use crate::agent::features::Features;
use crate::agent::state::Definition;

/// The most definitions that are remembered, of all tokens and of one.
const MAX_DEFINITIONS: usize = 512;
const MAX_DEFINITIONS_PER_TOKEN: usize = 32;

type Stream = Box<dyn Duplex>;

pub(crate) async fn attach(
    cx: &Arc<Features>,
    scope: Option<&Scoped>,
    request: AttachRequest,
    mut stream: Stream,
) {
    let is_command = matches!(request.to, AttachTo::Command(_));
    let mut record = is_command.then(|| {
        let project = Owners::of(&cx.map_view()).services.remove(&request.service);
        audit::begin(cx, Description { action: format!("exec {}", request.service), project })
    });
    let admitting = async {
        let Some(scope) = scope else { return Ok(()) };
        let project = scope.visible().service(&request.service)?;
        if is_command { scope.require_control(&project).await } else { Ok(()) }
    };
    let result = match admitting.await {
        Ok(()) => exec::run(cx, request, &mut stream).await,
        Err(refusal) => Err(refusal),
    };
    record.iter_mut().for_each(|record| record.finish(result.as_ref().err()));
    if result.is_err() {
        session::close(cx, stream, result).await;
    }
}

pub(crate) async fn session(cx: &Arc<Features>, scope: Option<&Scoped>, mut stream: Stream) {
    let mut record = None;
    let serving = async {
        let request = session::receive(&mut stream).await?;
        let described = describe::session(&request, || Owners::of(&cx.map_view()));
        record = described.map(|described| audit::begin(cx, described));
        match scope {
            Some(scope) => Box::pin(scope.serve_session(request, &mut stream)).await,
            None => Box::pin(session::handle(cx, request, &mut stream)).await,
        }
    };
    let mut result = serving.await;
    record.iter_mut().for_each(|record| record.finish(result.as_ref().err()));
    if let Some((scope, error)) = scope.zip(result.as_mut().err()) {
        scope.hide_other_services(error);
    }
    session::close(cx, stream, result).await;
}

pub(crate) async fn transfer(
    cx: &Arc<Features>,
    scope: Option<&Scoped>,
    stream: Stream,
    stop: CancellationToken,
) {
    let mut gate = TransferGate { cx, scope, record: None };
    Box::pin(flocker_transfers::serve(cx, stream, &mut gate, stop)).await;
}

struct TransferGate<'a> {
    cx: &'a Features,
    scope: Option<&'a Scoped>,
    record: Option<Pending>,
}

impl Gate for TransferGate<'_> {
    fn admit<'a>(
        &'a mut self,
        request: &'a mut messages::Request,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async move {
            let described = describe::transfer(request, &Owners::of(&self.cx.map_view()));
            let verdict = match self.scope {
                Some(scope) => scope.admit_transfer(request).await,
                None => Ok(()),
            };
            let described = described.filter(|(_, is_change)| *is_change || verdict.is_err());
            self.record = described.map(|(described, _)| audit::begin(self.cx, described));
            verdict
        })
    }

    fn end(&mut self, outcome: &mut flocker_protocol::reply::Outcome) {
        self.record.iter_mut().for_each(|record| record.finish(outcome.as_ref().err()));
        let Some(scope) = self.scope else { return };
        match outcome {
            Ok(reply) => {
                let visible = scope.visible();
                reply.retain_containers(|service| visible.has_service(service));
            }
            Err(error) => scope.hide_other_services(error),
        }
    }
}

impl Scoped {
    async fn serve_session(
        &self,
        mut request: Request,
        stream: &mut Stream,
    ) -> Result<(), ApiError> {
        let (cx, visible) = (&self.cx, self.visible());
        require_member(cx)?;
        match &mut request {
            Request::Inspect { services, .. } => services.retain(|name| visible.has_service(name)),
            Request::Log { service, .. } => drop(visible.service(service)?),
            Request::Enter { service, container, action, hops } => {
                *hops = 0;
                self.require_control(&visible.service(service)?).await?;
                match action {
                    Action::Exec(_, overrides) | Action::Run { overrides, .. } => {
                        self.check_overrides(overrides)?;
                    }
                    Action::Copy(_) => {}
                }
                if let Some((node, id)) = container {
                    self.require_container(vec![service.clone()], node, *id).await?;
                }
            }
            Request::Control { project, .. } => self.rights.require_project(project)?,
            Request::OnNode { node, task } => match task {
                NodeTask::Log(id, _) | NodeTask::Signal(id, ..) => {
                    self.require_container(visible.all_services(), node, *id).await?;
                }
                NodeTask::StopTimeout(services, ..) => {
                    services.retain(|name| visible.has_service(name));
                }
                NodeTask::AwaitRemoval(..) => {}
            },
            Request::Pull { project, image, platform, logins, reply } => {
                let project = project
                    .as_ref()
                    .ok_or_else(|| self.rights.needs_admin("pull outside a project"))?;
                Box::pin(images::pull(
                    cx,
                    &self.rights,
                    project,
                    (image, platform.as_deref()),
                    logins,
                ))
                .await?;
                return session::respond(stream, *reply, cx.name.clone()).await;
            }
            Request::Image { project, image, .. } => {
                self.rights.require_project(project)?;
                *image = private_name(project, image);
            }
            Request::Define(define, reply) => {
                let defined = Box::pin(self.define(Define::clone(define))).await?;
                return session::respond(stream, *reply, defined).await;
            }
            Request::Run(start) => self.admit_run(start).await?,
            Request::Exchange { place, is_relayed } => {
                *is_relayed = false;
                match place {
                    Place::Member { volume, .. } => {
                        self.require_control(&visible.volume(volume)?).await?;
                    }
                    Place::Temporary { id, .. } => self.require_temporary(id)?,
                }
            }
            Request::Isolation { project, lift, reply } => {
                match project {
                    Some(project) => self.rights.require_project(project)?,
                    None if lift.any() => {
                        return Err(self.rights.needs_admin("lift the isolation of all projects"));
                    }
                    None => {}
                }
                let mut left = isolation::lift(cx, project.as_ref(), *lift).await?;
                left.retain(|copy| {
                    copy.project.as_ref().is_some_and(|name| self.rights.covers(name))
                });
                return session::respond(stream, *reply, left).await;
            }
            Request::InspectNode { .. } | Request::NodeLog { .. } | Request::Upgrade { .. } => {
                return Err(self.rights.needs_admin("make this call"));
            }
        }
        Box::pin(session::handle(cx, request, stream)).await
    }

    fn check_overrides(&self, overrides: &Overrides) -> Result<(), ApiError> {
        let need = || Need::new("--privileged", "it reaches the node", Kind::Key.of("privileged"));
        self.rights.require(overrides.privileged.then(need))
    }

    /// An id on a node must be that of one of these services, or of one of their containers.
    async fn require_container(
        &self,
        services: Vec<Name>,
        node: &Name,
        id: ServiceId,
    ) -> Result<(), ApiError> {
        if self.cx.map_view().service(&id).is_some_and(|service| services.contains(&service.name)) {
            return Ok(());
        }
        let extras = Extras { docker: false, exited: true };
        let all = inventory::everywhere(&self.cx, services, false, extras).await.containers;
        if all.iter().any(|own| own.node == *node && own.id == id) {
            return Ok(());
        }
        Err(ApiError::not_found(format!(
            "no container of the token's projects has the id {id} on {node}"
        )))
    }

    async fn define(&self, mut request: Define) -> Result<Option<Defined>, ApiError> {
        let project = request.project.clone();
        self.require_control(&project).await?;
        if !request.volumes.is_empty() {
            self.check(|admission| admission.check_added_mount())?;
        }
        if let Some((file, _)) = &mut request.file {
            if file.project.name != project {
                return Err(self.rights.no_access("the file of another project"));
            }
            self.admit_deployment(file).await?;
        }
        let ports = self.ports();
        let origin = Origin { confinement: Some((&self.rights, &ports)), ..Origin::default() };
        let defined = Box::pin(run_definition::define(&self.cx, request, origin)).await?;
        if let Some(Defined { spec, id, .. }) = &defined {
            // `-v` can name a volume that the project has only borrowed.
            self.check(|admission| admission.check_references(&project, spec))?;
            self.remember(Definition {
                token: self.rights.token.clone(),
                project,
                id: id.clone(),
                spec: spec.clone(),
            });
        }
        Ok(defined)
    }

    fn remember(&self, definition: Definition) {
        let mut all = locked(&self.cx.access.definitions);
        let is_own = |other: &Definition| other.token == definition.token;
        if all.iter().filter(|other| is_own(other)).count() >= MAX_DEFINITIONS_PER_TOKEN {
            all.iter().position(is_own).and_then(|oldest| all.remove(oldest));
        } else if all.len() >= MAX_DEFINITIONS {
            all.pop_front();
        }
        all.push_back(definition);
    }

    /// The newest first.
    fn definitions(&self) -> Vec<Definition> {
        let all = locked(&self.cx.access.definitions);
        let own = all
            .iter()
            .rev()
            .filter(|own| own.token == self.rights.token && self.rights.covers(&own.project));
        own.cloned().collect()
    }

    fn require_temporary(&self, id: &Name) -> Result<(), ApiError> {
        if self.definitions().iter().any(|own| id.as_str().starts_with(&own.id)) {
            return Ok(());
        }
        Err(self.rights.no_access(&format!("the temporary mount {id}")))
    }

    async fn admit_run(&self, start: &Start) -> Result<(), ApiError> {
        let Start { spec, process, temporary, node: _ } = start;
        let project = self.visible().service(&spec.name)?;
        self.require_control(&project).await?;
        self.check_overrides(&process.overrides)?;
        for (id, target) in temporary {
            self.require_temporary(id)?;
            // Both become parts of one text for Docker.
            if target.path.contains(':')
                || target.relabel.is_some_and(|flag| !matches!(flag, 'z' | 'Z'))
            {
                return Err(self.rights.no_access("a mount with these options"));
            }
        }
        let mut verdict =
            Err(self.rights.no_access("a container that this node has not defined for it"));
        for own in self.definitions().iter().filter(|own| own.spec.id == spec.id) {
            verdict = self.check(|admission| {
                admission.check_run(&project, &own.spec, spec, process.name.as_deref())
            });
            if verdict.is_ok() {
                break;
            }
        }
        verdict
    }

    async fn admit_transfer(&self, request: &mut messages::Request) -> Result<(), ApiError> {
        use messages::Request;
        let (visible, rights) = (self.visible(), &self.rights);
        let take_over = || {
            rights.needs_admin("take data over from Docker, or send a directory of more than 1 GiB")
        };
        match request {
            Request::Inspect { project, options, is_plan, .. } => {
                if options.may_stop || options.from.is_some() {
                    return Err(take_over());
                }
                // A plan leaves the record of an earlier takeover alone.
                (options.is_declined, *is_plan) = (true, true);
                self.check(|admission| admission.check_file(project))?;
                self.check(|admission| admission.check_clone(options.clone_from.as_ref()))
            }
            Request::TakeOver { .. } => Err(take_over()),
            Request::Import { from: place, volume, .. }
            | Request::Export { to: place, volume, .. } => {
                let project = visible.volume(volume)?;
                if place.node.is_some() || matches!(place.place, messages::Place::DockerVolume(_)) {
                    return Err(rights.needs_admin("use a node's files or Docker"));
                }
                self.require_control(&project).await
            }
            Request::Rollback(rollback, _) => {
                self.require_control(&rollback.project).await?;
                let target = Box::pin(project_rollback::target(&self.cx, rollback)).await?;
                self.check(|admission| admission.check_definitions(&target, "after the rollback"))
            }
            Request::RestorePoint(
                PointRequest::Create { project, .. } | PointRequest::Remove { project, .. },
                _,
            ) => rights.require_project(project),
            Request::Lifecycle(change, _) | Request::Restart { change, .. } => {
                rights.require_project(&change.project)
            }
            Request::PlanServiceRollback(request, _) => visible.service(&request.service).map(drop),
            Request::Copies(CopiesOf::Service(name), _) => visible.service(name).map(drop),
            Request::Copies(CopiesOf::Volume(name), _) => visible.volume(name).map(drop),
            Request::FromReplica(..) => {
                Err(rights.needs_admin("replace a member of a database cluster"))
            }
            Request::Backup(request) => self.admit_backup(request),
        }
    }

    /// A backup has the definitions of its time, and outlives its project. So only an administrator restores one.
    fn admit_backup(&self, request: &BackupRequest) -> Result<(), ApiError> {
        let selection = match request {
            BackupRequest::Create(selection, _) => selection,
            BackupRequest::List(selection, source, _)
            | BackupRequest::Verify(selection, source, _)
                if source.from.is_none() =>
            {
                selection
            }
            BackupRequest::List(..)
            | BackupRequest::Verify(..)
            | BackupRequest::Enable(..)
            | BackupRequest::KeyShown(_)
            | BackupRequest::Disable(_)
            | BackupRequest::Set { .. }
            | BackupRequest::Prune(..)
            | BackupRequest::Remove { .. }
            | BackupRequest::Restore(..)
            | BackupRequest::RestoreStopped(..) => {
                return Err(self.rights.needs_admin("configure, remove or restore backups"));
            }
        };
        let Selection { volume, project: Some(project) } = selection else {
            return Err(self
                .rights
                .no_access("the backups of all projects")
                .hint("add -p PROJECT"));
        };
        self.rights.require_project(project)?;
        volume.as_ref().map_or(Ok(()), |name| self.visible().volume(name).map(drop))
    }
}
