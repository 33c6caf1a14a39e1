//! Runs the steps that [`super::reconcile`] chooses. Every step is safe to repeat and to interrupt:
//! the next pass continues from whatever a crash leaves.

use std::sync::Arc;
use std::time::Duration;

use flocker_base::{Epoch, ServiceId, StoreId, VolumeId, WallTime};
use flocker_engine::EngineError;
use flocker_gossip::lease::LeaseError;
use flocker_gossip::model::VolumeSpec;
use flocker_records::{ensembles, restores};
use flocker_replicate::{Backend, BackendError, Guid, Keep};
use flocker_tasks::spawn_blocking;
use futures_util::FutureExt as _;

use super::announce::{announce, still_held};
use super::reconcile::Step;
use super::{
    deposed, emptying, handover, log_directory, presence, replica_gc, rewinds, services, staging,
    storage,
};
use crate::context::Context;
use crate::context::capabilities::{Capability, lacks};
use crate::context::error::StepError;
use crate::context::replicas::failover_candidates;
use crate::context::takeover::lacks_shared_storage;
use crate::state::events::About;
use crate::state::gate::Permit;

/// Time to fetch a fresher snapshot during an election.
const FETCH_DEADLINE: Duration = Duration::from_secs(10);

/// Time for a stream that comes in to end when the copy is to be led.
const STREAM_CLOSE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a change of voters keeps other steps of its volume waiting.
const VOTER_CHANGE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause while an earlier change of voters is unfinished.
const VOTER_CHANGE_RETRY: Duration = Duration::from_millis(50);

/// Runs one step. `service` is the one that it was chosen for.
pub async fn run(
    cx: &Arc<Context>,
    volume: &VolumeSpec,
    step: Step,
    service: Option<ServiceId>,
    permit: Option<Permit>,
) -> Result<(), StepError> {
    tracing::debug!(volume = %volume.name, ?step, "step");
    match step {
        Step::Kill(reason) => {
            tracing::warn!(
                volume = %volume.name,
                ?reason,
                "ending the services that are no longer allowed to run here"
            );
            Box::pin(deposed::end_all(cx, volume.id)).await
        }
        Step::Stop => match service.zip(permit) {
            Some((service, permit)) => {
                services::stop(cx, service, &permit).await?;
                Box::pin(log_directory::after_stop(cx, volume)).await
            }
            None => Ok(()),
        },
        Step::TakeVote => take_vote(cx, volume).await,
        Step::GiveUp { epoch } => step_down(cx, volume, epoch).await,
        Step::Discard { master } => {
            replica_gc::discard(cx, volume, master, replica_gc::Why::Unwanted).await
        }
        Step::KeepTail { epoch } => keep_unreplicated(cx, volume, epoch).await,
        Step::Promote { epoch } => promote(cx, volume, epoch).await,
        Step::Announce { epoch } => announce(cx, volume, epoch).await,
        Step::Start { epoch } => start(cx, volume, epoch, service).await,
        Step::AwaitReady | Step::Rest | Step::Wait(_) | Step::Campaign { .. } | Step::StandDown => {
            Ok(())
        }
    }
}

/// A volume with one voter is stopped by that voter's death: the vote follows the master.
async fn take_vote(cx: &Context, volume: &VolumeSpec) -> Result<(), StepError> {
    let change = cx.leases.change_voters(volume.id, [cx.me].into());
    match tokio::time::timeout(VOTER_CHANGE_TIMEOUT, change).await {
        Ok(Err(LeaseError::ChangeInProgress(_))) => tokio::time::sleep(VOTER_CHANGE_RETRY).await,
        Ok(changed) => {
            let version = changed?.version;
            tracing::info!(volume = %volume.name, ?version, "this node is now the volume's only voter");
        }
        // It goes on by itself, and the volume is not to wait for it.
        Err(_late) => {}
    }
    Ok(())
}

/// Saves a removed node's writes since each volume's last snapshot as a branch, so that they can be exported.
/// No service may be running.
pub async fn keep_all_unreplicated(cx: &Arc<Context>) {
    let view = cx.map_view();
    for listed in view.volumes() {
        let volume = &listed.spec;
        let Some(epoch) = cx.volumes.promoted.epoch(volume.id) else { continue };
        if let Err(error) = Box::pin(keep_unreplicated(cx, volume, epoch)).await {
            tracing::warn!(volume = %volume.name, %error, "cannot save the latest writes as a branch");
        }
    }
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
    let is_replaced = ensembles::member_with(&cx.map_view(), id).is_some()
        && cx
            .volumes
            .masters
            .of(id)
            .is_some_and(|(newest, _)| newest.generation > epoch.generation);
    // The news may have come ahead of the map.
    let expects_stream = cx
        .placement(id)
        .is_some_and(|placed| placed.epoch > epoch && placed.replicas.contains(&cx.me));
    let guid = cx.guid();
    let kept = spawn_blocking(move || {
        if !backend.exists(id)? {
            return Ok(None);
        }
        let demoted = backend.reset_lost_live(id, &keep).and_then(|()| {
            if is_replaced && !expects_stream {
                ensure_branch(&*backend, id, &keep, guid)?;
            }
            backend.demote(id, &keep)
        });
        match demoted {
            // No branch can be made of it.
            Err(BackendError::Damaged { .. }) => backend.set_aside(id, &keep).map(|()| None),
            other => other,
        }
    })
    .await??;
    if let Some(branch) = kept {
        tracing::warn!(
            volume = %volume.name,
            branch = %branch.name,
            "unreplicated writes were saved as a branch"
        );
    }
    cx.volumes.promoted.clear(volume.id)?;
    cx.volumes.presence.forget(volume.id);
    if cx.replicator.refresh(volume.id).await?.is_none() {
        cx.leases.clear_local_head(volume.id);
    }
    Ok(())
}

