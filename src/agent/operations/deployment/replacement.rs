//! Replaces a project's code together with its data, for a rollback or a restore. The caller stops the project,
//! replaces the data and then commits the definitions, so that neither release runs on the other's data.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::{Name, ServiceId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::{ProjectSpec, RouteSpec, SecretSpec, ServiceSpec};
use tokio::sync::mpsc;

use super::converge;
use super::release::{Draft, after_change, held, record_present};
use crate::agent::context::Context;
use crate::agent::context::barrier::catch_up;
use crate::agent::context::error::of_map;
use crate::agent::context::operation::Operation;
use crate::agent::deploy::project::history::History;
use crate::agent::model::Decode as _;
use crate::agent::operations::{lifecycle, rollout, services};
use crate::agent::state::annotations::RELEASE_HELD;
use crate::agent::state::releases::Cause;
use crate::agent::state::releases::definitions::{Definitions, Secret, Service};
use crate::api::{ApiError, ErrorCode, Progress};

/// How long members with older data wait for the others, which may need them for a quorum.
const HEAD_START: Duration = Duration::from_secs(60);

/// A project from a backup, with this cluster's ids.
pub(crate) struct Restored {
    pub(crate) project: ProjectSpec,
    pub(crate) history: Option<History>,
    pub(crate) services: Vec<Service>,
    pub(crate) routes: Vec<RouteSpec>,
    /// Those that change.
    pub(crate) secrets: Vec<SecretSpec>,
    /// The members that start last.
    pub(crate) late: Vec<ServiceId>,
}

impl Restored {
    fn draft(&self, view: &MapView) -> Draft {
        let mut draft = Draft::new(view, &self.project.name, Cause::Restore);
        let wanted = &mut draft.wanted;
        wanted.project = self.project.clone();
        wanted.history.clone_from(&self.history);
        wanted.services =
            self.services.iter().map(|own| (own.spec.name.clone(), own.clone())).collect();
        for route in &self.routes {
            let known = wanted.routes.get(&route.key.to_string());
            wanted.add_route(route.clone(), known.is_some_and(|known| known.is_from_file));
        }
        for secret in &self.secrets {
            wanted.secrets.insert(secret.name.clone(), Secret::of(view, secret));
        }
        draft.redefined = wanted.services.keys().cloned().collect();
        draft
    }
}

/// Refuses definitions that are too large for a release.
pub(crate) fn check(cx: &Context, restored: &Restored) -> Result<(), ApiError> {
    let view = cx.map_view();
    restored.draft(&view).body(&view).encode().map(drop)
}

/// Stops all services of a project, and remembers which ran. It can be repeated.
pub(crate) async fn stop(
    cx: &Arc<Context>,
    project: &Name,
    progress: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    converge::before_release(cx, project).await;
    record_present(cx, project)?;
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

async fn hold(cx: &Context, project: &Name, services: &BTreeSet<Name>) -> Result<(), ApiError> {
    if held(&cx.map_view(), project) != *services {
        let change = RELEASE_HELD.set(project, services);
        cx.map.edit_annotated(&[], &[change]).map_err(|error| of_map(&error))?;
        catch_up(cx).await;
    }
    Ok(())
}

/// Whether [`stop`] has stopped this service, and not an operator.
pub(crate) fn was_running(view: &MapView, project: &Name, service: &Name) -> bool {
    held(view, project).contains(service)
}

/// Starts the services that are still held. The data must be that of their definitions.
pub(crate) async fn give_up(cx: &Arc<Context>, project: &Name) -> Result<(), ApiError> {
    let view = cx.map_view();
    let mut outcome = Ok(());
    for name in held(&view, project) {
        if let Some(listed) = view.service_named(&name) {
            let started = ServiceSpec { stopped: false, ..listed.spec.clone() };
            outcome = outcome.and(services::amend(cx, &started).await);
        }
    }
    outcome?;
    hold(cx, project, &BTreeSet::new()).await
}

/// Commits the definitions of a backup whose data is in place. Returns warnings.
pub(crate) async fn restore(
    cx: &Arc<Context>,
    op: &Operation,
    restored: Restored,
) -> Result<Vec<String>, ApiError> {
    let view = cx.map_view();
    let mut draft = restored.draft(&view);
    let mut warnings = draft.wanted.drop_blocked_routes(&view, &draft.present, |key| {
        restored.routes.iter().any(|route| route.key == *key)
    });
    warnings.extend(Box::pin(commit(cx, op, draft, &restored.late)).await?);
    Ok(warnings)
}

/// Commits definitions whose data is in place, which starts their services. Returns warnings.
pub(super) async fn commit(
    cx: &Arc<Context>,
    op: &Operation,
    mut draft: Draft,
    late: &[ServiceId],
) -> Result<Vec<String>, ApiError> {
    let project = draft.wanted.project.name.clone();
    draft.has_new_data = true;
    for Service { spec, .. } in draft.wanted.services.values_mut() {
        if late.contains(&spec.id) && !spec.stopped {
            spec.stopped = true;
            draft.held.insert(spec.name.clone());
        }
    }
    let committed = Box::pin(draft.commit(cx, op)).await.map_err(after_change)?;
    start_late(cx, &project).await.map_err(after_change)?;
    Ok(committed.into_warnings())
}

/// Starts the members with older data once the others are ready.
pub(super) async fn start_late(cx: &Arc<Context>, project: &Name) -> Result<(), ApiError> {
    let view = cx.map_view();
    if held(&view, project).is_empty() {
        return Ok(());
    }
    if let Some(delay) = converge::delay(&view, project) {
        return Err(ApiError::new(ErrorCode::TimedOut, delay));
    }
    let mut first: Vec<_> = Definitions::read(&view, project).specs().cloned().collect();
    first.retain(|spec| spec.member.is_some() || spec.options().ensemble().is_some());
    if let Err(error) = Box::pin(rollout::wait(cx, &first, HEAD_START, &mpsc::channel(1).0)).await {
        tracing::info!(%project, %error, "starting the remaining members");
    }
    give_up(cx, project).await
}
