//! Replaces a project's code together with its data, for a rollback or a restore. The caller stops the project,
//! replaces the data and then commits the definitions, so that neither release runs on the other's data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flocker_agent::context::barrier::catch_up;
use flocker_agent::context::error::of_map;
use flocker_agent::context::operation::Operation;
use flocker_agent::context::{Context, edits};
use flocker_agent::prediction::Prediction;
use flocker_agent::state::operation_records::{Kind, Subject};
use flocker_api::{ApiError, ErrorCode, Progress};
use flocker_base::{Name, ServiceId};
use flocker_gossip::map::{Edit, MapView};
use flocker_gossip::model::{ProjectSpec, RouteSpec, SecretSpec, ServiceProgress, ServiceSpec};
use flocker_manifest::route::rules::is_extended;
use flocker_plan::deploy::project::history::History;
use flocker_protocol::releases::Rollback;
use flocker_records::lifecycle::{Phase, phase, revision};
use flocker_records::view::is_from_file;
use flocker_releases_core::annotations::RELEASE_HELD;
use flocker_releases_core::definitions::{Definitions, Secret, Service};
use flocker_releases_core::restore_points::{self, RestorePoint};
use flocker_releases_core::unfinished::{self, Unfinished};
use flocker_releases_core::{Cause, held, origins, repetition};
use flocker_routes::route_rules;
use tokio::sync::mpsc;

use super::converge;
use super::release::{Draft, after_change, record_present};
use crate::context::ReleaseContext;
use crate::{lifecycle, restore_point, services};

/// A project from a backup, with this cluster's ids.
pub struct Restored {
    pub project: ProjectSpec,
    pub history: Option<History>,
    pub services: Vec<Service>,
    pub routes: Vec<RouteSpec>,
    /// Those that change.
    pub secrets: Vec<SecretSpec>,
    /// The members that start last.
    pub late: Vec<ServiceId>,
    /// The tasks that had ended, and do not run again.
    pub exit_codes: BTreeMap<ServiceId, i32>,
}

impl Restored {
    fn draft(&self, view: &MapView) -> Draft {
        let mut draft = Draft::new(view, &self.project.name, Cause::Restore);
        let wanted = &mut draft.wanted;
        wanted.project = self.project.clone();
        wanted.history.clone_from(&self.history);
        wanted.services =
            self.services.iter().map(|own| (own.spec.name.clone(), own.clone())).collect();
        // The routes of the backup's file replace those of the present one.
        wanted.routes.retain(|_, route| !route.is_from_file);
        for route in &self.routes {
            let known = draft.present.routes.get(&route.key.to_string());
            let origin =
                known.map(|own| own.is_from_file).or_else(|| is_from_file(view, &route.key));
            wanted.add_route(route.clone(), origin.unwrap_or(false));
        }
        for secret in &self.secrets {
            wanted.secrets.insert(secret.name.clone(), Secret::of(view, secret));
        }
        draft.redefined = wanted.services.keys().cloned().collect();
        draft
    }

    /// The records that keep those tasks from starting, unless the map has their ends already.
    fn exits(&self, view: &MapView, wanted: &Definitions) -> Vec<Edit> {
        let record = |spec: &ServiceSpec| {
            let code = *self.exit_codes.get(&spec.id)?;
            let exited = Some((revision(spec), code));
            let record = ServiceProgress { exited, ..ServiceProgress::new(spec.id) };
            let is_known = matches!(phase(view, spec), Phase::Exited(_));
            (!is_known).then(|| Edit::PutProgress(Box::new(record)))
        };
        wanted.specs().filter_map(record).collect()
    }
}

/// Refuses definitions that are too large for a release, whose routes a node cannot serve, or whose names are taken.
pub fn check(cx: &Context, restored: &Restored) -> Result<(), ApiError> {
    let view = cx.map_view();
    if restored.routes.iter().any(|route| is_extended(&route.key)) {
        route_rules::require_support(cx)?;
    }
    check_names(&view, &restored.project.name)?;
    restored.draft(&view).body(&view).encode().map(drop)
}

/// Services are stopped and replaced by name, so no name of the project may lead to another's service.
pub(super) fn check_names(view: &MapView, project: &Name) -> Result<(), ApiError> {
    let found = Definitions::read(view, project);
    let lost = found.specs().find(|spec| origins::belongs_to_rival(view, project, spec));
    lost.map_or(Ok(()), |ServiceSpec { name, .. }| {
        Err(ApiError::new(ErrorCode::Busy, format!("another application has a service {name}"))
            .hint(format!("run flocker down -p {project}, and deploy it again")))
    })
}

