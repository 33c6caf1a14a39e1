//! Restores a path, a volume, a project or everything, as a recorded operation that outlives its client.
//!
//! | step | what happens | if its agent dies |
//! |---|---|---|
//! | `download` | new volumes are filled; projects stop; the data of existing volumes is staged | finished volumes are skipped |
//! | `replace` | the existing volumes change together | they are downloaded again |
//! | `release` | the definitions are written, and the services start | no data is touched again |

use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::barrier::catch_up;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::master_loss::MasterWatch;
use flocker_agent::context::operation::{self, Operation};
use flocker_agent::state::events::About;
use flocker_agent::state::operation_records::{Kind, Subject};
use flocker_api::{ApiError, ErrorCode};
use flocker_base::Name;
use flocker_gossip::model::ServiceSpec;
use flocker_protocol::backup::{
    Action, BackupCommand, PathRestore, Restore, Restored, RestoredItem,
};
use flocker_protocol::with_hint;
use flocker_releases::deployment::replacement;
use flocker_releases::deployment::waiting::awaitable;
use flocker_releases::rollout::{Goal, longest_monitor};
use flocker_routes::acme::records;
use flocker_transfers::{master, unless};
use serde::{Deserialize, Serialize};

mod checks;
mod containers;
mod data;
mod release;

use crate::archive::{Archive, Bookmark};
use crate::choice::{Choice, choose};
use crate::context::BackupContext;
use crate::plan::Plan;
use crate::requests::Coordinator;
use crate::{ambiguity, isolation, seal, unseal};

/// Time for the restored services to pull their images and become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(600);
/// A client that has stopped reading delays a restore by this much for each report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_PATH: usize = 4096;
const DOWNLOAD: &str = "download";
const REPLACE: &str = "replace";
const RELEASE: &str = "release";

/// What another agent needs to continue.
#[derive(Serialize, Deserialize)]
struct Parameters {
    /// The [`Restore`], encrypted: it can have a key and credentials.
    sealed: String,
    bookmark: Bookmark,
    /// The number of chosen backups.
    backups: usize,
}

/// A request, with the backups that were chosen for it.
struct Task {
    request: Restore,
    archive: Archive,
    choice: Choice,
    /// The services of a copy that cannot be isolated, each with the reason.
    unisolated: Vec<(Name, String)>,
    is_resumed: bool,
}

impl Task {
    async fn new(cx: &Context, archive: Archive, request: Restore) -> Result<Self, ApiError> {
        let is_empty = cx.map_view().services().next().is_none();
        let mut choice = Box::pin(choose(&archive, &request, is_empty)).await?;
        let has_original = request
            .selection
            .project
            .as_ref()
            .is_some_and(|name| cx.map_view().project(name).is_some());
        if request.isolation.network && request.rename.is_some() && has_original {
            choice.drop_addresses();
        }
        let saved = &mut choice.selected.saved;
        if request.is_drill {
            saved.receivers.clear();
            saved.secrets.retain(|name, _| Some(name) != records::account_secret().as_ref());
            saved.network_range = None;
        }
        let unisolated = match request.selection.volume {
            Some(_) => Vec::new(),
            None => isolation::for_restore(cx, request.isolation, request.rename.is_some(), saved)?,
        };
        Ok(Self { request, archive, choice, unisolated, is_resumed: false })
    }

    fn subject(&self, cx: &Context) -> Subject {
        let Restore { selection, rename, .. } = &self.request;
        match (&selection.volume, &selection.project) {
            (Some(volume), _) => {
                Subject::of_volume(&cx.map_view(), rename.as_ref().unwrap_or(volume))
            }
            (None, Some(project)) => Subject::Project(rename.as_ref().unwrap_or(project).clone()),
            (None, None) => Subject::Cluster,
        }
    }

    /// The command that repeats it.
    fn command(&self) -> String {
        let Restore { selection, source, member, rename, isolation, .. } = &self.request;
        let mut words = vec!["flocker backup restore".to_owned()];
        words.extend(
            member
                .as_ref()
                .map(Name::to_string)
                .or(selection.volume.as_ref().map(|name| format!("/{name}"))),
        );
        let project =
            selection.project.as_ref().filter(|_| selection.volume.is_none() || member.is_some());
        words.extend(project.map(|project| format!("-p {project}")));
        words.extend(rename.as_ref().map(|name| format!("--as {name}")));
        words.extend(self.archive.limit().map(|at| format!("--at {at}")));
        let is_copy = self.request.is_drill || (rename.is_some() && selection.volume.is_none());
        let flags = [
            ("--all", selection.volume.is_none() && selection.project.is_none()),
            ("--replace", self.request.may_replace),
            ("--ignore-placement", self.request.ignores_placement),
            ("--no-start", self.request.leaves_stopped),
            ("--drill", self.request.is_drill),
            ("--allow-network", is_copy && !isolation.network),
            ("--allow-schedules", is_copy && !isolation.schedules),
            ("--from LOCATION --key-file FILE --credentials FILE", source.from.is_some()),
        ];
        words.extend(
            flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag.to_owned()),
        );
        words.join(" ")
    }
}

