//! Starts, stops and restarts a project's services in the order of `depends_on`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::master_loss::unless_stranded;
use flocker_agent::context::operation::{self, Operation};
use flocker_agent::context::{Context, barrier};
use flocker_agent::prediction::Prediction;
use flocker_agent::state::operation_records::{Kind, Subject};
use flocker_agent::volume::pending_edits;
use flocker_api::{ApiError, ErrorCode, Progress, ServiceState};
use flocker_base::Name;
use flocker_gossip::map::{Amendment, MapView};
use flocker_gossip::model::ServiceSpec;
use flocker_plan::model::Decode as _;
use flocker_protocol::lifecycle::{self, Batch, Definitions, Lifecycle, Restarted, Verb};
use flocker_protocol::session::Definition;
use flocker_records::docker_stops::is_marked;
use flocker_records::lifecycle::{Phase, named, schedule};
use flocker_releases_core::definitions::owns;
use flocker_releases_core::origins;
use tokio::sync::mpsc;

use crate::services;

pub async fn begin(cx: &Arc<Context>, request: &Lifecycle) -> Result<Operation, ApiError> {
    let kind = match request.verb {
        Verb::Start => Kind::Start,
        Verb::Stop => Kind::Stop,
        Verb::Restart => Kind::Restart,
    };
    let mut command = format!("flocker {} -p {}", request.verb.word(), request.project);
    command.extend(request.services.iter().map(|service| format!(" /{service}")));
    operation::begin(cx, Subject::Project(request.project.clone()), kind, command).await
}

/// Returns the services that were changed.
pub async fn run(
    cx: &Arc<Context>,
    operation: &Operation,
    request: &Lifecycle,
    progress: mpsc::Sender<Progress>,
) -> Result<Vec<Name>, ApiError> {
    if request.verb == Verb::Start {
        cancel_stops(cx, request).await?;
    }
    if plan(cx, request)?.is_empty() {
        barrier::require_current(cx).await?;
    }
    let batches = plan(cx, request)?;
    let restarted = batches.iter().filter(|batch| batch.verb == Verb::Restart);
    for name in restarted.flat_map(|batch| &batch.services) {
        services::warn_of_slow_start(cx, name, &progress);
    }
    let limit = request.timeout_ms.map_or(Duration::MAX, Duration::from_millis);
    execute(cx, operation, &batches, limit, &progress).await?;
    Ok(batches.into_iter().flat_map(|batch| batch.services).collect())
}

/// What [`run`] would do.
pub async fn preview(cx: &Context, request: &Lifecycle) -> Result<Restarted, ApiError> {
    let mut prediction = Prediction::new(cx).await;
    let mut changed = Vec::new();
    for Batch { verb, services } in plan(cx, request)? {
        for name in &services {
            match verb {
                Verb::Restart => prediction.restart(name),
                Verb::Start | Verb::Stop => prediction.set_stopped(name, verb == Verb::Stop),
            }
        }
        changed.extend(services);
    }
    Ok(Restarted { services: changed, containers: prediction.containers() })
}

pub async fn resume(cx: &Arc<Context>, operation: &Operation) -> Result<(), ApiError> {
    let batches: Vec<Batch> = operation.parameters()?;
    execute(cx, operation, &batches, Duration::MAX, &mpsc::channel(1).0).await
}

/// Stops or starts exactly these services within another operation, and waits for them. It can be repeated.
pub async fn set_stopped(
    cx: &Arc<Context>,
    services: &[Name],
    stopped: bool,
    progress: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    let verb = if stopped { Verb::Stop } else { Verb::Start };
    for batch in lifecycle::plan_exactly(verb, &definitions(cx, |_| true), services) {
        for name in &batch.services {
            mark(cx, name, stopped).await?;
        }
        let view = cx.map_view();
        let volumes = Vec::from_iter(
            batch.services.iter().filter_map(|name| view.service_named(name)?.volume_id()),
        );
        unless_stranded(cx, &volumes, Box::pin(apply(cx, &batch, progress))).await?;
    }
    Ok(())
}

/// No edit is queued for an absent master, where it would stop the service after the operation has given up.
async fn mark(cx: &Context, name: &Name, stopped: bool) -> Result<(), ApiError> {
    let view = cx.map_view();
    let Some(old) = view.service_named(name).filter(|old| old.stopped != stopped) else {
        return Ok(());
    };
    let amendment = Amendment::to(old, &ServiceSpec { stopped, ..old.spec.clone() });
    pending_edits::amend_now(cx, old.volume_id(), amendment).await.map_err(|why| {
        ApiError::new(ErrorCode::Fenced, format!("service {name} cannot be changed now: {why}"))
    })?;
    cx.until_map(|map| map.service(&old.spec.id).is_none_or(|new| new.stopped == stopped)).await;
    Ok(())
}

/// The services that must start first. The members of one database cluster start together.
pub fn dependencies(view: &MapView, service: &ServiceSpec) -> Vec<Name> {
    let ensemble = service.options().ensemble();
    let needed = service.options().depends_on.iter().flat_map(|on| named(view, &on.service));
    needed
        .filter(|other| ensemble.is_none() || other.options().ensemble() != ensemble)
        .map(|other| other.name.clone())
        .collect()
}

