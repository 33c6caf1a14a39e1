//! Waits until the releases of some projects run, and fails if another release replaces one of them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::service::resizing;
use flocker_agent::state::operation_records::{self, State, Subject};
use flocker_api::{ApiError, ErrorCode, Progress, StepState};
use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_plan::deploy::order_by_dependencies;
use flocker_plan::deploy::project::unit;
use flocker_protocol::releases::replaced;
use flocker_protocol::with_hint;
use flocker_records::lifecycle::named;
use flocker_records::updates;
use flocker_releases_core::definitions::Definitions;
use flocker_releases_core::{Cause, ReleaseId};
use tokio::sync::mpsc;

use super::converge;
use crate::{revisions, rollout};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The failed update of a member, if the removal of other members waits for it.
fn failed_shrink(cx: &Context, project: &Name) -> Option<ApiError> {
    let view = cx.map_view();
    let mut services = view.project(project)?.services.values().flat_map(|name| named(&view, name));
    services.find_map(|service| {
        let error = revisions::failed(&view, service)?;
        resizing::shrink(cx, service)?.staying.contains(&service.name).then_some(error)
    })
}

/// Fails if another command has stopped a service that is awaited. An operation that is still running, such as a
/// restore, may start it again.
fn check_not_stopped(view: &MapView, services: &[ServiceSpec]) -> Result<(), ApiError> {
    let is_stopped = |service: &&ServiceSpec| {
        !service.stopped && view.service(&service.id).is_some_and(|now| now.stopped)
    };
    for ServiceSpec { name, .. } in services.iter().filter(is_stopped) {
        let subject = Subject::of_service(view, name);
        let mut records = operation_records::all(view).into_iter().map(|stored| stored.record);
        if !records.any(|own| own.state == State::Running && own.subject.overlaps(&subject)) {
            let text = format!("service {name} was stopped by another command");
            return Err(ApiError::internal(text).hint(format!("flocker service start /{name}")));
        }
    }
    Ok(())
}

/// Projects, each with the release that it had when the wait began.
pub struct Awaited(Vec<(Name, Option<ReleaseId>)>);

impl Awaited {
    pub fn project(cx: &Context, project: &Name) -> Self {
        Self(vec![(project.clone(), flocker_releases_core::requested(&cx.map_view(), project))])
    }

    /// The projects of these services and sets.
    pub fn services(cx: &Context, names: &[Name]) -> Self {
        let view = cx.map_view();
        let own =
            view.projects().filter(|own| own.services.values().any(|name| names.contains(name)));
        Self(own.flat_map(|project| Self::project(cx, &project.name).0).collect())
    }

    fn check(&self, cx: &Context) -> Result<(), ApiError> {
        let view = cx.map_view();
        let changed = self
            .0
            .iter()
            .find(|(project, id)| flocker_releases_core::requested(&view, project) != *id);
        changed.map_or(Ok(()), |(project, _)| Err(replaced(project)))
    }

    /// Waits until the map has all of their definitions. Returns the time that is left.
    pub async fn until_applied(
        &self,
        cx: &Context,
        within: Duration,
        progress: &mpsc::Sender<Progress>,
    ) -> Result<Duration, ApiError> {
        let began = cx.now();
        let mut reported = String::new();
        let mut changes = cx.local_changes();
        loop {
            self.check(cx)?;
            let elapsed = cx.now().saturating_since(began);
            let view = cx.map_view();
            let delay = self.0.iter().find_map(|(project, _)| converge::delay(&view, project));
            let Some(text) = delay else {
                // Whole seconds, because an error quotes the time.
                return Ok(within.saturating_sub(Duration::from_secs(elapsed.as_secs())));
            };
            if let Some(error) = self.0.iter().find_map(|(project, _)| failed_shrink(cx, project)) {
                return Err(self.advise(cx, error));
            }
            if elapsed >= within {
                return Err(ApiError::new(ErrorCode::TimedOut, text).hint("see flocker status"));
            }
            if reported != text {
                reported.clone_from(&text);
                let step = "release".to_owned();
                let elapsed_ms = flocker_base::clock::millis(elapsed);
                drop(progress.try_send(Progress {
                    step,
                    text,
                    state: StepState::Started,
                    elapsed_ms,
                }));
            }
            changes.changed_within(within.saturating_sub(elapsed)).await;
        }
    }

    /// Waits until the services run with these definitions.
    pub(crate) async fn until_ready(
        &self,
        cx: &Arc<Context>,
        services: &[ServiceSpec],
        within: Duration,
        progress: &mpsc::Sender<Progress>,
    ) -> Result<(), ApiError> {
        let mut waiting = Box::pin(rollout::wait_for_updates(cx, services, within, progress));
        let outcome = loop {
            let outcome = tokio::time::timeout(POLL_INTERVAL, &mut waiting).await;
            self.check(cx)?;
            check_not_stopped(&cx.map_view(), services)?;
            if let Ok(outcome) = outcome {
                break outcome;
            }
        };
        outcome.map_err(|error| self.advise(cx, error))?;
        let view = cx.map_view();
        for service in services {
            if view.service(&service.id).is_none_or(|now| !updates::is_same(now, service)) {
                let text = format!("service {} was changed by another command", service.name);
                return Err(ApiError::internal(text).hint("deploy again"));
            }
        }
        Ok(())
    }

    /// A failed update is rolled back alone, and the other services keep the new release.
    fn advise(&self, cx: &Context, error: ApiError) -> ApiError {
        let [(project, _)] = &self.0[..] else { return error };
        let current = flocker_releases_core::current(&cx.map_view(), project);
        match current.filter(|own| own.cause == Cause::Deploy && own.undo.release.is_some()) {
            Some(release) if error.code == ErrorCode::Internal => {
                let data = if release.undo.point.is_some() { " [--data]" } else { "" };
                with_hint(error, &format!("for the whole project: flocker rollback --all{data}"))
            }
            _ => error,
        }
    }
}

/// The services that do not wait for a stopped one.
pub(super) fn startable(view: &MapView, project: &Name) -> Vec<ServiceSpec> {
    startable_without(view, project, &BTreeSet::new())
}

/// The same without some services, and without those that wait for them.
pub(super) fn startable_without(
    view: &MapView,
    project: &Name,
    left_out: &BTreeSet<Name>,
) -> Vec<ServiceSpec> {
    awaitable(Definitions::read(view, project).specs().cloned().collect(), left_out)
}

/// The services that are not `left_out`, and wait neither for such a one nor for a stopped one.
pub fn awaitable(mut services: Vec<ServiceSpec>, left_out: &BTreeSet<Name>) -> Vec<ServiceSpec> {
    order_by_dependencies(&mut services);
    let mut blocked = Vec::new();
    services.retain(|service| {
        let waits = left_out.contains(&service.name)
            || service.options().depends_on.iter().any(|own| blocked.contains(&own.service));
        blocked.extend((waits || service.stopped).then(|| unit(service).clone()));
        !waits
    });
    services
}
