//! Takes a whole project back to an earlier release, with or without its data.

use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::barrier::catch_up;
use flocker_agent::context::master_loss::MasterWatch;
use flocker_agent::context::operation::{self, Operation};
use flocker_agent::context::{Context, capabilities, edits};
use flocker_agent::prediction::{Assumption, Prediction};
use flocker_agent::service::bundles;
use flocker_agent::state::operation_records::{Kind, Subject};
use flocker_api::{ApiError, ContainerChange, ErrorCode, Progress};
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_manifest::route::rules::Rules;
use flocker_protocol::releases::{Rollback, RolledBack};
use flocker_protocol::with_hint;
use flocker_records::restores;
use flocker_releases_core::ReleaseId;
use flocker_releases_core::restore_points::{self, RestorePoint};
use flocker_snapshots::context::SnapshotContext;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

mod plan;

use super::release::{after_change, record_present};
use super::waiting::{Awaited, startable_without};
use super::{converge, image_pins, late_members, replacement};
use crate::context::ReleaseContext;
use crate::restore_point::requests as points;
use crate::restore_point::set_back::DataPlan;
use flocker_releases_core::definitions::{Definitions, Service};
use plan::Plan;

const READY_TIMEOUT: Duration = Duration::from_secs(600);
const STOP: &str = "stop";
const RESTORE_POINT: &str = "restore point";
const DATA: &str = "data";
const RELEASE: &str = "release";
const TO_RETURN: &str = "to return to the data from before";

/// What another agent needs to continue.
#[derive(Serialize, Deserialize)]
struct Parameters {
    /// With data, it names its restore point.
    request: Rollback,
    /// The release that is replaced.
    from: Option<ReleaseId>,
}

/// The definitions that a rollback would give the project now.
pub async fn target(cx: &Arc<ReleaseContext>, request: &Rollback) -> Result<Definitions, ApiError> {
    catch_up(cx).await;
    Ok(Plan::new(&cx.map_view(), request, cx.clock.wall())?.draft.wanted)
}

/// Rolls a project back, and waits until it runs.
pub async fn run(
    cx: &Arc<ReleaseContext>,
    request: Rollback,
    progress: &mpsc::Sender<Progress>,
) -> Result<RolledBack, ApiError> {
    let project = &request.project;
    catch_up(cx).await;
    if request.data {
        replacement::check_names(&cx.map_view(), project)?;
    }
    let checked = async {
        Plan::new(&cx.map_view(), &request, cx.clock.wall())?.check(cx, request.is_plan).await
    };
    let mut report =
        Box::pin(checked).await.map_err(|error| with_way_back(&cx.map_view(), &request, error))?;
    if request.is_plan {
        return Ok(report);
    }
    let command = report.request().command();
    // Without data, only the default target gives what ran in place of what a release has recorded.
    let request = if request.data { report.request() } else { request.clone() };
    let subject = Subject::Project(project.clone());
    let op = operation::begin(cx, subject, Kind::Rollback, command.clone()).await?;
    converge::before_release(cx, project).await;
    // Another operation may have come first.
    let plan = Plan::new(&cx.map_view(), &request, cx.clock.wall())?;
    if plan.report().release != report.release {
        return Err(ApiError::new(ErrorCode::Busy, "the project has just got another release"));
    }
    let unawaited = plan.unawaited(&cx.map_view());
    report.containers = Box::pin(plan.containers(cx)).await;
    if request.data {
        // Its snapshots may have been removed during the wait.
        Box::pin(plan.check(cx, false)).await?;
    } else {
        drop(plan);
    }
    record_present(cx, project)?;
    let from = flocker_releases_core::requested(&cx.map_view(), project);
    op.set_parameters(&Parameters { request: request.clone(), from })?;
    op.step(if request.data { STOP } else { RELEASE }).await?;

    let result = Box::pin(advance(cx, &op, &request, &mut report, progress)).await;
    let awaited = Awaited::project(cx, project);
    let result = result.map_err(|error| {
        let next = op.command();
        let purpose = if next == command { "to continue" } else { TO_RETURN };
        with_hint(after_change(error), &format!("{purpose}: {next}"))
    });
    op.end_or_stand(result).await?;
    let ready = async {
        let left = awaited.until_applied(cx, READY_TIMEOUT, progress).await?;
        let services = startable_without(&cx.map_view(), project, &unawaited);
        let within = left + crate::rollout::longest_monitor(&cx.map_view(), &services);
        awaited.until_ready(cx, &services, within, progress).await
    };
    Box::pin(ready).await.map_err(|error| with_hint(after_change(error), &report.text()))?;
    Ok(report)
}