/// Continues the restore of an agent that has died.
pub async fn resume(cx: &Arc<BackupContext>, op: &Operation) -> Result<(), ApiError> {
    let Parameters { sealed, bookmark, backups } = op.parameters()?;
    let request: Restore = unseal(cx, &sealed)?;
    if request.selection.volume.is_some() && op.current_step() == REPLACE {
        // Its services start as soon as it is replaced, and a second time would hide their writes.
        return Err(ApiError::new(
            ErrorCode::Interrupted,
            "the volume may or may not have been replaced",
        ));
    }
    let archive = Archive::reopen(Arc::clone(cx), request.source.from.clone(), bookmark).await?;
    let task = Task { is_resumed: true, ..Task::new(cx, archive, request).await? };
    if task.choice.backups.len() != backups {
        return Err(ApiError::not_found("a backup has been deleted since the restore began"));
    }
    let mut plan = checks::make_plan(cx, &task)?;
    let mut transfer = flocker_transfers::Coordinator::detached(cx);
    Box::pin(Coordinator::new(Arc::clone(cx), &mut transfer).carry_out(op, &task, &mut plan)).await
}

/// Watches the plan's volumes that exist already.
fn watch_masters(cx: &Context, plan: &Plan) -> MasterWatch {
    let view = cx.map_view();
    let volumes = plan.volumes.iter().map(|volume| volume.id);
    MasterWatch::new(cx, volumes.filter(|id| view.volume(id).is_some()).collect())
}

async fn unless_stalled(report: impl Future<Output = ()>) {
    drop(tokio::time::timeout(REPORT_TIMEOUT, report).await);
}