/// A replaced member goes on taking snapshots. The new master's next stream would turn those into a branch, but
/// none comes to a node that is no longer a replica. Blocks.
fn ensure_branch(
    backend: &dyn Backend,
    volume: VolumeId,
    keep: &Keep,
    guid: Guid,
) -> Result<(), BackendError> {
    if backend.live(volume)?.is_none()
        || backend.branches(volume)?.iter().any(|branch| branch.name == keep.name)
        || backend.branch(volume, keep)?.is_some()
    {
        return Ok(());
    }
    // This changes no file, and keeps the present state as a branch.
    match backend.list(volume)?.last() {
        Some(newest) => backend.rollback(volume, newest.guid, guid, keep).map(drop),
        None => Ok(()),
    }
}

/// Ends what runs with a volume whose disk is dead. What waits for that disk does not die before it answers, but
/// was told to: it runs no further instruction.
async fn end_on_dead_disk(cx: &Context, volume: VolumeId) -> Result<(), StepError> {
    let is_stuck = |it: &Result<(), StepError>| {
        matches!(it, Err(StepError::Engine(EngineError::Stuck { .. })))
    };
    services::kill_all(cx, volume).await.into_iter().filter(|it| !is_stuck(it)).collect()
}

/// Gives a volume that this node cannot work on to whoever can. What it wrote to it goes first, if the disk still
/// gives that.
async fn step_down(cx: &Context, volume: &VolumeSpec, epoch: Epoch) -> Result<(), StepError> {
    let service = cx.service_of(volume.id);
    let disk_dead = cx.health.is_disk_dead();
    if !disk_dead && cx.instance_of(volume.id).is_some() {
        // It was to be ended for its disk, which answers again.
        return Err(StepError::NotGivenUp("its service is still running".to_owned()));
    }
    let wrote = !disk_dead && cx.volumes.promoted.epoch(volume.id) == Some(epoch) && {
        let (backend, id) = (Arc::clone(&cx.backend), volume.id);
        let live = spawn_blocking(move || backend.live(id)).await?;
        live.is_ok_and(|live| live.is_some())
    };
    if disk_dead {
        end_on_dead_disk(cx, volume.id).await?;
    }
    let why = if disk_dead {
        "its volume disk is not writable"
    } else if service.as_ref().is_some_and(|service| !cx.docker.can_run(service)) {
        "Docker is not responding"
    } else if lacks_shared_storage(cx, volume.id, cx.me) {
        "it lacks the shared storage"
    } else if wrote {
        "it cannot start the container (see its log)"
    } else {
        "it cannot make its replica writable (see its log)"
    };
    let text = format!("{} is stepping down as master of {}: {why}", cx.name, volume.name);
    tracing::error!(volume = %volume.name, %epoch, "{text}");
    cx.events.add(cx.clock.wall(), "volume.given-up", About::Volume(volume.name.as_str()), text);
    if !wrote {
        cx.leases.release(volume.id, None).await?;
        return Ok(());
    }
    let placement = cx.placement(volume.id);
    let successors = failover_candidates(cx, volume, placement.as_ref()).collect();
    let given = handover::transfer_to_any(cx, volume, epoch, successors).await;
    given.map(drop).map_err(|error| StepError::NotGivenUp(error.to_string()))
}