/// Status advises repeating an unfinished rollback. If its data has gone since, the refusal names its undo point.
fn with_way_back(view: &MapView, request: &Rollback, error: ApiError) -> ApiError {
    let is_data_gone = request.data && error.code == ErrorCode::NotFound;
    match replacement::way_back(view, &request.project) {
        Some(undo) if is_data_gone && undo.point != request.point => {
            with_hint(error, &format!("{TO_RETURN}: {}", undo.command()))
        }
        _ => error,
    }
}

pub(super) async fn resume(cx: &Arc<ReleaseContext>, op: &Operation) -> Result<(), ApiError> {
    let Parameters { request, from } = op.parameters()?;
    let view = cx.map_view();
    if flocker_releases_core::requested(&view, &request.project) == from {
        let mut report = Plan::new(&view, &request, cx.clock.wall())?.report();
        Box::pin(advance(cx, op, &request, &mut report, &mpsc::channel(1).0)).await
    } else if op.current_step() == RELEASE {
        if request.data {
            late_members::start(cx, op, &[&request.project]).await?;
        }
        Ok(())
    } else {
        Err(ApiError::new(ErrorCode::Busy, "the project got another release during its rollback"))
    }
}

/// Runs the remaining steps, at the next master if one is lost, and leaves the command that can end the operation after a failure.
async fn advance(
    cx: &Arc<ReleaseContext>,
    op: &Operation,
    request: &Rollback,
    report: &mut RolledBack,
    progress: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    if request.data {
        // An earlier attempt may have turned back.
        op.set_command(request.command());
    }
    let volumes = restore_points::volumes_of(&cx.map_view(), &request.project);
    let mut masters = MasterWatch::new(cx, volumes);
    let result = loop {
        match Box::pin(run_steps(cx, op, request, report, progress)).await {
            // A release that is committed waits for its masters by itself.
            Err(error) if op.current_step() != RELEASE => {
                if let Err(error) = Box::pin(masters.recover(cx, op, error)).await {
                    break Err(error);
                }
            }
            result => break result,
        }
    };
    if request.data && result.as_ref().is_err_and(|error| error.code == ErrorCode::NotFound) {
        replacement::turn_back(cx, op, &request.project).await;
    }
    result
}

/// Runs the operation's current step, and those after it.
async fn run_steps(
    cx: &Arc<ReleaseContext>,
    op: &Operation,
    request: &Rollback,
    report: &mut RolledBack,
    progress: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    let project = &request.project;
    let plan = Plan::new(&cx.map_view(), request, cx.clock.wall())?;
    let (services, point) = (plan.services(), plan.point);
    if let Some(point) = &point {
        // After an interruption, someone may have started a service.
        replacement::stop(cx, project, progress).await?;
        Box::pin(replace_data(cx, op, (point, &services), report)).await?;
    }
    let names = operation::lock_names(cx).await?;
    let view = cx.map_view();
    let draft = *Plan::new(&view, request, cx.clock.wall())?.draft;
    let names = (draft.wanted.project != draft.present.project).then_some(names);
    report.warnings.extend(match point {
        Some(point) => {
            let late = points::late_services(&view, &point);
            Box::pin(replacement::commit(cx, op, draft, &late)).await?
        }
        None => Box::pin(draft.commit(cx, op)).await?.into_warnings(),
    });
    drop(names);
    if request.data {
        report.warnings.extend(late_members::start(cx, op, &[project]).await?);
    }
    Ok(())
}

