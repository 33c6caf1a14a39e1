//! Deploys a project on the data that Docker Compose has for it:
//!
//! 1. create the volumes, copy while the application runs, and replicate;
//! 2. stop the application, and copy the rest;
//! 3. deploy, and wait until the services that ran are ready;
//! 4. set the old data aside.
//!
//! If one of the first three fails, the services and volumes are removed and the application is started again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker_agent::context::lookup::find_volume;
use flocker_agent::context::operation::{self, Operation};
use flocker_agent::state::events::About;
use flocker_agent::state::operation_records::{Kind, Subject};
use flocker_api::private::Hide as _;
use flocker_api::{
    ApiError, ChangeKind, ChangedRecord, ErrorCode, ProjectOutcome, ProjectReply, ProjectRequest,
    ReleaseReply, StepState,
};
use flocker_base::{Name, StoreId, VolumeId};
use flocker_gossip::model::VolumeSpec;
use flocker_plan::deploy::project::unit;
use flocker_protocol::compose::{RETIRED_SUFFIX, Stopped, normalized};
use flocker_protocol::messages::{Import, MachineCommand, TakeoverOptions, VolumeCommand};
use flocker_records::annotations::TAKEN_OVER;
use flocker_releases::deployment::projects::{self, Origin};
use flocker_releases::rollout::Goal;
use flocker_replicate::transfer::Totals;
use indicatif::HumanBytes;

use crate::endpoint::REPLICATE_TIMEOUT;
use crate::{Coordinator, End, Site, WORK_TIMEOUT, master, shortcomings, unless};
use findings::{Machine, Standing, running};
use preparation::Prepared;
use sources::Copy;

pub mod compose_return;
pub(crate) mod findings;
mod images;
pub(crate) mod neighbours;
mod preparation;
pub(crate) mod search;
mod set_aside;
pub(crate) mod sources;
mod undo;

/// The most passes between the first and the last.
const MAX_CATCH_UP_PASSES: usize = 4;
/// A pass that takes less than this is followed by the last.
const SHORT_PASS: Duration = Duration::from_secs(1);

/// A copy, its size, and the link to its source.
pub struct Task {
    copy: Copy,
    size: Totals,
    source: End,
}

/// What has been done so far, and would have to be undone.
#[derive(Default)]
struct Progress {
    /// The volumes that were created.
    created: BTreeSet<Name>,
    /// The volumes that are filled.
    volumes: BTreeMap<Name, VolumeId>,
    /// The link to the master of each volume that is filled.
    targets: BTreeMap<Name, End>,
    has_new_record: bool,
    /// The link to Docker Compose's machine, once it has been told to stop the application.
    compose: Option<End>,
    is_committed: bool,
    is_deployed: bool,
}

impl Coordinator {
    pub(super) async fn take_over(
        &mut self,
        mut request: ProjectRequest,
        directory: String,
        options: &TakeoverOptions,
        local: &BTreeSet<Name>,
        ready_within: Duration,
    ) -> Result<ReleaseReply, ApiError> {
        let name = request.project.name.clone();
        let mut operation = None;
        if !request.plan {
            let command = format!("flocker deploy -p {name} --take-over");
            let subject = Subject::Project(name.clone());
            operation = Some(operation::begin(&self.cx, subject, Kind::TakeOver, command).await?);
        }
        let (standing, verdict) = self.search(&request.project, request.plan, options).await?;
        if standing != Standing::New || request.clone_from.is_some() {
            let text = format!("project {name} already has data in the cluster");
            return Err(ApiError::new(ErrorCode::Busy, text).hint("deploy again to start on that"));
        }
        let machine = verdict.machine;
        let abandoned = self.abandoned.clone();
        let preparing =
            Box::pin(self.prepare(&mut request, directory, machine.as_ref(), options, local));
        let prepared = unless(abandoned, preparing).await?;
        let Some(operation) = operation else {
            let origin = prepared.origin();
            let mut reply =
                Box::pin(projects::deploy(&self.cx, prepared.request.clone(), origin)).await?.reply;
            reply.notes.extend(prepared.notes);
            // A transfer cannot ask for private values.
            return Ok(ReleaseReply::new(reply, None).hidden_unless(false));
        };
        for note in &prepared.notes {
            self.user.note(note.clone()).await;
        }
        operation.step("volumes").await?;
        let mut progress = Progress::default();
        let switching = self.switch(
            &operation,
            request,
            &prepared,
            machine.as_ref(),
            ready_within,
            &mut progress,
        );
        let result = match Box::pin(switching).await {
            Ok(reply) => Ok(reply),
            Err(error) => {
                Err(Box::pin(self.undo(&operation, error, &name, machine.as_ref(), progress)).await)
            }
        };
        let release =
            flocker_releases_core::requested(&self.cx.map_view(), &name).map(|id| id.number);
        Ok(ReleaseReply::new(operation.end(result).await?, release))
    }