fn definitions(cx: &Context, is_included: impl Fn(&ServiceSpec) -> bool) -> Definitions {
    let view = cx.map_view();
    let define = |service: &ServiceSpec| Definition {
        depends_on: dependencies(&view, service),
        stopped: service.stopped,
        job: schedule::job(&view, service, cx.clock.wall()),
        ..Definition::default()
    };
    let included = view.services().map(|listed| &listed.spec).filter(|spec| is_included(spec));
    included.map(|spec| (spec.name.clone(), define(spec))).collect()
}

/// Cancels the pending stops of the chosen services and their dependencies, even of those that seem to run.
async fn cancel_stops(cx: &Context, request: &Lifecycle) -> Result<(), ApiError> {
    let all = of_project(cx, request)?;
    let view = cx.map_view();
    let chosen = if request.services.is_empty() {
        all.keys().cloned().collect()
    } else {
        request.services.clone()
    };
    let names = lifecycle::with_dependencies(&all, chosen);
    let services: Vec<_> =
        names.iter().filter_map(|name| Some(view.service_named(name)?.spec.clone())).collect();
    pending_edits::starts::cancel_stops(cx, &services).await
}

/// The project's services. Fails if the request names another.
fn of_project(cx: &Context, request: &Lifecycle) -> Result<Definitions, ApiError> {
    let Lifecycle { project, services, .. } = request;
    let view = cx.map_view();
    let record = view.project(project);
    let record =
        record.ok_or_else(|| ApiError::not_found(format!("there is no project {project}")))?;
    let is_own =
        |spec: &ServiceSpec| owns(record, spec) && !origins::belongs_to_rival(&view, project, spec);
    let mut renamed = origins::renamed(&view, project);
    // A duplicate cannot start beside the service that has kept the name.
    renamed.retain(|(key, _)| {
        let mut holders = record.services.get(key).into_iter().flat_map(|name| named(&view, name));
        request.verb == Verb::Stop || !holders.any(is_own)
    });
    let all =
        definitions(cx, |spec| is_own(spec) || renamed.iter().any(|(_, own)| own.id == spec.id));
    if let Some(unknown) = services.iter().find(|name| !all.contains_key(*name)) {
        return Err(ApiError::not_found(format!("project {project} has no service {unknown}")));
    }
    Ok(all)
}

fn plan(cx: &Context, request: &Lifecycle) -> Result<Vec<Batch>, ApiError> {
    let Lifecycle { verb, services, .. } = request;
    let (mut all, view) = (of_project(cx, request)?, cx.map_view());
    for (name, definition) in all.iter_mut().filter(|_| *verb == Verb::Start) {
        definition.stopped |= view.service_named(name).is_some_and(|own| is_marked(&view, own));
    }
    let mut chosen = BTreeMap::new();
    for name in all.keys().filter(|name| services.is_empty() || services.contains(name)) {
        let state = match view.service_named(name).map(|listed| cx.phase(&listed.spec)) {
            Some(Phase::Exited(0)) => ServiceState::Completed,
            Some(Phase::Exited(_)) => ServiceState::Failed,
            _ => ServiceState::Running,
        };
        chosen.insert(name.clone(), state);
    }
    Ok(lifecycle::plan(*verb, &all, &chosen, !services.is_empty()))
}

async fn execute(
    cx: &Arc<Context>,
    operation: &Operation,
    batches: &[Batch],
    limit: Duration,
    progress: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    let work = Box::pin(apply_all(cx, operation, batches, limit, progress));
    if operation.kind() == Kind::Stop {
        return work.await;
    }
    operation.unless_preempted(work).await.unwrap_or_else(|| {
        // The map does not tell the two apart.
        let text = format!(
            "the wait to {} has given way to a later command, or to a node that took over while {} did not respond",
            operation.current_step(),
            cx.name
        );
        Err(ApiError::internal(text).hint("see what has been done: flocker ps"))
    })
}

/// Each batch is a step, which records the batches that are left.
async fn apply_all(
    cx: &Arc<Context>,
    operation: &Operation,
    batches: &[Batch],
    limit: Duration,
    progress: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    for (index, batch) in batches.iter().enumerate() {
        let step = batch.to_string();
        operation.set_parameters(&&batches[index..])?;
        operation.step(&step).await?;
        tokio::time::timeout(limit, apply(cx, batch, progress)).await.map_err(|_elapsed| {
            ApiError::new(ErrorCode::TimedOut, format!("timed out waiting to {step}"))
                .hint("the operation may still be running: see 'flocker status'")
        })??;
    }
    Ok(())
}

async fn apply(
    cx: &Arc<Context>,
    batch: &Batch,
    progress: &mpsc::Sender<Progress>,
) -> Result<(), ApiError> {
    let verb = batch.verb;
    let change = |name: Name| async move {
        match verb {
            Verb::Restart => Box::pin(services::restart(cx, &name, progress)).await.map(drop),
            Verb::Start | Verb::Stop => {
                Box::pin(services::ensure_stopped(cx, &name, verb == Verb::Stop, progress)).await
            }
        }
    };
    batch.apply(change).await
}
