//! Starts, freezes and stops the services of a volume that this node leads.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Epoch, ServiceId, VolumeId};
use flocker_engine::{Container, EngineError, Instance, Launch};
use flocker_gossip::model::{ServiceSpec, VolumeSpec};
use flocker_records::instance::limits::{self, STALLED_START, STOP_GRACE, WITH_VOLUME};
use flocker_records::{lifecycle, spec_hash};
use flocker_releases_core::origins::are_duplicates;
use flocker_replicate::Quiesce;
use futures_util::future::join_all;

use super::announce::still_held;
use super::one_off::quiesce::{freezer, unlisted};
use super::{emptying, exits, log_directory, members, storage, trials};
use crate::context::error::StepError;
use crate::context::host_paths::read_only::lacks_files;
use crate::context::{Context, primaries, sessions};
use crate::service::{bundles, gate, images, pairs, secrets, tasks, updates};
use crate::state::gate::Permit;
use crate::state::layout_gate::Writers;
use crate::state::pairs::is_stop_pending;
use crate::state::runs::one_off::is_one_off;

/// The pause before a start that waits for a job or a member's turn is tried again.
const BLOCKED_RETRY: Duration = Duration::from_millis(250);

/// Ends a service at once.
pub(crate) async fn kill(cx: &Context, service: ServiceId) -> Result<(), StepError> {
    cx.services.readiness.forget(service);
    match cx.engine.kill(service).await {
        Ok(_) | Err(EngineError::NotHere { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Ends all that runs with a volume at once, and returns the outcome for each.
pub(super) async fn kill_all(cx: &Context, volume: VolumeId) -> Vec<Result<(), StepError>> {
    join_all(cx.instances_of(volume).iter().map(|it| kill(cx, it.service))).await
}

/// The time that a service gets to end by itself.
pub fn grace(cx: &Context, service: ServiceId) -> Duration {
    cx.map_view().service(&service).map_or(STOP_GRACE, |it| it.spec.stop_grace)
}

/// The ids of a volume's services in the order in which they stop. Those of one layer can stop together. What
/// still runs of removed services comes first.
pub fn stop_order(cx: &Context, volume: VolumeId) -> Vec<Vec<ServiceId>> {
    let ids = |layer: Vec<ServiceSpec>| layer.into_iter().map(|it| it.id).collect::<Vec<_>>();
    let mut layers: Vec<_> = cx.layers_of(volume).into_iter().map(ids).collect();
    let running = cx.instances_of(volume).into_iter().map(|it| it.service);
    let removed = running.filter(|id| layers.iter().all(|layer| !layer.contains(id))).collect();
    layers.push(removed);
    layers.into_iter().rev().filter(|layer| !layer.is_empty()).collect()
}

/// Stops all services of a volume in good order, so that its files can be changed. Their database sessions end.
pub async fn stop_all(cx: &Context, volume: VolumeId, permit: &Permit) -> Result<(), StepError> {
    let _discontinuity = cx.proxy.discontinue(volume);
    for layer in stop_order(cx, volume) {
        join_all(layer.into_iter().map(|id| stop(cx, id, permit)))
            .await
            .into_iter()
            .collect::<Result<(), _>>()?;
    }
    Ok(())
}

/// Since when the network stack that a service uses has been there: always, if it is its own.
pub(super) fn network_since(cx: &Context, service: &ServiceSpec) -> Option<BootTime> {
    let Some(owner) = &service.options().network_of else { return Some(BootTime::ZERO) };
    let owner = cx.map_view().service_named(owner)?.spec.id;
    cx.instances_of(service.volume_id()?).iter().find(|it| it.service == owner).map(|it| it.started)
}

/// Whether the network stack that an instance started with is still there.
pub(super) fn has_network(cx: &Context, service: &ServiceSpec, instance: &Instance) -> bool {
    network_since(cx, service).is_some_and(|since| since <= instance.started)
}

/// The tasks that may start again after this instance's stop. One that uses another service's network ends with that
/// service, and starts again only if a command has stopped that. A crash is no command.
fn repeatable(cx: &Context, instance: &Instance, next: Option<&ServiceSpec>) -> Vec<ServiceId> {
    let services = cx.services_of(instance.volume);
    let own = services.iter().find(|service| service.id == instance.service);
    let is_asked = next.is_none_or(|next| !cx.is_current(next));
    let lender = own.map(|own| &own.name).filter(|_| is_asked);
    let borrows =
        |other: &&ServiceSpec| lender.is_some() && other.options().network_of.as_ref() == lender;
    let mut all = Vec::from_iter(services.iter().filter(borrows).map(|other| other.id));
    if is_asked || next.is_some_and(|next| has_network(cx, next, instance)) {
        all.push(instance.service);
    }
    all
}

/// Stops a service in good order: requests in flight finish, new ones wait. If the service is
/// wanted otherwise, they go to it once it has started again; if it was removed, they are told.
pub(super) async fn stop(
    cx: &Context,
    service: ServiceId,
    permit: &Permit,
) -> Result<(), StepError> {
    let instance = locked(&cx.services.instances).iter().find(|it| it.service == service).cloned();
    let Some(instance) = instance else { return Ok(()) };
    // If it is to start again, its clients wait for that.
    let next = cx.active_with(instance.volume).into_iter().find(|it| it.id == service);
    let starts_again = next.is_some();
    let repeatable = repeatable(cx, &instance, next.as_ref());
    if let Some(next) = next {
        let prepared = tokio::time::timeout(
            limits::PREPARE,
            prepare_one(cx, next, (instance.volume, instance.epoch)),
        );
        if !matches!(prepared.await, Ok(Ok(()))) {
            tracing::debug!(%service, "cannot prepare the service's next start in advance");
        }
    }
    let exit = Box::pin(exits::due(cx, &instance)).await;
    sessions::inspect(cx, service).await;
    cx.proxy.hold(instance.service);
    let drained = cx.proxy.drain(instance.service, WITH_VOLUME.drain).await;
    if drained.in_flight_left > 0 {
        tracing::warn!(
            service = %instance.service,
            left = drained.in_flight_left,
            "interrupting in-flight requests"
        );
    }
    // The last requests may have written.
    let exit = Box::pin(exits::if_unchanged(cx, instance.volume, exit)).await;
    primaries::withdraw(cx, service).await;
    cx.services.readiness.forget(instance.service);
    cx.network.wake();
    let grace =
        cx.services.runs.stops.timeout(service, cx.now()).unwrap_or_else(|| grace(cx, service));
    for task in repeatable {
        tasks::release(cx, task).await;
    }
    let stopping = cx.engine.stop(service, grace, permit);
    let (stopped, _) = sessions::watch_stop(cx, (service, grace), stopping).await;
    cx.refresh_routes();
    if !starts_again {
        cx.proxy.expect_sessions(service, None);
    }
    cx.proxy.release(instance.service);
    if let Some(exit) = exit.filter(|_| stopped.is_ok()) {
        Box::pin(exits::record(cx, instance.volume, service, exit)).await;
    }
    match stopped {
        Ok(_) | Err(EngineError::NotHere { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Starts a service on the volume's live directory, if it is still to run.
pub(super) async fn start(
    cx: &Context,
    (spec, epoch): (&VolumeSpec, Epoch),
    service: ServiceId,
    folder: PathBuf,
) -> Result<(), StepError> {
    let volume = spec.id;
    let Some(service) = cx.active_with(volume).into_iter().find(|it| it.id == service) else {
        return Ok(());
    };
    if is_stop_pending(&cx.map_view(), &service) {
        tokio::time::sleep(BLOCKED_RETRY).await;
        return Ok(());
    }
    let started = start_as(cx, (spec, epoch), &service, folder).await;
    if let Err(StepError::Blocked(obstacle)) = &started {
        // This is no failure: a job ends, and a member changes the volume when it restarts.
        gate::note_wait(cx, &service, obstacle);
        tokio::time::sleep(BLOCKED_RETRY).await;
        return Ok(());
    }
    let has_lease = cx.lease(volume).and_then(|it| it.held).is_some_and(|it| !it.frozen);
    // A node that lacks a host path is no fault of the definition.
    let is_fit = cx.docker.can_run(&service) && !lacks_files(cx, volume, cx.me);
    if let (Err(error), true) = (&started, has_lease && is_fit) {
        cx.services.update_failures.did_not_start(&cx.map_view(), &service, &error.to_string());
    }
    started
}

async fn start_as(
    cx: &Context,
    (spec, epoch): (&VolumeSpec, Epoch),
    service: &ServiceSpec,
    folder: PathBuf,
) -> Result<(), StepError> {
    let volume = spec.id;
    if Box::pin(trials::settle(cx, volume)).await? {
        // The next step looks up the directory again.
        return Ok(());
    }
    if !images::await_for(cx, spec, service, epoch).await.map_err(StepError::Image)? {
        return Ok(());
    }
    until_off_other_volumes(cx, service, volume).await;
    if !may_join(cx, service, volume).await? {
        tokio::time::sleep(BLOCKED_RETRY).await;
        return Ok(());
    }
    bundles::unpack_for(cx, service).await?;
    updates::snapshot_if_due(cx, service).await?;
    let kept = Box::pin(pairs::keep_if_promoted(cx, service)).await;
    kept.map_err(|error| StepError::Unfit(error.message))?;
    let changed = Box::pin(storage::change_if_chosen(cx, (spec, epoch), service)).await;
    // The job that is in the way may need this service, which can run where its data is meanwhile.
    let is_deferred = matches!(changed, Err(StepError::Blocked(_)));
    let folder = if is_deferred { folder } else { changed?.unwrap_or(folder) };
    Box::pin(emptying::if_requested(cx, volume, service, &folder)).await?;
    members::prepare(cx, spec, service, &folder).await?;
    Box::pin(trials::note_writer(cx, service, false)).await?;
    Box::pin(trials::begin(cx, service, volume)).await?;
    Box::pin(log_directory::before_start(cx, spec, service)).await?;
    let launch = launch(cx, service.clone(), (volume, epoch), folder)?;
    still_held(cx, volume, epoch)?;
    if !Box::pin(tasks::begin(cx, service, service.id)).await? {
        return Ok(());
    }
    if let Some(wanted) = launch.wanted_as.clone() {
        cx.services.readiness.launched(launch.service, wanted, cx.now());
    }
    cx.services.readiness.mounted(service, is_deferred);
    cx.services.runs.begin(&cx.map_view(), service.id, service);
    let stalled_at = cx.now() + STALLED_START;
    let started = cx.engine.start(&launch).await.map_err(|error| {
        if cx.now() < stalled_at { StepError::Engine(error) } else { StepError::Stalled(error) }
    });
    tasks::after_start(cx, service, service.id, started.as_ref().ok()).await;
    let instance = started.inspect_err(|_| cx.services.runs.retain(|it| it != service.id))?;
    tracing::info!(service = %launch.name, pid = instance.pid, address = %instance.address, %epoch, "started");
    Ok(())
}

/// Waits while a service that has changed its volume is being stopped on the previous one here.
async fn until_off_other_volumes(cx: &Context, service: &ServiceSpec, volume: VolumeId) {
    let mut exits = cx.engine.exits();
    let is_previous =
        |instance: &Instance| instance.service == service.id && instance.volume != volume;
    let stopped = async {
        while cx.engine.instances().await.iter().any(is_previous) {
            drop(exits.recv().await);
        }
    };
    // If it still runs afterwards, the start fails and is retried.
    let limit = WITH_VOLUME.drain + STOP_GRACE + service.stop_grace;
    let _in_time = tokio::time::timeout(limit, stopped).await;
}

/// How the service is started with its volume.
pub(super) fn launch(
    cx: &Context,
    service: ServiceSpec,
    (volume, epoch): (VolumeId, Epoch),
    folder: PathBuf,
) -> Result<Launch, StepError> {
    let view = cx.map_view();
    let secrets = secrets::files(cx, &view, &service).map_err(StepError::Secrets)?;
    let wanted_as = Some(spec_hash::spec_hash(&view, &service));
    let container = lifecycle::container(&view, &service).map_err(StepError::Unfit)?;
    let volume_path = service.volume.map(|mount| mount.path).unwrap_or_default();
    Ok(Launch {
        service: service.id,
        name: service.name,
        volume,
        epoch,
        command: service.command,
        environment: service.environment,
        folder,
        host: cx.node.host,
        health_path: service.health_path,
        stop_grace: service.stop_grace,
        container: container.map(|spec| Container { spec, volume_path }),
        one_of: None,
        wanted_as,
        secrets,
    })
}

/// Makes ready what is soon to be started with a volume, under this epoch, if anything is.
pub async fn prepare(cx: &Context, volume: VolumeId, epoch: Epoch) -> Result<(), StepError> {
    let each = cx.active_with(volume).into_iter().map(|it| prepare_one(cx, it, (volume, epoch)));
    join_all(each).await.into_iter().collect()
}

async fn prepare_one(
    cx: &Context,
    service: ServiceSpec,
    under: (VolumeId, Epoch),
) -> Result<(), StepError> {
    // A container that stands by could be taken for the running one.
    let lends_network = cx
        .services_of(under.0)
        .iter()
        .any(|it| it.options().network_of.as_ref() == Some(&service.name));
    if service.engine.container().is_none() || service.options().job || lends_network {
        return Ok(());
    }
    bundles::unpack_for(cx, &service).await?;
    Ok(cx.engine.prepare(&launch(cx, service, under, PathBuf::new())?).await?)
}

/// How to hold these services of a volume still for the end of a snapshot.
pub fn quiesce(cx: &Arc<Context>, volume: VolumeId, services: &[ServiceId]) -> Arc<dyn Quiesce> {
    let freezer = |id: &ServiceId| -> Arc<dyn Quiesce> { Arc::new(freezer(cx, volume, *id)) };
    let mut all = match services {
        [] => vec![cx.docker_volumes.users(&cx.backend, volume)],
        services => services.iter().map(freezer).collect(),
    };
    all.push(unlisted(cx, volume, services));
    Arc::new(Writers {
        gate: Arc::clone(&cx.volumes.layout_gate),
        map: cx.map.clone(),
        volume,
        all,
    })
}

/// Two nodes can create the same service at once, and two copies of a database must not share its files.
/// So a duplicate is an error, and a removed service, which may be one, must stop first.
async fn may_join(
    cx: &Context,
    service: &ServiceSpec,
    volume: VolumeId,
) -> Result<bool, StepError> {
    let running = cx.engine.instances().await;
    let view = cx.map_view();
    for other in running.iter().filter(|other| other.volume == volume && !is_one_off(other.service))
    {
        let Some((own, other)) = view.service(&service.id).zip(view.service(&other.service)) else {
            return Ok(false);
        };
        if are_duplicates(&view, own, other) {
            return Err(StepError::Unfit(format!(
                "it was created twice, and runs on its volume as {}: remove one of the two",
                other.name
            )));
        }
    }
    Ok(true)
}
