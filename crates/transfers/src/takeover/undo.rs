//! Undoes a takeover that has failed. Docker Compose is started again as early as is safe: at once if
//! nothing was deployed, and otherwise when no service can write to a host path any more.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_agent::context::error::of_map;
use flocker_agent::context::lookup::find_volume;
use flocker_agent::context::operation::Operation;
use flocker_api::{ApiError, DownRequest, StepState};
use flocker_base::Name;
use flocker_gossip::map::{Edit, MapView};
use flocker_plan::model::Decode as _;
use flocker_protocol::messages::{MachineCommand, VolumeCommand};
use flocker_protocol::with_hint;
use flocker_records::projects;
use flocker_releases::deployment::project_removal;
use flocker_snapshots::trash;

use super::Progress;
use super::findings::{Machine, running};
use crate::{Coordinator, Site, WORK_TIMEOUT, master};

/// How long the trash keeps volumes that services may have written to, and those that only have a copy.
const KEEP_WRITTEN: Duration = Duration::from_secs(7 * 86_400);
const KEEP_COPY: Duration = Duration::from_secs(1);

impl Coordinator {
    /// Returns the error, with a hint that says how things stand.
    pub(super) async fn undo(
        &mut self,
        operation: &Operation,
        error: ApiError,
        project: &Name,
        machine: Option<&Machine>,
        progress: Progress,
    ) -> ApiError {
        self.user.step("undo", StepState::Started, self.cx.with_names(&error.message)).await;
        let ran = machine.is_some_and(|machine| running(&machine.survey).is_some());
        // Without a link, nobody would start Docker Compose in place of the services.
        if progress.is_deployed && progress.compose.is_some_and(|end| self.links[end].is_closed()) {
            return with_hint(
                error,
                "Docker Compose is out of reach, so the project stays deployed",
            );
        }
        // The project's services and volumes may now be those of a later deployment.
        if operation.is_superseded() {
            return with_hint(error, "nothing is undone: see 'flocker ps' and 'docker compose ps'");
        }
        let mut outcome = Ok(());
        if progress.is_deployed {
            outcome = Box::pin(self.remove_services(operation, project)).await;
        }
        if let (Some(compose), Ok(())) = (progress.compose, &outcome) {
            outcome = self.links[compose].ask(MachineCommand::Restart, WORK_TIMEOUT).await;
        }
        let state = match outcome {
            Err(why) if ran => {
                format!("Docker Compose may be stopped ({why}): see 'docker compose ps'")
            }
            _ if ran => "the application runs under Docker Compose, on its own data".to_owned(),
            _ => "the original data is unchanged".to_owned(),
        };
        let error = with_hint(error, &state);
        match Box::pin(self.remove_volumes(project, &progress)).await {
            Ok(()) if progress.is_deployed && !progress.volumes.is_empty() => {
                with_hint(error, "the copies are in the trash: flocker volume ls --trash")
            }
            Ok(()) => error,
            Err(why) => with_hint(
                error,
                &format!("remove the copies with 'flocker down --volumes' ({why})"),
            ),
        }
    }

    async fn remove_services(
        &mut self,
        operation: &Operation,
        project: &Name,
    ) -> Result<(), ApiError> {
        let view = self.cx.map_view();
        let names =
            view.project(project).into_iter().flat_map(|listed| listed.spec.volumes.values());
        let volumes = names.filter_map(|name| Some(view.volume_named(name)?.spec.id));
        let has_writer = |view: &MapView, volume| {
            view.services_with(volume).any(|service| service.spec.options().writes_outside())
        };
        let pinned: Vec<_> = volumes.filter(|volume| has_writer(&view, *volume)).collect();
        let down = DownRequest { project: project.clone(), volumes: false, purge: false };
        let removed = project_removal::down_in(&self.cx, operation, down).await;
        for volume in pinned {
            if has_writer(&self.cx.map_view(), volume) {
                removed.clone()?;
            }
            let end = self.open(Site::Node(master(&self.cx, volume)?)).await?;
            let wait = |reply| VolumeCommand::AwaitStopped(volume, reply);
            self.links[end].ask(wait, WORK_TIMEOUT).await?;
        }
        // A service whose master is down is removed later. It writes only to its volume, so it cannot harm the original.
        self.user.warn(removed.err().map(|error| error.message)).await;
        Ok(())
    }

    async fn remove_volumes(
        &mut self,
        project: &Name,
        progress: &Progress,
    ) -> Result<(), ApiError> {
        for target in progress.targets.values() {
            // A master that is out of reach cleans up by itself.
            drop(self.links[*target].ask(VolumeCommand::Abort, WORK_TIMEOUT).await);
        }
        // A volume that existed before is empty again, unless it was committed.
        let committed = progress.volumes.keys().filter(|_| progress.is_committed);
        let mut outcome = Ok(());
        for name in committed.chain(&progress.created).collect::<BTreeSet<_>>() {
            let is_mere_copy = !progress.is_deployed && progress.created.contains(name);
            let keep = if is_mere_copy { KEEP_COPY } else { KEEP_WRITTEN };
            match self.remove_volume(name, keep).await {
                Ok(warnings) => self.user.warn(warnings).await,
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        if progress.has_new_record
            && outcome.is_ok()
            && self.cx.map_view().project(project).is_some()
        {
            self.cx
                .map
                .edit_annotated(&[Edit::DeleteProject(project.clone())], &projects::forget(project))
                .map_err(|error| of_map(&error))?;
            self.cx.until_map(|map| map.project(project).is_none()).await;
        }
        outcome
    }

    /// Only a working master is asked. A pending edit could remove the volume after the next attempt has filled it.
    async fn remove_volume(
        &mut self,
        name: &Name,
        keep: Duration,
    ) -> Result<Vec<String>, ApiError> {
        let volume = find_volume(&self.cx, name)?.spec.id;
        let end = self.open(Site::Node(master(&self.cx, volume)?)).await?;
        let probe = |reply| VolumeCommand::HasData { volume, member: None, reply };
        self.links[end].ask(probe, WORK_TIMEOUT).await?;
        self.cx.until_map(|map| map.placement(&volume).is_some()).await;
        Ok(trash::remove(&self.cx, name, keep, false).await?.warnings)
    }
}