impl Coordinator<'_> {
    pub(super) async fn restore(&mut self, request: Restore) -> Result<Restored, ApiError> {
        let cx = Arc::clone(&self.cx);
        let choosing = Box::pin(async {
            catch_up(&cx).await;
            let archive =
                Archive::open(Arc::clone(&cx), request.source.clone(), &request.selection).await?;
            let task = Task::new(&cx, archive, request).await?;
            ambiguity::require_clear(&task.archive, &task.request.selection, &task.choice).await?;
            Ok::<_, ApiError>(task)
        });
        let task = unless(self.transfer.abandoned.clone(), choosing).await?;
        let request = &task.request;
        if let Some(note) = task.archive.explain(&task.choice.backups) {
            self.user.note(note).await;
        }
        for note in &task.choice.notes {
            self.user.note(note.clone()).await;
        }
        let mut plan = checks::make_plan(&cx, &task)?;
        if request.path.is_some() {
            operation::admit(&cx, &task.subject(&cx)).await?;
            let masters = watch_masters(&cx, &plan);
            let restoring = Box::pin(self.restore_path(&task.archive, request, plan));
            return match unless(self.transfer.interrupted.clone(), restoring).await {
                Err(error) => Err(masters.advise(&cx, error, "repeat the command").await),
                done => done,
            };
        }
        checks::require_feasible(&cx, &task, &plan)?;
        self.user.warn(std::mem::take(&mut plan.warnings)).await;
        if request.is_plan {
            let prediction = Box::pin(containers::of_data(&cx, &task, &plan)).await?;
            let containers = containers::with_definitions(prediction, &plan);
            return Ok(Restored { is_plan: true, containers, ..plan.report });
        }
        let op = operation::begin(&cx, task.subject(&cx), Kind::Restore, task.command()).await?;
        // It may have waited for a deployment.
        let mut plan = checks::make_plan(&cx, &task)?;
        checks::require_permission(&cx, request, &plan).await?;
        let prediction = Box::pin(containers::of_data(&cx, &task, &plan)).await?;
        let chosen = &task.choice.backups;
        op.set_parameters(&Parameters {
            sealed: seal(&cx, request)?,
            bookmark: task.archive.bookmark(chosen),
            backups: chosen.len(),
        })?;
        data::forget_earlier_progress(&cx, &plan).await?;
        op.step(DOWNLOAD).await?;
        let masters = watch_masters(&cx, &plan);
        let advice = format!("run: {}", task.command());
        let done = match Box::pin(self.carry_out(&op, &task, &mut plan)).await {
            Err(error) => Err(masters.advise(&cx, error, &advice).await),
            done => done,
        };
        if op.current_step() == DOWNLOAD {
            let hint = "no data was replaced, and the same command continues the restore";
            op.end(done).await.map_err(|error| with_hint(error, hint))?;
        } else {
            op.end_or_stand(done)
                .await
                .map_err(|error| with_hint(error, "the restore is half done: repeat it"))?;
        }
        plan.report.containers = containers::with_definitions(prediction, &plan);
        let ready = unless(self.transfer.abandoned.clone(), self.await_restored(&plan)).await;
        ready.map_err(|error| with_hint(error, "the data and the definitions are restored"))?;
        for project in data::replaced_projects(&cx, &task, &plan) {
            replacement::note_reported(&cx, &project).await;
        }
        Ok(plan.report)
    }

    async fn carry_out(
        &mut self,
        op: &Operation,
        task: &Task,
        plan: &mut Plan,
    ) -> Result<(), ApiError> {
        if op.current_step() != RELEASE {
            Box::pin(self.restore_data(op, task, plan)).await?;
            data::mark_restored(&self.cx, task, plan).await?;
            op.step(RELEASE).await?;
        } else {
            // The node that had them may be the one that died.
            self.load_attachments(task).await?;
        }
        let cx = &self.cx;
        let warnings = Box::pin(release::write(cx, op, task, plan)).await?;
        unless_stalled(self.user.warn(warnings)).await;
        cx.events.add(
            cx.clock.wall(),
            "backup.restored",
            About::Cluster(cx.name.as_str()),
            summary(&task.request),
        );
        Ok(())
    }

    async fn await_restored(&self, plan: &Plan) -> Result<(), ApiError> {
        let view = self.cx.map_view();
        let mut services: Vec<ServiceSpec> = plan
            .records
            .service_specs()
            .map(|planned| view.service(&planned.id).map_or(planned, |listed| &listed.spec).clone())
            .collect();
        if services.is_empty() {
            services.extend(plan.volumes.iter().flat_map(|volume| self.cx.active_with(volume.id)));
        }
        // Others may depend on a stopped one.
        if services.is_empty() || services.iter().any(|service| service.stopped) {
            return Ok(());
        }
        let services = awaitable(services, &plan.never_ready);
        let within = READY_TIMEOUT + longest_monitor(&view, &services);
        self.user.await_services(&services, Goal::Stable, within).await
    }

    async fn restore_path(
        &self,
        archive: &Archive,
        request: &Restore,
        plan: Plan,
    ) -> Result<Restored, ApiError> {
        let given = request.path.as_deref().unwrap_or_default();
        let parts = Vec::from_iter(given.split('/').filter(|part| !matches!(*part, "" | ".")));
        if parts.is_empty()
            || parts.contains(&"..")
            || given.len() > MAX_PATH
            || given.contains('\0')
        {
            return Err(ApiError::new(
                ErrorCode::Usage,
                "--path must name a file or directory inside the volume",
            ));
        }
        let path = Vec::from_iter(request.member.iter().map(Name::as_str).chain(parts)).join("/");
        let ([volume], [RestoredItem { action: Action::Replace, backup: Some(backup), .. }]) =
            (&plan.volumes[..], &plan.report.items[..])
        else {
            return Err(ApiError::not_found("--path needs an existing volume")
                .hint("restore the whole volume"));
        };
        let mut item = RestoredItem {
            backup: Some(backup.clone()),
            ..RestoredItem::new("path", &path, Action::Replace)
        };
        let node = master(&self.cx, volume.id)?;
        let access = archive.access();
        let backup = backup.clone();
        let volume = volume.id;
        let is_plan = request.is_plan;
        let mut containers = Vec::new();
        if !lacks(&self.cx, node, Capability::Keeping) {
            let asked = PathRestore { backup, volume, path, is_plan };
            let command = |reply| BackupCommand::Path(access, asked, reply);
            let text = if is_plan { "downloading" } else { "restoring" };
            let done = self.user.run_on(node, command, text).await?;
            self.user.warn(done.warnings).await;
            item.kept = done.kept;
            containers = done.containers;
        } else if !is_plan {
            let command =
                |reply| BackupCommand::RestorePath { access, backup, volume, path, reply };
            item.kept = self.user.run_on(node, command, "restoring").await?;
        }
        if !is_plan && item.kept.is_none() {
            item.action = Action::Create;
        }
        Ok(Restored { is_plan, items: vec![item], containers, ..Restored::default() })
    }
}

fn summary(request: &Restore) -> String {
    let what = match (&request.selection.volume, &request.selection.project) {
        (Some(volume), _) => format!("volume {volume}"),
        (None, Some(project)) => format!("project {project}"),
        (None, None) => "everything".to_owned(),
    };
    format!(
        "{what} was restored from a backup{}",
        request.rename.as_ref().map(|name| format!(" as {name}")).unwrap_or_default()
    )
}