async fn promote(cx: &Arc<Context>, spec: &VolumeSpec, epoch: Epoch) -> Result<(), StepError> {
    let volume = spec.id;
    still_held(cx, volume, epoch)?;
    let former = cx.volumes.promoted.epoch(volume);
    if !presence::check(cx, volume).await? {
        if former.is_none() {
            // The voters have judged a snapshot that is not here.
            cx.leases.release(volume, None).await?;
        }
        return Ok(());
    }
    let knows_nothing = former.is_none() && cx.replicator.head(volume).is_none();
    let backend = Arc::clone(&cx.backend);
    let is_there = spawn_blocking(move || backend.exists(volume)).await??;
    let needs_data = cx.placement(volume).is_some() && !emptying::needs_no_data(cx, volume);
    if (knows_nothing || !is_there) && needs_data {
        // It was given up meanwhile, or somebody removed it by hand: an empty folder must not take the place
        // of what others hold, nor stand for election with what it had.
        cx.replicator.refresh(volume).await?;
        if !is_there {
            cx.leases.clear_local_head(volume);
        }
        return Err(BackendError::NoVolume(volume).into());
    }
    // What a former master sent may be complete only now.
    let shut = tokio::time::timeout(STREAM_CLOSE_TIMEOUT, cx.replicator.shut(volume, epoch)).await;
    // After that it has ended but for its live folder, and the storage itself waits for that.
    let _shut = shut.ok();
    let log_until =
        if former.is_none() { Box::pin(prepare_failover(cx, volume, epoch)).await } else { None };
    still_held(cx, volume, epoch)?;
    // The note comes first: a crash in between leaves a note on a replica, which costs nothing;
    // a writable copy without a note would lose its tail.
    let _in_progress = cx.volumes.promoted.note(volume, epoch)?;
    let shared = Arc::clone(cx);
    let promoted = spawn_blocking(move || {
        if !is_there {
            storage::create(&shared, volume, epoch)?;
        }
        shared.backend.promote(volume)
    });
    let (promoted, ()) =
        tokio::join!(promoted, Box::pin(rewinds::note_promotion(cx, volume, epoch, log_until)));
    match promoted? {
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

/// Returns the time up to which this replica has a database's shipped log afterwards.
async fn prepare_failover(cx: &Context, volume: VolumeId, epoch: Epoch) -> Option<WallTime> {
    let last = cx.placement(volume)?;
    if cx.elections().was_handed_over(volume, last.epoch) {
        return None;
    }
    if last.holder != cx.me {
        // The voters may have given up the master before anyone suspected it, and nothing stands by then. The engine
        // creates the containers by itself, while the log is copied.
        drop(services::prepare(cx, volume, epoch).now_or_never());
    }
    // An election compares snapshots, so another replica may have more of the log.
    let mut others = last.replicas;
    others.retain(|node| ![cx.me, last.holder].contains(node));
    others.retain(|node| cx.is_live(*node) && !lacks(cx, *node, Capability::Keeping));
    cx.replicator.gather_log(volume, &others).await
}

/// A copy that is not writable has no tail: without the note it is made writable again, as soon as that can be.
async fn unnote(cx: &Context, volume: VolumeId) -> Result<(), StepError> {
    let backend = Arc::clone(&cx.backend);
    if matches!(spawn_blocking(move || backend.live(volume)).await?, Ok(None)) {
        cx.volumes.promoted.clear(volume)?;
    }
    Ok(())
}

async fn start(
    cx: &Context,
    spec: &VolumeSpec,
    epoch: Epoch,
    service: Option<ServiceId>,
) -> Result<(), StepError> {
    let (Some(service), volume) = (service, spec.id) else { return Ok(()) };
    if let Some((_, target)) =
        ensembles::handover(&cx.map_view(), volume).filter(|(led, _)| *led == epoch)
    {
        // The target may take over at any time, and would lack what the member wrote here.
        cx.leases.release(volume, Some(target)).await?;
        return Ok(());
    }
    if !presence::check_before_start(cx, volume).await? {
        return Ok(());
    }
    let unused = cx.docker_volumes.unused(&cx.name, spec);
    unused.map_err(|error| StepError::Unfit(format!("{}; {}", error.message, error.hint)))?;
    let backend = Arc::clone(&cx.backend);
    let Some(folder) = spawn_blocking(move || backend.live(volume)).await?? else {
        unnote(cx, volume).await?;
        return Err(BackendError::NotWritable(volume).into());
    };
    if restores::awaits_restore(&cx.map_view(), volume) {
        // This is no failure of the service. Status names the volume.
        cx.until_map(|view| !restores::awaits_restore(view, volume)).await;
        return Ok(());
    }
    let root = folder.clone();
    if spawn_blocking(move || staging::is_incomplete(&root)).await? {
        return Err(StepError::Unfit(format!(
            "volume {} holds an unfinished import: import again, or roll it back",
            spec.name
        )));
    }
    Box::pin(services::start(cx, (spec, epoch), service, folder)).await
}

/// Fetches a fresher snapshot from the peer that has it, so that the campaign can go on.
pub(crate) async fn fetch(cx: &Context, volume: VolumeId, from: StoreId) -> Result<(), StepError> {
    let fetched = cx.replicator.fetch(volume, from, FETCH_DEADLINE).await;
    cx.elections().fetched(volume);
    let head = fetched?;
    tracing::info!(%volume, %head, from = %cx.name_of(from), "fetched a newer snapshot");
    Ok(())
}