/// Stops all services of a project, and remembers which ran. It can be repeated.
pub async fn stop(
    cx: &Arc<Context>,
    project: &Name,
    progress: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    converge::before_release(cx, project).await;
    check_names(&cx.map_view(), project)?;
    record_present(cx, project)?;
    drop_outdated_mark(cx, project).await?;
    let view = cx.map_view();
    let found = Definitions::read(&view, project);
    let mut running = held(&view, project);
    running.extend(found.specs().filter(|spec| !spec.stopped).map(|spec| spec.name.clone()));
    hold(cx, project, &running).await?;
    let services = Vec::from_iter(found.services.into_keys());
    Box::pin(lifecycle::set_stopped(cx, &services, true, progress)).await?;
    catch_up(cx).await;
    Ok(())
}

/// What [`stop`] does to the containers.
pub fn predict_stop(prediction: &mut Prediction<'_>, project: &Name) {
    for service in Definitions::read(prediction.view(), project).services.keys() {
        prediction.set_stopped(service, true);
    }
    prediction.settle();
}

async fn hold(cx: &Context, project: &Name, services: &BTreeSet<Name>) -> Result<(), ApiError> {
    if held(&cx.map_view(), project) != *services {
        let change = RELEASE_HELD.set(project, services);
        cx.map.edit_annotated(&[], &[change]).map_err(|error| of_map(&error))?;
        catch_up(cx).await;
    }
    Ok(())
}

/// Keeps the data of a stopped project as a restore point, and marks the project as unfinished. After an earlier
/// attempt, it returns that one's point.
pub async fn keep_undo_point(
    cx: &Arc<ReleaseContext>,
    op: &Operation,
    project: &Name,
) -> Result<RestorePoint, ApiError> {
    let view = cx.map_view();
    let earlier = unfinished::read(&view, project);
    let own = (op.kind() == Kind::Rollback).then(|| op.command());
    let rollback = own.or_else(|| earlier.as_ref()?.rollback.clone());
    let point = match earlier.and_then(|mark| restore_points::find(&view, project, &mark.undo)) {
        Some(point) => point,
        None => {
            // Its point may have been removed.
            finish(cx, project).await?;
            let volumes = restore_points::volumes_of(&view, project);
            let cause = restore_points::Cause::Rollback;
            restore_point::take(cx, project, &volumes, cause, &op.by()).await?
        }
    };
    let mark = Unfinished {
        undo: point.name.clone(),
        rollback,
        release: flocker_releases_core::requested(&cx.map_view(), project),
    };
    edits::store(cx, vec![unfinished::store(project, mark)]).await?;
    catch_up(cx).await;
    Ok(point)
}

/// The rollback to the data from before an unfinished rollback or restore.
pub(crate) fn way_back(view: &MapView, project: &Name) -> Option<Rollback> {
    let point = Some(unfinished::read(view, project)?.undo);
    Some(Rollback { project: project.clone(), to: None, point, data: true, is_plan: false })
}

/// Gives up a rollback whose data is gone. From now on, status advises the return to its undo point.
pub(super) async fn turn_back(cx: &Context, op: &Operation, project: &Name) {
    let view = cx.map_view();
    let Some((mark, undo)) = unfinished::read(&view, project).zip(way_back(&view, project)) else {
        return;
    };
    op.set_command(undo.command());
    let mark = Unfinished { rollback: Some(undo.command()), ..mark };
    // The caller reports why the rollback has failed, and this error must not hide that.
    if let Err(error) = edits::store(cx, vec![unfinished::store(project, mark)]).await {
        tracing::warn!(%project, %error, "cannot record the way back from a failed rollback");
    }
}

/// The point that undoes an operation, before it commits. If it repeats one whose success nobody has seen, that
/// is the point from before the first, and a warning names the `latest`.
pub fn undo_point(
    cx: &Context,
    op: &Operation,
    (project, latest): (&Name, String),
    warnings: &mut Vec<String>,
) -> String {
    let first = repetition::first_undo(&cx.map_view(), project, &op.command(), cx.clock.wall());
    let Some(first) = first else { return latest };
    let (project, point) = (project.clone(), Some(latest));
    let only_latest = Rollback { project, to: None, point, data: true, is_plan: false }.command();
    warnings.push(format!(
        "an earlier attempt at this had already replaced the data, and the undo returns to before that; \
         to undo only the repetition: {only_latest}"
    ));
    first
}