    async fn switch(
        &mut self,
        operation: &Operation,
        request: ProjectRequest,
        prepared: &Prepared,
        machine: Option<&Machine>,
        ready_within: Duration,
        progress: &mut Progress,
    ) -> Result<ProjectReply, ApiError> {
        let (project, mut shortfalls) = (request.project.name.clone(), Vec::new());
        self.create_volumes(prepared, machine, progress, &mut shortfalls).await?;
        operation.step("copy").await?;
        let stopped = unless(self.abandoned.clone(), async {
            self.fetch_images(prepared).await?;
            self.open_volumes(prepared, progress).await?;
            self.copy(operation, &project, &prepared.tasks, machine, progress).await
        })
        .await?;
        progress.is_committed = true;
        for target in progress.targets.values() {
            self.links[*target].ask(VolumeCommand::Commit, WORK_TIMEOUT).await?;
        }
        self.hand_over(progress).await?;
        progress.is_deployed = true;
        self.user.step("start", StepState::Started, format!("starting project {project}")).await;
        // The mounts have been reported.
        let origin = Origin { mounts: Some(&[]), ..prepared.origin() };
        let mut reply = Box::pin(projects::deploy_in(&self.cx, operation, request, origin)).await?;
        let interrupted = self.interrupted.clone();
        unless(interrupted.clone(), self.await_ready(&reply, &stopped, ready_within)).await?;
        // The services have taken over, so nothing from here on is undone.
        if let Err(error) = unless(interrupted, self.replicate(progress)).await {
            shortfalls.push(format!("the last changes may not be replicated yet: {error}"));
        }
        match self.hand_over(progress).await {
            Err(error) if error.code == ErrorCode::Busy => {
                shortfalls.push(format!("{}: {}", error.message, error.hint));
            }
            _ => {
                let notes = Box::pin(self.set_aside(&prepared.old_data, &mut shortfalls)).await;
                reply.notes.extend(notes);
            }
        }
        if let Some(machine) = machine {
            reply.notes.extend(self.record_success(&project, machine, &stopped, &mut shortfalls));
        }
        if let ProjectOutcome::Deployed(deployed) = &mut reply.outcome {
            for change in &mut deployed.changes {
                let is_created = progress.created.iter().any(|name| name.as_str() == change.name);
                if change.record == ChangedRecord::Volume && is_created {
                    change.change = ChangeKind::Created;
                }
            }
            shortfalls.retain(|shortfall| !deployed.warnings.contains(shortfall));
            deployed.warnings.extend(shortfalls);
        }
        Ok(reply)
    }

    /// Fails with `Busy` if Docker Compose runs again. It can be repeated.
    async fn hand_over(&mut self, progress: &Progress) -> Result<(), ApiError> {
        let Some(compose) = progress.compose else { return Ok(()) };
        self.links[compose].ask(MachineCommand::HandOver, WORK_TIMEOUT).await
    }

    fn record_success(
        &self,
        project: &Name,
        machine: &Machine,
        stopped: &Stopped,
        warnings: &mut Vec<String>,
    ) -> Vec<String> {
        let (cx, on) = (&self.cx, &machine.name);
        let text = format!("project {project} was taken over from Docker Compose on {on}");
        cx.events.add(
            cx.clock.wall(),
            "project.taken-over",
            About::Project(project.as_str()),
            text,
        );
        let mark = TAKEN_OVER.set(project, &machine.survey.daemon);
        if let Err(error) = cx.map.edit_annotated(&[], &[mark]) {
            warnings.push(format!("status will not report Docker Compose's return: {error}"));
        }
        if stopped.retired.is_empty() {
            warnings.extend((!stopped.layers.is_empty()).then(|| {
                format!(
                    "{on} runs release 0.3, so Docker may start Compose's containers again: remove \
                     them, or use 'docker update --restart no'"
                )
            }));
            return Vec::new();
        }
        vec![format!(
            "Docker Compose's containers on {on} now have no restart policy, and names that end in \
             {RETIRED_SUFFIX}"
        )]
    }

    async fn open_volumes(
        &mut self,
        prepared: &Prepared,
        progress: &mut Progress,
    ) -> Result<(), ApiError> {
        let mut volumes: BTreeMap<&Name, (VolumeSpec, StoreId, u64)> = BTreeMap::new();
        for Task { copy, size, .. } in &prepared.tasks {
            let listed = find_volume(&self.cx, &copy.volume)?;
            let master = master(&self.cx, listed.spec.id)?;
            volumes.entry(&copy.volume).or_insert_with(|| (listed.spec.clone(), master, 0)).2 +=
                size.bytes;
        }
        for (name, (spec, node, bytes)) in &volumes {
            let pool_bytes =
                volumes.values().filter(|other| other.1 == *node).map(|other| other.2).sum();
            let mode = prepared.mode(name);
            let import =
                Import { volume: spec.id, mode, bytes: *bytes, pool_bytes, takes_turn: false };
            let open = |reply| VolumeCommand::Open(import, reply);
            let target = self.open(Site::Node(*node)).await?;
            progress.targets.insert((*name).clone(), target);
            self.links[target].ask(open, WORK_TIMEOUT).await?;
            progress.volumes.insert((*name).clone(), spec.id);
        }
        Ok(())
    }

