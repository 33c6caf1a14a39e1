//! Runs the steps that [`super::reconcile`] chooses. Every step is safe to repeat and to interrupt:
//! the next pass continues from whatever a crash leaves.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::{Epoch, ServiceId, StoreId, VolumeId};
use flocker_gossip::model::{ServiceSpec, VolumeSpec};
use flocker_replicate::{BackendError, Keep, Quiesce};

use super::announce::{announce, still_held};
use super::reconcile::Step;
use super::{handover, replica_gc};
use crate::agent::context::Context;
use crate::agent::context::error::StepError;
use crate::agent::context::replicas::failover_candidates;
use crate::agent::routing::networks::Networks;
use crate::agent::service::{images, secrets};
use crate::agent::state::quiesce::Freezer;
use crate::agent::state::readiness;
use crate::engine::docker::is_volume_used;
use crate::engine::{Container, EngineError, Instance, Launch};

/// How long one look at a starting service takes at most, so that a lost lease is noticed between
/// two of them.
const READY_SLICE: Duration = Duration::from_millis(500);
/// How long a service may take to become ready before it is started anew, unless its health check gives it more. It gets
/// twice as long after each time.
const READY_DEADLINE: Duration = Duration::from_secs(60);
/// Time to make its next container before a service is stopped.
const PREPARE_LIMIT: Duration = Duration::from_secs(10);
/// Time for requests in flight to finish before a service is stopped.
const DRAIN_DEADLINE: Duration = Duration::from_secs(5);
/// The grace of a service that was removed and with it its own.
const STOP_GRACE: Duration = Duration::from_secs(10);
/// Time to fetch a fresher snapshot during an election.
const FETCH_DEADLINE: Duration = Duration::from_secs(10);

/// Time for a stream that comes in to end when the copy is to be led.
const SHUT_WITHIN: Duration = Duration::from_secs(20);
/// How long a change of voters keeps other steps of its volume waiting.
const VOTE_WITHIN: Duration = Duration::from_secs(2);

/// Runs one step.
pub(crate) async fn run(
    cx: &Arc<Context>,
    volume: &VolumeSpec,
    step: Step,
) -> Result<(), StepError> {
    tracing::debug!(volume = %volume.name, ?step, "step");
    match step {
        Step::Kill(reason) => {
            tracing::warn!(volume = %volume.name, ?reason, "killing a service without a right to run");
            match cx.instance_of(volume.id) {
                Some(instance) => kill(cx, instance.service).await,
                None => Ok(()),
            }
        }
        Step::Stop => stop(cx, volume.id).await,
        Step::TakeVote => take_vote(cx, volume).await,
        Step::GiveUp { epoch } => step_down(cx, volume, epoch).await,
        Step::Discard { master } => {
            replica_gc::discard(cx, volume, master, replica_gc::Why::Unwanted).await
        }
        Step::KeepTail { epoch } => keep_unreplicated(cx, volume, epoch).await,
        Step::Promote { epoch } => promote(cx, volume, epoch).await,
        Step::Announce { epoch } => announce(cx, volume, epoch).await,
        Step::Start { epoch } => start(cx, volume, epoch).await,
        Step::AwaitReady => await_ready(cx, volume.id).await,
        Step::Rest | Step::Wait(_) | Step::Campaign { .. } | Step::StandDown => Ok(()),
    }
}

