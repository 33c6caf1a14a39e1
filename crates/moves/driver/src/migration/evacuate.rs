//! Graceful shutdown. Each service is handed over as in a planned move; if that is impossible, it
//! is stopped and the lease is kept. The latest writes to every volume are replicated first.
//!
//! If the parent process is gone, services are only stopped. What does not finish in time is left
//! to the guard and to lease expiry.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flocker_agent::catalog::unmount_snapshots;
use flocker_agent::context::Context;
use flocker_agent::context::replicas::replica_nodes;
use flocker_agent::context::takeover::peer_can_receive;
use flocker_agent::service::local_data::carrier;
use flocker_agent::service::stateless::executor;
use flocker_agent::service::tasks;
use flocker_agent::state::gate::{Intent, Permit, Unconditional};
use flocker_agent::state::locks::{VolumeLock, VolumeLocks};
use flocker_agent::volume::{handover, services};
use flocker_api::ApiError;
use flocker_base::sync::locked;
use flocker_base::{BootTime, Head, StoreId, VolumeId};
use flocker_engine::{EngineError, Instance};
use flocker_floating::records::Fitness;
use flocker_gossip::model::VolumeSpec;
use flocker_protocol::config::LONGEST_GRACE;
use flocker_records::ensembles;
use flocker_tasks::{SpawnBoxed as _, spawn_blocking};
use futures_util::future::join_all;
use futures_util::{StreamExt as _, stream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::Move;
use crate::context::MoveContext;
use crate::migration;

/// Time for all of it: a service's grace, and to hand over or to stop what holds it.
const DEADLINE: Duration = Duration::from_secs(55);
/// Time to hand a service over, besides its grace.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// So many volumes with which nothing runs are brought up to date elsewhere at a time.
const SAVED_AT_ONCE: usize = 8;
/// Time between two looks at what is about to start, or is in another's hand.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// How long the shutdown waits for a volume's current step.
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// The grace of a service that was removed and with it its own.
const STOP_GRACE: Duration = Duration::from_secs(4);

/// Ends when standard input does: the parent holds its other end.
pub async fn parent_gone() {
    use tokio::io::AsyncReadExt as _;
    let mut input = tokio::io::stdin();
    let mut ignored = [0; 64];
    while matches!(input.read(&mut ignored).await, Ok(1..)) {}
}

/// Whoever asks a second time does not want to wait.
async fn told_again() {
    use tokio::signal::unix::{SignalKind, signal};
    match (signal(SignalKind::interrupt()), signal(SignalKind::terminate())) {
        (Ok(mut int), Ok(mut term)) => {
            tokio::select! { _ = int.recv() => {}, _ = term.recv() => {} }
        }
        _ => std::future::pending().await,
    }
}

/// Leaves. Services side by side. As long as what it answers is there, none of them is started anew.
#[must_use]
pub async fn evacuate(cx: &Arc<MoveContext>, hand_over: bool) -> Vec<VolumeLock> {
    cx.shutting_down.store(true, Ordering::Relaxed);
    let deadline = cx.now() + DEADLINE;
    flocker_floating::until_left(&cx.floating, Fitness::Stopping).await;
    let mut leaving = JoinSet::new();
    let many = Arc::clone(cx);
    leaving.spawn_boxed(async move {
        executor::evacuate(&many, hand_over).await;
        None
    });
    if hand_over {
        let idle = Arc::clone(cx);
        leaving.spawn_boxed(async move {
            drop(tokio::time::timeout(HANDOVER_TIMEOUT, save_idle(&idle)).await);
            None
        });
    }
    let me = cx.me;
    leaving.spawn_blocking(move || {
        unmount_snapshots(me);
        None
    });
    let mut locks = Vec::new();
    let all = async {
        let (mut seen, began) = (BTreeSet::new(), cx.now());
        loop {
            // In this order, so that a service is seen either starting or running.
            let was_starting = is_starting(cx, began);
            cx.refresh_instances().await;
            let found = locked(&cx.services.instances).clone();
            // The services of a volume leave together.
            for instance in found.into_iter().filter(|it| seen.insert(it.volume)) {
                let cx = Arc::clone(cx);
                leaving.spawn_boxed(async move { evacuate_one(&cx, &instance, hand_over).await });
            }
            match leaving.join_next().await {
                Some(Ok(lock)) => locks.extend(lock),
                Some(Err(error)) => tracing::error!(%error, "an evacuation task was interrupted"),
                None if !was_starting => break,
                None => tokio::time::sleep(LOOK_EVERY).await,
            }
        }
    };
    let in_time = tokio::select! {
        done = tokio::time::timeout(deadline.saturating_since(cx.now()), all) => done.is_ok(),
        () = told_again() => false,
    };
    if !in_time {
        tracing::warn!(
            "some services were not moved or stopped: the guard will stop them when their leases \
             expire"
        );
    }
    locks
}

/// Whether a service may be about to run: the guard has admitted it, or a step that began before the shutdown may start it.
fn is_starting(cx: &Context, began: BootTime) -> bool {
    let is_busy = |volume| cx.volumes.locks.has_step(volume) && cx.holds(volume).is_some();
    if cx.now() < began + STEP_TIMEOUT && cx.map_view().volumes().any(|it| is_busy(it.id)) {
        return true;
    }
    let admitted = locked(&cx.volumes.admitted).clone();
    admitted.values().any(|(volume, _)| cx.holds(*volume).is_some())
}

/// Hands over what can go elsewhere, one after the other, and lets the rest run: this node should not lead.
pub async fn move_all_away(cx: &Arc<Context>) {
    let (instances, mut seen) = (locked(&cx.services.instances).clone(), BTreeSet::new());
    for instance in instances.into_iter().filter(|it| seen.insert(it.volume)) {
        let Some(plan) = destinations(cx, &instance).into_iter().next() else { continue };
        let text = format!("evacuate {}", plan.service.name);
        let Ok(lock) = cx.volumes.locks.acquire(instance.volume, text, cx.now()) else { continue };
        let (progress, _nobody_reads) = mpsc::channel(1);
        if let Err(error) = migration::run(cx, lock, &plan, Intent::ForcedMove, progress).await {
            tracing::warn!(
                service = %plan.service.name,
                %error,
                "cannot move the service to another node"
            );
        }
    }
}

async fn evacuate_one(
    cx: &Arc<Context>,
    instance: &Instance,
    hand_over: bool,
) -> Option<VolumeLock> {
    let text = format!("evacuate {}", super::name_of(cx, instance.service));
    let lock = lock_volume(&cx.volumes.locks, instance.volume, &text, || cx.now()).await;
    if !runs(cx, instance).await && cx.holds(instance.volume).is_none() {
        // Whoever had it in hand has moved it.
        return None;
    }
    let plans = if hand_over { destinations(cx, instance) } else { Vec::new() };
    let began = cx.now();
    for plan in &plans {
        // Another node may do better, if there is time for it and the service was not stopped yet.
        if !runs(cx, instance).await || cx.now() - began > HANDOVER_TIMEOUT {
            break;
        }
        let (progress, _nobody_reads) = mpsc::channel(1);
        let stopping = longest_stop(cx, instance.volume, LONGEST_GRACE);
        let mut within = HANDOVER_TIMEOUT + stopping;
        if Box::pin(carrier::has_large_layer(cx, instance.volume)).await {
            // If this is not enough, the services must still stop and their last writes be replicated.
            within = within.max((DEADLINE - HANDOVER_TIMEOUT).saturating_sub(stopping));
        }
        let handed = migration::run_at_shutdown(cx, &lock, plan, progress);
        let late =
            |_late| Err(ApiError::internal(format!("timed out after {} s", within.as_secs())));
        match tokio::time::timeout(within, handed).await.unwrap_or_else(late) {
            Ok(epoch) => {
                let to = cx.name_of(plan.target);
                tracing::info!(
                    service = %plan.service.name,
                    %to,
                    %epoch,
                    "moved the service to another node"
                );
                return Some(lock);
            }
            Err(error) => {
                tracing::warn!(
                    service = %plan.service.name,
                    %error,
                    "cannot move the service to another node"
                );
            }
        }
    }
    // What still runs may write: then nobody else is to lead.
    if stop(cx, instance, &lock).await && hand_over {
        save_last(cx, instance.volume, &plans).await;
        if cx.holds(instance.volume).is_none() {
            // Those who wait here can be served by whoever leads now.
            cx.refresh_routes();
            migration::release_requests(cx, instance.volume);
        }
    }
    Some(lock)
}

/// Takes the volume once nothing else has it in hand. A move gives up what it prepares when this agent is to end, and
/// else ends in its own way.
async fn lock_volume(
    locks: &VolumeLocks,
    volume: VolumeId,
    text: &str,
    now: impl Fn() -> BootTime,
) -> VolumeLock {
    loop {
        match locks.acquire(volume, text.to_owned(), now()) {
            Ok(lock) => return lock,
            Err(_other) => tokio::time::sleep(LOOK_EVERY).await,
        }
    }
}

async fn runs(cx: &Context, instance: &Instance) -> bool {
    cx.engine.instances().await.iter().any(|it| it.volume == instance.volume)
}

/// The longest that a volume's services take to stop, if none gets more than `limit`.
pub(super) fn longest_stop(cx: &Context, volume: VolumeId, limit: Duration) -> Duration {
    let layers = cx.layers_of(volume).into_iter();
    layers.filter_map(|layer| layer.iter().map(|it| it.stop_grace.min(limit)).max()).sum()
}

/// What was written last to volumes with which nothing runs any more is here alone until their next snapshots.
async fn save_idle(cx: &Context) {
    cx.refresh_instances().await;
    let mut idle = cx.volumes.promoted.volumes();
    idle.retain(|it| cx.holds(*it).is_some() && cx.instance_of(*it).is_none());
    let (backend, asked) = (Arc::clone(&cx.backend), idle.clone());
    let changed = spawn_blocking(move || backend.changed(&asked)).await;
    // What can't be told of may have changed.
    let changed = changed.ok().and_then(Result::ok);
    let view = cx.map_view();
    idle.retain(|it| {
        let changed = changed.as_ref().is_none_or(|changed| changed.contains(it));
        let spec = view.volume(it).map(|listed| &listed.spec);
        let successor = spec.and_then(|spec| freshest_replica(cx, spec));
        let here = cx.replicator.head(*it).map(|(head, _)| head);
        successor.is_some_and(|successor| lacks(changed, here, handover::acked(cx, *it, successor)))
    });
    let saved = idle.into_iter().map(|volume| save_last(cx, volume, &[]));
    stream::iter(saved).buffer_unordered(SAVED_AT_ONCE).collect::<()>().await;
}

/// Whether a copy that has got this far lacks something of the one here.
fn lacks(changed: bool, here: Option<Head>, there: Option<Head>) -> bool {
    changed || there < here
}

/// The live node whose copy lacks least.
fn freshest_replica(cx: &Context, volume: &VolumeSpec) -> Option<StoreId> {
    let placement = cx.placement(volume.id);
    let copies = replica_nodes(volume, placement.as_ref()).iter().copied();
    let mut copies: Vec<_> = copies.filter(|s| *s != cx.me && cx.is_live(*s)).collect();
    handover::freshest_first(cx, volume.id, &mut copies);
    copies.first().copied()
}

/// Nothing runs with the volume any more. What this node alone has of it goes to another, which may have to lead it
/// before this node is back; and the lease with it, if that can be.
async fn save_last(cx: &Context, volume: VolumeId, plans: &[Move]) {
    let Some(epoch) = cx.holds(volume) else { return };
    let view = cx.map_view();
    let Some(spec) = view.volume(&volume).map(|listed| &listed.spec) else { return };
    let saved = async {
        if !plans.is_empty() {
            let successors = plans.iter().map(|plan| plan.target).collect();
            return handover::transfer_to_any(cx, spec, epoch, successors).await.map(drop);
        }
        match freshest_replica(cx, spec) {
            Some(to) => handover::bring_up_to_date(cx, spec, to, HANDOVER_TIMEOUT).await,
            None => Ok(()),
        }
    };
    match tokio::time::timeout(HANDOVER_TIMEOUT, saved).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::warn!(
                volume = %spec.name,
                %error,
                "the volume's latest writes were not replicated"
            );
        }
        Err(_late) => {
            tracing::warn!(
                volume = %spec.name,
                "the volume's latest writes may not have been replicated"
            );
        }
    }
}