    /// Copies everything, and stops the application before the last pass.
    async fn copy(
        &mut self,
        operation: &Operation,
        project: &Name,
        tasks: &[Task],
        machine: Option<&Machine>,
        progress: &mut Progress,
    ) -> Result<Stopped, ApiError> {
        let containers = machine.and_then(|machine| running(&machine.survey));
        if containers.is_some() {
            let mut before = self.pass("copy", tasks, progress, false).await?;
            self.replicate(progress).await?;
            for _ in 0..MAX_CATCH_UP_PASSES {
                let took = self.pass("catch-up", tasks, progress, false).await?;
                if took < SHORT_PASS || took > before * 3 / 4 {
                    break;
                }
                before = took;
            }
        }
        // The last step, so that no barrier prolongs the downtime.
        operation.step("switch").await?;
        if let Some(containers) = &containers {
            self.user.step("stop", StepState::Started, format!("stopping {containers}")).await;
        }
        let mut stopped = Stopped::default();
        if let Some(machine) = machine {
            let compose = *progress.compose.insert(self.open(machine.site).await?);
            let stop = |reply| MachineCommand::Stop(project.clone(), reply);
            stopped = self.links[compose].ask(stop, WORK_TIMEOUT).await?;
        }
        if containers.is_some() {
            self.pass("final-copy", tasks, progress, true).await?;
        } else {
            self.pass("copy", tasks, progress, true).await?;
            // Otherwise an early failover would start the services on empty replicas.
            self.replicate(progress).await?;
        }
        Ok(stopped)
    }

    /// Sends what has changed in each source, and returns how long that took.
    async fn pass(
        &mut self,
        step: &str,
        tasks: &[Task],
        progress: &Progress,
        is_last: bool,
    ) -> Result<Duration, ApiError> {
        let (began, mut files, mut bytes) = (self.cx.now(), 0, 0);
        let total = if step == "copy" { tasks.iter().map(|task| task.size.bytes).sum() } else { 0 };
        self.user
            .step(step, StepState::Started, format!("reading {} source(s)", tasks.len()))
            .await;
        for (number, Task { copy, source, .. }) in tasks.iter().enumerate() {
            let send =
                |reply| MachineCommand::Send { number, place: copy.place.clone(), is_last, reply };
            let receive = |reply| VolumeCommand::Receive(copy.path.clone(), reply);
            let (place, target) = (copy.place.to_string(), progress.targets[&copy.volume]);
            let relaying = self.relay((*source, send), (target, receive), (&place, bytes, total));
            let (sent, written) = relaying.await?;
            (files, bytes) = (files + sent.files, bytes + sent.bytes);
            if is_last || step == "copy" {
                self.user.warn(shortcomings(&place, sent, written)).await;
            }
        }
        self.user
            .step(step, StepState::Done, format!("{files} file(s), {}", HumanBytes(bytes)))
            .await;
        Ok(self.cx.now().saturating_since(began))
    }

    async fn replicate(&mut self, progress: &Progress) -> Result<(), ApiError> {
        for (name, target) in &progress.targets {
            self.user.step("replicate", StepState::Started, format!("volume {name}")).await;
            let replicate = |reply| VolumeCommand::Replicate(progress.volumes[name], reply);
            let warnings = self.links[*target].ask(replicate, REPLICATE_TIMEOUT).await?;
            self.user.warn(warnings).await;
        }
        Ok(())
    }

    /// Waits for the services whose containers were stopped.
    async fn await_ready(
        &self,
        reply: &ProjectReply,
        stopped: &Stopped,
        within: Duration,
    ) -> Result<(), ApiError> {
        let ran: BTreeSet<String> =
            stopped.layers.iter().flatten().map(|c| normalized(&c.service)).collect();
        let names = reply.services.iter().filter(|(key, _)| ran.contains(key.as_str()));
        let names: Vec<&Name> = names.map(|(_, name)| name).collect();
        let view = self.cx.map_view();
        let services = view.services().map(|listed| &listed.spec);
        let services: Vec<_> =
            services.filter(|spec| names.contains(&unit(spec))).cloned().collect();
        // The usual hint refers to services that are about to be removed.
        let ready = self.user.await_services(&services, Goal::Ready, within).await;
        ready.map_err(|error| error.hint(""))
    }
}