/// Ends a service at once.
pub(crate) async fn kill(cx: &Context, service: ServiceId) -> Result<(), StepError> {
    cx.readiness.forget(service);
    match cx.engine.kill(service).await {
        Ok(_) | Err(EngineError::NotHere { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Stops a service in good order: requests in flight finish, new ones wait. If the service is
/// wanted otherwise, they go to it once it has started again; if it was removed, they are told.
pub(crate) async fn stop(cx: &Context, volume: VolumeId) -> Result<(), StepError> {
    let Some(instance) = cx.instance_of(volume) else { return Ok(()) };
    let grace = cx.service_of(volume).map_or(STOP_GRACE, |s| s.stop_grace);
    // If it is to start again, its clients wait for that.
    let prepared = tokio::time::timeout(PREPARE_LIMIT, prepare(cx, volume, instance.epoch));
    if !matches!(prepared.await, Ok(Ok(()))) {
        tracing::debug!(service = %instance.service, "its next start takes its time");
    }
    cx.proxy.hold(instance.service);
    let drained = cx.proxy.drain(instance.service, DRAIN_DEADLINE).await;
    if drained.in_flight_left > 0 {
        tracing::warn!(service = %instance.service, left = drained.in_flight_left, "requests are cut off");
    }
    cx.readiness.forget(instance.service);
    let stopped = cx.engine.stop(instance.service, grace).await;
    cx.refresh_routes();
    cx.proxy.release(instance.service);
    match stopped {
        Ok(_) | Err(EngineError::NotHere { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// A volume with one voter is stopped by that voter's death: the vote follows the master.
async fn take_vote(cx: &Context, volume: &VolumeSpec) -> Result<(), StepError> {
    let change = cx.leases.change_voters(volume.id, [cx.me].into());
    // It goes on by itself, and the volume is not to wait for it.
    if let Ok(changed) = tokio::time::timeout(VOTE_WITHIN, change).await {
        let version = changed?.version;
        tracing::info!(volume = %volume.name, ?version, "this node votes for it now");
    }
    Ok(())
}

/// Keeps what is on this copy alone as a branch, and makes it a replica.
async fn keep_unreplicated(
    cx: &Arc<Context>,
    volume: &VolumeSpec,
    epoch: Epoch,
) -> Result<(), StepError> {
    let keep = Keep {
        name: format!("tail-{}-{}", cx.name, epoch.to_string().replace('.', "-")),
        epoch,
        now: cx.clock.wall(),
        guid: cx.guid(),
    };
    let (backend, id) = (Arc::clone(&cx.backend), volume.id);
    let kept = tokio::task::spawn_blocking(move || {
        if backend.exists(id)? { backend.demote(id, &keep) } else { Ok(None) }
    })
    .await??;
    if let Some(branch) = kept {
        tracing::warn!(
            volume = %volume.name,
            branch = %branch.name,
            "writes that were not replicated are kept as a branch"
        );
    }
    cx.promoted.clear(volume.id)?;
    cx.replicator.refresh(volume.id).await?;
    Ok(())
}

/// Ends what runs with a volume whose disk is dead. What waits for that disk does not die before it answers, but
/// was told to: it runs no further instruction.
async fn end_on_dead_disk(cx: &Context, volume: VolumeId) -> Result<(), StepError> {
    let Some(instance) = cx.instance_of(volume) else { return Ok(()) };
    match kill(cx, instance.service).await {
        Err(StepError::Engine(EngineError::Stuck { .. })) => Ok(()),
        ended => ended,
    }
}

/// Gives a volume that this node cannot work on to whoever can. What it wrote to it goes first, if the disk still
/// gives that.
async fn step_down(cx: &Context, volume: &VolumeSpec, epoch: Epoch) -> Result<(), StepError> {
    let service = cx.service_of(volume.id);
    let disk_dead = cx.health.is_disk_dead();
    if !disk_dead && cx.instance_of(volume.id).is_some() {
        // It was to be ended for its disk, which answers again.
        return Err(StepError::NotGivenUp("its service runs on".to_owned()));
    }
    let wrote = !disk_dead && cx.promoted.epoch(volume.id) == Some(epoch) && {
        let (backend, id) = (Arc::clone(&cx.backend), volume.id);
        let live = tokio::task::spawn_blocking(move || backend.live(id)).await?;
        live.is_ok_and(|live| live.is_some())
    };
    if disk_dead {
        end_on_dead_disk(cx, volume.id).await?;
    }
    let why = if disk_dead {
        "the disk below its volumes takes no writes"
    } else if service.as_ref().is_some_and(|service| !cx.docker.can_run(service)) {
        "its Docker does not answer"
    } else if wrote {
        "it cannot start the container (see its log)"
    } else {
        "it cannot make its copy writable (see its log)"
    };
    let text = format!("{} gives {} up: {why}, and another may do better", cx.name, volume.name);
    tracing::error!(volume = %volume.name, %epoch, "{text}");
    cx.events.add(cx.clock.wall(), "volume.given-up", volume.name.as_str(), text);
    if !wrote {
        cx.leases.release(volume.id, None).await?;
        return Ok(());
    }
    let placement = cx.placement(volume.id);
    let successors =
        failover_candidates(cx, volume, placement.as_ref(), service.as_ref()).collect();
    let given = handover::transfer_to_any(cx, volume, epoch, successors).await;
    given.map(drop).map_err(|error| StepError::NotGivenUp(error.to_string()))
}

async fn promote(cx: &Arc<Context>, spec: &VolumeSpec, epoch: Epoch) -> Result<(), StepError> {
    let volume = spec.id;
    still_held(cx, volume, epoch)?;
    let former = cx.promoted.epoch(volume);
    let knows_nothing = former.is_none() && cx.replicator.head(volume).is_none();
    let backend = Arc::clone(&cx.backend);
    let is_there = tokio::task::spawn_blocking(move || backend.exists(volume)).await??;
    if (knows_nothing || !is_there) && cx.placement(volume).is_some() {
        // It was given up meanwhile, or somebody removed it by hand: an empty folder must not take the place
        // of what others hold, nor stand for election with what it had.
        cx.replicator.refresh(volume).await?;
        if !is_there {
            cx.leases.clear_local_head(volume);
        }
        return Err(BackendError::NoVolume(volume).into());
    }
    // What a former master sent may be complete only now.
    let shut = tokio::time::timeout(SHUT_WITHIN, cx.replicator.shut(volume, epoch)).await;
    // After that it has ended but for its live folder, and the storage itself waits for that.
    let _shut = shut.ok();
    still_held(cx, volume, epoch)?;
    // The note comes first: a crash in between leaves a note on a replica, which costs nothing;
    // a writable copy without a note would lose its tail.
    cx.promoted.note(volume, epoch)?;
    let backend = Arc::clone(&cx.backend);
    let promoted = tokio::task::spawn_blocking(move || {
        if !is_there {
            backend.create(volume)?;
        }
        backend.promote(volume)
    })
    .await?;
    match promoted {
        Ok(_) => still_held(cx, volume, epoch),
        Err(BackendError::Superseded { .. }) => {
            // The line went on elsewhere while this copy was writable: its tail comes first.
            keep_unreplicated(cx, spec, former.unwrap_or(epoch)).await
        }
        Err(error) => {
            unnote(cx, volume).await?;
            Err(error.into())
        }
    }
}

/// A copy that is not writable has no tail: without the note it is made writable again, as soon as that can be.
async fn unnote(cx: &Context, volume: VolumeId) -> Result<(), StepError> {
    let backend = Arc::clone(&cx.backend);
    if matches!(tokio::task::spawn_blocking(move || backend.live(volume)).await?, Ok(None)) {
        cx.promoted.clear(volume)?;
    }
    Ok(())
}

async fn start(cx: &Arc<Context>, spec: &VolumeSpec, epoch: Epoch) -> Result<(), StepError> {
    let volume = spec.id;
    let Some(service) = cx.wanted_with(volume) else { return Ok(()) };
    let unused = cx.docker_volumes.unused(&cx.name, spec);
    unused.map_err(|error| StepError::Unfit(format!("{}; {}", error.message, error.hint)))?;
    let backend = Arc::clone(&cx.backend);
    let live = tokio::task::spawn_blocking(move || backend.live(volume)).await??;
    let Some(folder) = live else {
        unnote(cx, volume).await?;
        return Err(BackendError::NotWritable(volume).into());
    };
    let awaited = images::await_for(cx, spec, &service, epoch).await;
    if !awaited.map_err(StepError::Image)? {
        return Ok(());
    }
    if service.engine.container().is_some() {
        let path = folder.clone();
        if !tokio::task::spawn_blocking(move || is_volume_used(&path)).await?.unwrap_or(false) {
            cx.readiness.begin_initializing(service.id);
        }
    }
    still_held(cx, volume, epoch)?;
    let launch = launch(cx, service, (volume, epoch), folder)?;
    if let Some(wanted) = launch.wanted_as.clone() {
        cx.readiness.launched(launch.service, wanted, cx.now());
    }
    let instance = cx.engine.start(&launch).await?;
    tracing::info!(service = %launch.name, pid = instance.pid, address = %instance.address, %epoch, "started");
    Ok(())
}

/// How the service is started with its volume.
fn launch(
    cx: &Context,
    service: ServiceSpec,
    (volume, epoch): (VolumeId, Epoch),
    folder: PathBuf,
) -> Result<Launch, StepError> {
    let view = cx.map_view();
    let secrets = secrets::files(cx, &view, &service).map_err(StepError::Secrets)?;
    let wanted_as = Some(readiness::spec_hash(&view, &service));
    let container = Networks::of(&view).container(&service);
    let volume_path = service.volume.map(|mount| mount.path).unwrap_or_default();
    Ok(Launch {
        service: service.id,
        name: service.name,
        volume,
        epoch,
        command: service.command,
        environment: service.environment,
        folder,
        host: cx.host,
        health_path: service.health_path,
        stop_grace: service.stop_grace,
        container: container.map(|spec| Container { spec, volume_path }),
        one_of: None,
        wanted_as,
        secrets,
    })
}

/// Makes ready what is soon to be started with a volume, under this epoch, if anything is.
pub(crate) async fn prepare(cx: &Context, volume: VolumeId, epoch: Epoch) -> Result<(), StepError> {
    let contained = |service: &ServiceSpec| service.engine.container().is_some();
    let Some(service) = cx.wanted_with(volume).filter(contained) else { return Ok(()) };
    let launch = launch(cx, service, (volume, epoch), PathBuf::new())?;
    Ok(cx.engine.prepare(&launch).await?)
}

async fn await_ready(cx: &Arc<Context>, volume: VolumeId) -> Result<(), StepError> {
    let Some(instance) = cx.instance_of(volume) else { return Ok(()) };
    match cx.engine.ready(instance.service, READY_SLICE).await {
        Ok(()) => {
            cx.readiness.note(instance.service, instance.epoch, cx.now());
            Ok(())
        }
        Err(error @ EngineError::NotReady { .. }) => {
            // One that an earlier agent started may have served for long, and be busy at this moment.
            let began = instance.started.max(cx.started);
            let least = READY_DEADLINE.max(instance.may_take);
            let patience = cx.readiness.patience(instance.service, least);
            if cx.now() - began < patience {
                return Ok(());
            }
            if may_be_initializing(cx, &instance) {
                if patience == least {
                    cx.readiness.was_late(instance.service);
                    tracing::warn!(%error, "a container that may be initializing its volume is left running");
                }
                return Ok(());
            }
            cx.readiness.was_late(instance.service);
            cx.readiness.forget(instance.service);
            let grace = cx.service_of(volume).map_or(STOP_GRACE, |service| service.stop_grace);
            match cx.engine.stop(instance.service, grace).await {
                Ok(_) | Err(EngineError::NotHere { .. }) => Err(error.into()),
                Err(stuck) => Err(stuck.into()),
            }
        }
        Err(error) => Err(error.into()),
    }
}

/// Whether stopping this container could leave a half-initialized database in its volume. That cannot
/// be ruled out for one that an earlier agent started.
fn may_be_initializing(cx: &Context, instance: &Instance) -> bool {
    let service = cx.service_of(instance.volume);
    let is_container = service.is_some_and(|service| service.engine.container().is_some());
    is_container
        && (instance.started < cx.started || cx.readiness.is_initializing(instance.service))
}

/// Fetches a fresher snapshot from the peer that has it, so that the campaign can go on.
pub(crate) async fn fetch(cx: &Context, volume: VolumeId, from: StoreId) -> Result<(), StepError> {
    let fetched = cx.replicator.fetch(volume, from, FETCH_DEADLINE).await;
    cx.elections().fetched(volume);
    let head = fetched?;
    tracing::info!(%volume, %head, from = %from.short(), "fetched a fresher snapshot");
    Ok(())
}

/// How to hold a volume's service still for the end of a snapshot.
pub(crate) fn quiesce(
    cx: &Context,
    volume: VolumeId,
    service: Option<ServiceId>,
) -> Arc<dyn Quiesce> {
    match service {
        Some(service) => {
            let (leases, clock) = (cx.leases.clone(), Arc::clone(&cx.clock));
            let lease_stands = move || {
                let held = leases.view(volume).and_then(|view| view.held);
                // Late, it is frozen by the guard.
                held.is_some_and(|held| !held.frozen && clock.boot() < held.until)
            };
            let (locks, is_mounted) = (cx.locks.clone(), cx.docker_volumes.watch_mounts(volume));
            Arc::new(Freezer {
                engine: Arc::clone(&cx.engine),
                snapshotting: Arc::clone(&cx.snapshotting),
                service,
                lease_stands: Box::new(lease_stands),
                is_alone: Box::new(move || locks.is_paused(volume) && !is_mounted()),
            })
        }
        None => cx.docker_volumes.users(&cx.backend, volume),
    }
}

#[cfg(test)]
mod tests;