/// Where the service may go, the best first: live replicas, if the volume can be had without this node's vote.
fn destinations(cx: &Context, instance: &Instance) -> Vec<Move> {
    let service =
        cx.service_of(instance.volume).filter(|_| cx.pinned_by(instance.volume).is_none());
    let Some(service) = service else { return Vec::new() };
    let view = cx.map_view();
    // Its peers serve meanwhile, and it would not come back from a node that it shares with one of them.
    if ensembles::member_with(&view, instance.volume).is_some() {
        return Vec::new();
    }
    let volume = view.volume(&instance.volume).map(|listed| listed.spec.clone());
    let placement = cx.placement(instance.volume).filter(|p| p.holder == cx.me);
    let (Some(volume), Some(placement)) = (volume, placement) else { return Vec::new() };
    let others = placement.voters.voters.iter().copied().filter(|s| *s != cx.me && cx.is_live(*s));
    if !placement.voters.is_quorum(&others.collect()) {
        return Vec::new();
    }
    let targets = placement.replicas.iter().copied();
    let mut targets: Vec<StoreId> =
        targets.filter(|s| *s != cx.me && peer_can_receive(cx, volume.id, *s)).collect();
    handover::best_first(cx, volume.id, &mut targets);
    let plan = |target| Move { service: service.clone(), volume: volume.clone(), target };
    targets.into_iter().map(plan).collect()
}

