//! What an agent does before it ends by wish. Told to stop, it hands each service over as a planned
//! move does, so that no request fails and nothing is lost; where that cannot be, it stops the
//! service and keeps the lease for its return. What was written last to any volume goes to another
//! node first. When its parent is gone it only stops its services. What it cannot do in time it
//! leaves: the guard stops the services, and the leases run out.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Head, StoreId, VolumeId};
use flocker_gossip::model::VolumeSpec;
use futures_util::{StreamExt as _, stream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::Move;
use crate::agent::config::LONGEST_GRACE;
use crate::agent::context::Parts;
use crate::agent::context::nodes::has_docker;
use crate::agent::context::replicas::copies;
use crate::agent::migration;
use crate::agent::service::stateless::executor;
use crate::agent::state::locks::{Hand, Hands};
use crate::agent::state::mounts::Mounts;
use crate::agent::volume::handover;
use crate::api::ApiError;
use crate::engine::{EngineError, Instance};

/// Time for all of it: a service's grace, and to hand over or to stop what holds it.
const DEADLINE: Duration = Duration::from_secs(55);
/// Time to hand a service over, besides its grace.
const HANDED_OVER_WITHIN: Duration = Duration::from_secs(10);
/// So many volumes with which nothing runs are brought up to date elsewhere at a time.
const SAVED_AT_ONCE: usize = 8;
/// Time between two looks at what is about to start, or is in another's hand.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// The grace of a service that was removed and with it its own.
const STOP_GRACE: Duration = Duration::from_secs(4);

/// Ends when standard input does: the parent holds its other end.
pub(crate) async fn parent_gone() {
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
pub(crate) async fn leave(parts: &Arc<Parts>, hand_over: bool) -> Vec<Hand> {
    parts.leaving.store(true, Ordering::Relaxed);
    let mut leaving = JoinSet::new();
    let many = Arc::clone(parts);
    leaving.spawn(async move {
        executor::leave(&many, hand_over).await;
        None
    });
    if hand_over {
        let idle = Arc::clone(parts);
        leaving.spawn(async move {
            drop(tokio::time::timeout(HANDED_OVER_WITHIN, save_idle(&idle)).await);
            None
        });
    }
    let me = parts.me;
    leaving.spawn_blocking(move || {
        Mounts::sweep(me);
        None
    });
    let mut hands = Vec::new();
    let all = async {
        let mut seen = BTreeSet::new();
        loop {
            // Some may only have been about to start when this began.
            parts.refresh_instances().await;
            let found = locked(&parts.instances).clone();
            for instance in found.into_iter().filter(|it| seen.insert((it.service, it.pid))) {
                let parts = Arc::clone(parts);
                leaving.spawn(async move { leave_one(&parts, &instance, hand_over).await });
            }
            match leaving.join_next().await {
                Some(Ok(hand)) => hands.extend(hand),
                Some(Err(error)) => tracing::error!(%error, "leaving was cut short"),
                None if !is_starting(parts) => break,
                None => tokio::time::sleep(LOOK_EVERY).await,
            }
        }
    };
    let in_time = tokio::select! {
        done = tokio::time::timeout(DEADLINE, all) => done.is_ok(),
        () = told_again() => false,
    };
    if !in_time {
        tracing::warn!(
            "not everything was handed over or stopped: the guard ends it with its lease"
        );
    }
    hands
}

/// Whether a service is on its way to its first instruction.
fn is_starting(parts: &Parts) -> bool {
    let admitted = locked(&parts.admitted).clone();
    admitted.values().any(|(volume, _)| parts.holds(*volume).is_some())
}

/// Hands over what can go elsewhere, one after the other, and lets the rest run: this node should not lead.
pub(crate) async fn shed(parts: &Arc<Parts>) {
    let instances = locked(&parts.instances).clone();
    for instance in instances {
        let Some(plan) = destinations(parts, &instance).into_iter().next() else { continue };
        let text = format!("hand {} over", plan.service.name);
        let Ok(hand) = parts.hands.take(instance.volume, text, parts.now()) else { continue };
        let (progress, _nobody_reads) = mpsc::channel(1);
        if let Err(error) = migration::run(parts, hand, &plan, progress).await {
            tracing::warn!(service = %plan.service.name, %error, "not handed over");
        }
    }
}

async fn leave_one(parts: &Arc<Parts>, instance: &Instance, hand_over: bool) -> Option<Hand> {
    let text = format!("leave {}", instance.service.short());
    let hand = in_hand(&parts.hands, instance.volume, &text, || parts.now()).await;
    if !runs(parts, instance).await && parts.holds(instance.volume).is_none() {
        // Whoever had it in hand has moved it.
        return None;
    }
    let plans = if hand_over { destinations(parts, instance) } else { Vec::new() };
    let began = parts.now();
    for plan in &plans {
        // Another node may do better, if there is time for it and the service was not stopped yet.
        if !runs(parts, instance).await || parts.now() - began > HANDED_OVER_WITHIN {
            break;
        }
        let (progress, _nobody_reads) = mpsc::channel(1);
        let within = HANDED_OVER_WITHIN + plan.service.stop_grace.min(LONGEST_GRACE);
        let handed = migration::hand_over(parts, &hand, plan, progress);
        let late = |_late| Err(ApiError::internal(format!("not within {} s", within.as_secs())));
        match tokio::time::timeout(within, handed).await.unwrap_or_else(late) {
            Ok(epoch) => {
                let to = parts.name_of(plan.target);
                tracing::info!(service = %plan.service.name, %to, %epoch, "handed over");
                return Some(hand);
            }
            Err(error) => {
                tracing::warn!(service = %plan.service.name, %error, "not handed over");
            }
        }
    }
    // What still runs may write: then nobody else is to lead.
    if stop(parts, instance, &hand).await && hand_over {
        save_last(parts, instance.volume, &plans).await;
        if parts.holds(instance.volume).is_none() {
            // Those who wait here can be served by whoever leads now.
            parts.refresh_routes();
            parts.proxy.release(instance.service);
        }
    }
    Some(hand)
}

/// Takes the volume once nothing else has it in hand. A move gives up what it prepares when this agent is to end, and
/// else ends in its own way.
async fn in_hand(hands: &Hands, volume: VolumeId, text: &str, now: impl Fn() -> BootTime) -> Hand {
    loop {
        match hands.take(volume, text.to_owned(), now()) {
            Ok(hand) => return hand,
            Err(_other) => tokio::time::sleep(LOOK_EVERY).await,
        }
    }
}

async fn runs(parts: &Parts, instance: &Instance) -> bool {
    parts.engine.instances().await.iter().any(|it| it.service == instance.service)
}

/// What was written last to volumes with which nothing runs any more is here alone until their next snapshots.
async fn save_idle(parts: &Parts) {
    parts.refresh_instances().await;
    let mut idle = parts.promoted.volumes();
    idle.retain(|it| parts.holds(*it).is_some() && parts.instance_of(*it).is_none());
    let (backend, asked) = (Arc::clone(&parts.backend), idle.clone());
    let changed = tokio::task::spawn_blocking(move || backend.changed(&asked)).await;
    // What can't be told of may have changed.
    let changed = changed.ok().and_then(Result::ok);
    let view = parts.map_view();
    idle.retain(|it| {
        let changed = changed.as_ref().is_none_or(|changed| changed.contains(it));
        let spec = view.volume(it).map(|listed| &listed.spec);
        let heir = spec.and_then(|spec| heir(parts, spec));
        let here = parts.replicator.head(*it).map(|(head, _)| head);
        heir.is_some_and(|heir| lacks(changed, here, handover::acked(parts, *it, heir)))
    });
    let saved = idle.into_iter().map(|volume| save_last(parts, volume, &[]));
    stream::iter(saved).buffer_unordered(SAVED_AT_ONCE).collect::<()>().await;
}

/// Whether a copy that has got this far lacks something of the one here.
fn lacks(changed: bool, here: Option<Head>, there: Option<Head>) -> bool {
    changed || there < here
}

/// The live node whose copy lacks least.
fn heir(parts: &Parts, volume: &VolumeSpec) -> Option<StoreId> {
    let placement = parts.placement(volume.id);
    let copies = copies(volume, placement.as_ref()).iter().copied();
    let mut copies: Vec<_> = copies.filter(|s| *s != parts.me && parts.lives(*s)).collect();
    handover::freshest_first(parts, volume.id, &mut copies);
    copies.first().copied()
}

/// Nothing runs with the volume any more. What this node alone has of it goes to another, which may have to lead it
/// before this node is back; and the lease with it, if that can be.
async fn save_last(parts: &Parts, volume: VolumeId, plans: &[Move]) {
    let Some(epoch) = parts.holds(volume) else { return };
    let view = parts.map_view();
    let Some(spec) = view.volume(&volume).map(|listed| &listed.spec) else { return };
    let saved = async {
        if !plans.is_empty() {
            let heirs = plans.iter().map(|plan| plan.target).collect();
            return handover::hand_on(parts, spec, epoch, heirs).await.map(drop);
        }
        match heir(parts, spec) {
            Some(to) => handover::bring_up_to_date(parts, spec, to, HANDED_OVER_WITHIN).await,
            None => Ok(()),
        }
    };
    match tokio::time::timeout(HANDED_OVER_WITHIN, saved).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::warn!(volume = %spec.name, %error, "its last changes are here alone");
        }
        Err(_late) => tracing::warn!(volume = %spec.name, "its last changes may be here alone"),
    }
}

