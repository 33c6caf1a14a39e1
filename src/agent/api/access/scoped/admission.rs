//! Checks a token's rollbacks, volume requests and route requests, whose rights depend on what they would change.

use flocker_access::visible::Visible;
use flocker_api::{ApiError, ErrorCode, RollbackRequest, RouteRequest, VolumeRequest};
use flocker_base::{Name, VolumeId};
use flocker_manifest::route;
use flocker_records::lifecycle;
use flocker_releases::service_rollback;
use flocker_releases_core::definitions::Definitions;
use flocker_snapshots::trash;

use super::Scoped;

impl Scoped {
    /// Returns the number of the revision, which is within the token's rights.
    pub(super) async fn admit_rollback(&self, request: &RollbackRequest) -> Result<u32, ApiError> {
        let project = self.visible().service(&request.service)?;
        self.require_control(&project).await?;
        let plan = Box::pin(service_rollback::plan(&self.cx, request)).await?;
        let view = self.cx.map_view();
        let mut target = Definitions::read(&view, &project);
        let service = target.services.get_mut(&plan.service);
        let service =
            service.ok_or_else(|| self.rights.no_access(&format!("service {}", plan.service)))?;
        let progress = lifecycle::progress(&view, service.spec.id);
        let revision = progress.history.iter().flatten().find(|old| old.number == plan.revision);
        let revision = revision
            .ok_or_else(|| ApiError::new(ErrorCode::Busy, "the revision has just expired"))?;
        service.spec = flocker_model::ServiceSpec { name: plan.service, ..revision.spec.clone() };
        self.check(|admission| admission.check_definitions(&target, "after the rollback"))?;
        Ok(plan.revision)
    }

    pub(super) async fn admit_volume(&self, request: &mut VolumeRequest) -> Result<(), ApiError> {
        match request {
            VolumeRequest::Show { volume }
            | VolumeRequest::Scrub { volume }
            | VolumeRequest::Branches { volume: Some(volume) }
            | VolumeRequest::Snapshots { volume, .. }
            | VolumeRequest::Snapshot { volume }
            | VolumeRequest::Diff { volume, .. }
            | VolumeRequest::Browse { volume, .. }
            | VolumeRequest::RemoveSnapshot { volume, .. }
            | VolumeRequest::DropBranch { volume, .. }
            | VolumeRequest::Remove { volume, .. } => self.visible().volume(volume).map(drop),
            VolumeRequest::Restore { volume, into: None, .. }
            | VolumeRequest::Rollback { volume, .. } => {
                self.require_control(&self.visible().volume(volume)?).await
            }
            VolumeRequest::Set { volume, policy, .. } => {
                self.visible().volume(volume)?;
                self.check(|admission| admission.check_policy(volume, policy))
            }
            VolumeRequest::Branches { volume: None } => {
                Err(self.rights.needs_admin("list the branches of all volumes"))
            }
            VolumeRequest::Undelete { volume, name } => {
                let (id, project) = self.admit_undelete(volume, name.as_ref())?;
                // The name could also find another project's volume.
                *volume = id.to_string();
                self.require_control(&project).await
            }
            VolumeRequest::Create { .. } | VolumeRequest::Clone { .. } => {
                Err(self.rights.needs_admin("create a volume outside a deployment"))
            }
            VolumeRequest::Restore { .. }
            | VolumeRequest::Mount { .. }
            | VolumeRequest::Unmount { .. } => self.refusal(),
        }
    }

    /// Returns the volume in the trash, and its project.
    fn admit_undelete(
        &self,
        which: &str,
        name: Option<&Name>,
    ) -> Result<(VolumeId, Name), ApiError> {
        let view = self.cx.map_view();
        let visible = Visible::new(&self.rights, &view);
        let volume = trash::find_trashed(&view, which, |id| visible.has_volume_id(id))?;
        let project = visible.undelete(&view, volume.id, name.unwrap_or(&volume.name))?;
        Ok((volume.id, project))
    }

    pub(super) fn admit_route(&self, request: &RouteRequest) -> Result<(), ApiError> {
        let (RouteRequest::Add { route, .. } | RouteRequest::Remove { route }) = request;
        let key = route::parse(route).map_err(|why| {
            ApiError::new(
                ErrorCode::Usage,
                format!("'{:.200}' is not a route: {why}", route.escape_debug()),
            )
        })?;
        let view = self.cx.map_view();
        let visible = self.visible();
        let url = key.to_string();
        let mut holders = view.routes().filter(|old| old.spec.key.to_string() == url).peekable();
        let exists = holders.peek().is_some();
        let is_own =
            |id| view.service(id).is_some_and(|service| visible.has_service(&service.name));
        if !holders.all(|old| is_own(&old.spec.service)) {
            return Err(self.rights.no_access(&format!("route {url}")));
        }
        match request {
            RouteRequest::Add { service, certificate, .. } => {
                let project = visible.service(service)?;
                self.check(|admission| admission.check_route(&project, &key, certificate.as_ref()))
            }
            RouteRequest::Remove { .. } if exists => Ok(()),
            RouteRequest::Remove { .. } => Err(self.rights.no_access(&format!("route {url}"))),
        }
    }
}