async fn replace_data(
    cx: &Arc<ReleaseContext>,
    op: &Operation,
    (point, services): (&RestorePoint, &[ServiceSpec]),
    report: &mut RolledBack,
) -> Result<(), ApiError> {
    let project = &report.project;
    if op.current_step() == STOP {
        op.step(RESTORE_POINT).await?;
    }
    if op.current_step() == RESTORE_POINT {
        let kept = replacement::keep_undo_point(cx, op, project).await?;
        report
            .warnings
            .extend(kept.reason().map(|why| format!("restore point {}: {why}", kept.name)));
        report.kept =
            Some(replacement::undo_point(cx, op, (project, kept.name), &mut report.warnings));
        op.step(DATA).await?;
    }
    if op.current_step() == DATA {
        let mut data = DataPlan::of_point(cx, project, point, services).await?;
        report.changes.extend(data.carry_out(cx).await?);
        report.warnings.extend(data.warnings);
        report.volumes = data.fates;
        // It takes the place of a restore that was left half done.
        let view = cx.map_view();
        let awaiting = point.volumes.iter().filter(|it| restores::awaits_restore(&view, it.id));
        edits::store(cx, awaiting.map(|it| restores::end_restore(it.id)).collect()).await?;
        op.step(RELEASE).await?;
    }
    Ok(())
}

impl Plan {
    /// Refuses a rollback whose images, files or data are gone. A real one reports on its data when it replaces that.
    async fn check(self, cx: &Arc<SnapshotContext>, is_plan: bool) -> Result<RolledBack, ApiError> {
        let mut report = self.report();
        for new in self.draft.wanted.specs() {
            let old = self.draft.present.services.get(&new.name).map(|old| &old.spec);
            if old.is_some_and(|old| old.volume_id() != new.volume_id()) {
                capabilities::require(cx, capabilities::Capability::VolumeChanges)?;
            }
            let Some(container) = new.engine.container() else { continue };
            if old.is_some_and(|old| old.engine == new.engine) {
                continue;
            }
            if new.options().label(Rules::LABEL).is_some() {
                capabilities::require(cx, capabilities::Capability::RouteRules)?;
            }
            if Rules::of(new.options()).services_mut().next().is_some() {
                capabilities::require(cx, capabilities::Capability::StoredRouteRules)?;
            }
            let gone = |what: &str| {
                ApiError::not_found(format!("no live node has the {what} of service {}", new.name))
                    .hint("nothing was changed; deploy that version from its files")
            };
            if !image_pins::is_available(cx, container).await {
                return Err(gone("earlier image"));
            }
            for mount in &container.options.mounts {
                if let Some(id) = mount.bundle()
                    && bundles::have(cx, id).await.is_err()
                {
                    return Err(gone("earlier files"));
                }
            }
        }
        if let Some(point) = &self.point {
            let data = DataPlan::of_point(cx, &report.project, point, &self.services()).await?;
            if is_plan {
                report.warnings.extend(data.warnings);
                report.volumes = data.fates;
            }
        }
        if is_plan {
            report.containers = Box::pin(self.containers(cx)).await;
        }
        Ok(report)
    }

    async fn containers(&self, cx: &Context) -> Vec<ContainerChange> {
        let mut prediction = Prediction::new(cx).await;
        let (present, wanted) = (&self.draft.present, &self.draft.wanted);
        let project = &wanted.project.name;
        if let Some(point) = &self.point {
            replacement::predict_stop(&mut prediction, project);
            let mut volumes = restore_points::volumes_of(prediction.view(), project);
            volumes.retain(|volume| point.volume(*volume).is_some());
            volumes.into_iter().for_each(|volume| prediction.replace_data(volume));
        }
        for removed in present.specs().filter(|old| !wanted.has(old.id)) {
            prediction.set_stopped(&removed.name, true);
        }
        prediction.assume(Assumption::Project(Box::new(wanted.project.clone())));
        for secret in wanted.secrets.iter().filter_map(|(name, it)| it.spec(name, cx.clock.wall()))
        {
            prediction.assume(Assumption::Secret(secret));
        }
        for Service { spec, rules, .. } in wanted.services.values() {
            prediction.define(spec.clone());
            prediction.change_progress(spec.id, |progress| progress.rules = Some(rules.clone()));
        }
        prediction.containers()
    }
}