/// Where the service may go, the best first: live replicas, if the volume can be had without this node's vote.
fn destinations(parts: &Parts, instance: &Instance) -> Vec<Move> {
    let Some(service) = parts.service_of(instance.volume) else { return Vec::new() };
    let view = parts.map_view();
    let volume = view.volume(&instance.volume).map(|listed| listed.spec.clone());
    let placement = parts.placement(instance.volume).filter(|p| p.holder == parts.me);
    let (Some(volume), Some(placement)) = (volume, placement) else { return Vec::new() };
    let others =
        placement.voters.voters.iter().copied().filter(|s| *s != parts.me && parts.lives(*s));
    if !placement.voters.is_quorum(&others.collect()) {
        return Vec::new();
    }
    let can_run = |s| service.engine.container().is_none() || has_docker(parts, s);
    let targets = placement.replicas.iter().copied();
    let mut targets: Vec<StoreId> =
        targets.filter(|s| *s != parts.me && parts.lives(*s) && can_run(*s)).collect();
    handover::freshest_first(parts, volume.id, &mut targets);
    let plan = |target| Move { service: service.clone(), volume: volume.clone(), target };
    targets.into_iter().map(plan).collect()
}

/// Whether it has ended.
async fn stop(parts: &Parts, instance: &Instance, hand: &Hand) -> bool {
    hand.grip();
    parts.proxy.hold(instance.service);
    parts.ready.forget(instance.service);
    let grace = parts.service_of(instance.volume).map_or(STOP_GRACE, |s| s.stop_grace);
    match parts.engine.stop(instance.service, grace.min(LONGEST_GRACE)).await {
        Ok(_) | Err(EngineError::NotHere { .. }) => true,
        Err(error) => {
            tracing::warn!(%error, "a service does not stop: the guard ends it with its lease");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_volume_is_taken_once_the_other_hand_opens() {
        let (hands, volume) = (Hands::new(Arc::default()), VolumeId::from_bytes([1; 16]));
        let other = hands.take(volume, "move a".to_owned(), BootTime::ZERO).expect("free");
        let opens = async {
            tokio::time::sleep(LOOK_EVERY * 3 / 2).await;
            drop(other);
        };
        let taken = in_hand(&hands, volume, "leave a", || BootTime::ZERO);
        let (_hand, ()) = tokio::join!(taken, opens);
        assert_eq!(hands.all()[0].text, "leave a");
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