/// Stops the services of the instance's volume. Says whether all have ended.
async fn stop(cx: &Context, instance: &Instance, lock: &VolumeLock) -> bool {
    lock.pause_reconcile();
    // Another of them may be starting at this moment.
    drop(tokio::time::timeout(STOP_GRACE, cx.settled(instance.volume)).await);
    let permit = Permit::always(Unconditional::Shutdown);
    let mut all_ended = true;
    for layer in services::stop_order(cx, instance.volume) {
        for id in &layer {
            tasks::release(cx, *id).await;
        }
        let stops = layer.into_iter().map(|id| {
            cx.proxy.hold(id);
            cx.services.readiness.forget(id);
            let grace = cx.map_view().service(&id).map_or(STOP_GRACE, |it| it.spec.stop_grace);
            cx.engine.stop(id, grace.min(LONGEST_GRACE), &permit)
        });
        for error in join_all(stops).await.into_iter().filter_map(Result::err) {
            if !matches!(error, EngineError::NotHere { .. }) {
                tracing::warn!(
                    %error,
                    "cannot stop a service: the guard will stop it when its lease expires"
                );
                all_ended = false;
            }
        }
    }
    all_ended
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_volume_is_taken_once_the_other_hand_opens() {
        let (locks, volume) = (VolumeLocks::new(Arc::default()), VolumeId::from_bytes([1; 16]));
        let other = locks.acquire(volume, "move a".to_owned(), BootTime::ZERO).expect("free");
        let opens = async {
            tokio::time::sleep(LOOK_EVERY * 3 / 2).await;
            drop(other);
        };
        let taken = lock_volume(&locks, volume, "leave a", || BootTime::ZERO);
        let (_hand, ()) = tokio::join!(taken, opens);
        assert_eq!(locks.all()[0].text, "leave a");
    }

    #[test]
    fn only_what_another_copy_lacks_is_sent() {
        let head = |seq| Some(Head::new(flocker_base::Epoch::new(0, 2), seq));
        assert!(!lacks(false, head(4), head(4)));
        assert!(lacks(true, head(4), head(4)), "written to since");
        assert!(lacks(false, head(4), head(3)) && lacks(false, head(4), None));
        assert!(!lacks(false, None, None), "nothing was ever written");
    }
}