/// Records that the user is being told of a success, so that the same command counts as a new one.
pub async fn note_reported(cx: &Context, project: &Name) {
    let change = repetition::report(&cx.map_view(), project);
    if let Err(error) = edits::store(cx, Vec::from_iter(change)).await {
        tracing::warn!(%project, %error, "cannot record that a rollback or restore was reported");
    }
}

/// Removes the mark of [`keep_undo_point`].
async fn finish(cx: &Context, project: &Name) -> Result<(), ApiError> {
    match unfinished::end(&cx.map_view(), project) {
        Some(change) => edits::store(cx, vec![change]).await,
        None => Ok(()),
    }
}

/// Removes the mark if a service has been started since, so that no later stop brings it back.
pub(crate) async fn drop_outdated_mark(cx: &Context, project: &Name) -> Result<(), ApiError> {
    if unfinished::read(&cx.map_view(), project).is_some() {
        return Ok(());
    }
    finish(cx, project).await
}

/// Remembers that the rollback of one service is about to stop it, which outlasts that operation's record.
pub(crate) async fn hold_one(cx: &Context, service: &Name) -> Result<(), ApiError> {
    let view = cx.map_view();
    let Subject::Project(project) = Subject::of_service(&view, service) else { return Ok(()) };
    let mut all = held(&view, &project);
    all.insert(service.clone());
    hold(cx, &project, &all).await
}

/// Whether a rollback or restore has stopped this service, and not an operator.
pub(crate) fn is_held(view: &MapView, service: &Name) -> bool {
    matches!(Subject::of_service(view, service), Subject::Project(it) if held(view, &it).contains(service))
}

/// Forgets that [`stop`] has stopped this service, so that a later stop counts as an operator's.
pub(crate) async fn unhold(cx: &Context, service: &Name) -> Result<(), ApiError> {
    let view = cx.map_view();
    let Subject::Project(project) = Subject::of_service(&view, service) else { return Ok(()) };
    drop_outdated_mark(cx, &project).await?;
    let mut others = held(&view, &project);
    others.remove(service);
    hold(cx, &project, &others).await
}

/// Whether [`stop`] has stopped this service, and not an operator.
pub(super) fn was_running(view: &MapView, project: &Name, service: &Name) -> bool {
    held(view, project).contains(service)
}

/// Starts the services that are still held. The data must be that of their definitions.
pub async fn give_up(cx: &Arc<Context>, project: &Name) -> Result<(), ApiError> {
    let view = cx.map_view();
    let mut outcome = Ok(());
    for name in held(&view, project) {
        if let Some(listed) = view.service_named(&name) {
            let started = ServiceSpec { stopped: false, ..listed.spec.clone() };
            outcome = outcome.and(services::amend(cx, &started).await);
        }
    }
    outcome?;
    finish(cx, project).await?;
    hold(cx, project, &BTreeSet::new()).await
}

/// Commits the definitions of a backup whose data is in place. Returns warnings.
pub async fn restore(
    cx: &Arc<ReleaseContext>,
    op: &Operation,
    restored: Restored,
) -> Result<Vec<String>, ApiError> {
    let view = cx.map_view();
    let mut draft = restored.draft(&view);
    let mut warnings = draft.wanted.keep_access_rules(&view, &draft.present);
    warnings.extend(draft.wanted.drop_blocked_routes(&view, &draft.present, |key| {
        restored.routes.iter().any(|route| route.key == *key)
    }));
    draft.wanted.complete(&view);
    warnings.extend(draft.review_routes(&view).warnings);
    let exits = restored.exits(&view, &draft.wanted);
    if !exits.is_empty() {
        cx.map.edit(exits).map_err(|error| of_map(&error))?;
    }
    warnings.extend(Box::pin(commit(cx, op, draft, &restored.late)).await?);
    Ok(warnings)
}

/// Commits definitions whose data is in place, which starts their services. The `late` ones are left to
/// [`super::late_members::start`]. Returns warnings.
pub(super) async fn commit(
    cx: &Arc<ReleaseContext>,
    op: &Operation,
    mut draft: Draft,
    late: &[ServiceId],
) -> Result<Vec<String>, ApiError> {
    draft.has_new_data = true;
    for Service { spec, .. } in draft.wanted.services.values_mut() {
        if late.contains(&spec.id) && !spec.stopped {
            spec.stopped = true;
            draft.held.insert(spec.name.clone());
        }
    }
    let project = draft.wanted.project.name.clone();
    let committed = Box::pin(draft.commit(cx, op)).await.map_err(after_change)?;
    finish(cx, &project).await.map_err(after_change)?;
    Ok(committed.into_warnings())
}
