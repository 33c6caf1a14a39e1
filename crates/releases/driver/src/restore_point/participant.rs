//! A master's side of a round: answers the coordinator, and takes the snapshots of its volumes concurrently.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::rpc::{Capture, RoundReply, RoundStep};
use flocker_agent::service::saving;
use flocker_agent::service::updates::keep_snapshots;
use flocker_base::sync::locked;
use flocker_base::{Head, VolumeId};
use flocker_releases_core::restore_points::pins::RECORD_TIMEOUT;
use flocker_replicate::{Guid, Quiesce, ReplicateError, VolumeProgress};
use tokio::time::timeout;

use super::pause::{Pause, steady_epoch};
use crate::context::ReleaseContext;
use crate::restore_point::local::SharedRound;
use crate::restore_point::round::{Barrier, Event, Exclusion};

/// How long a request waits for its step.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a result waits for the replicas. Slower ones get the snapshot later.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(2);
/// The most snapshots in progress. Each takes one of the runtime's 512 blocking threads.
const MAX_VOLUMES: usize = 256;
const MAX_ROUNDS: usize = 4096;

pub async fn answer(cx: &Arc<ReleaseContext>, id: Guid, step: RoundStep) -> RoundReply {
    let Some(round) = find_or_begin(cx, id, &step) else { return RoundReply::Refused };
    match step {
        RoundStep::Prepare(volumes) => {
            round.step(Event::Prepare);
            // The last snapshot of a move must not wait for this round.
            for volume in volumes.into_iter().filter(|volume| steady_epoch(cx, *volume).is_none()) {
                round.step(Event::Excluded(volume, Exclusion::Moving));
            }
            let prepared = timeout(ANSWER_TIMEOUT, round.until(Barrier::AllPrepared)).await;
            prepared.map_or(RoundReply::Pending, |()| RoundReply::Done)
        }
        RoundStep::Freeze => {
            round.step(Event::Freeze);
            let _in_time = timeout(ANSWER_TIMEOUT, round.until(Barrier::AllFrozen)).await;
            round.step(Event::Answered);
            RoundReply::Done
        }
        RoundStep::Thaw => {
            round.step(Event::Thaw);
            let mut captures = round.captures.subscribe();
            drop(
                timeout(ANSWER_TIMEOUT, captures.wait_for(|all| all.values().all(Option::is_some)))
                    .await,
            );
            let all = captures.borrow().clone().into_iter();
            let all: Option<Vec<_>> =
                all.map(|(volume, capture)| Some((volume, capture?))).collect();
            all.map_or(RoundReply::Pending, RoundReply::Captured)
        }
    }
}

fn find_or_begin(cx: &Arc<ReleaseContext>, id: Guid, step: &RoundStep) -> Option<Arc<SharedRound>> {
    let mut rounds = locked(&cx.restore_points.rounds);
    let (None, RoundStep::Prepare(volumes)) = (rounds.get(&id), step) else {
        return rounds.get(&id).cloned();
    };
    rounds.retain(|_, round| {
        cx.now() < round.began + RECORD_TIMEOUT || !unfinished(round).is_empty()
    });
    let busy: Vec<_> = rounds.values().flat_map(|round| unfinished(round)).collect();
    if rounds.len() >= MAX_ROUNDS || busy.len() + volumes.len() > MAX_VOLUMES {
        return None;
    }
    let round = Arc::new(SharedRound::new(Arc::clone(&cx.clock), volumes));
    for volume in unfinished(&round) {
        // Two rounds that waited for each other's volumes would deadlock.
        let is_taken = busy.contains(&volume);
        let part = take_part(Arc::clone(cx), Arc::clone(&round), volume, is_taken);
        cx.tasks.spawn(Box::pin(part));
    }
    rounds.insert(id, Arc::clone(&round));
    Some(round)
}

fn unfinished(round: &SharedRound) -> Vec<VolumeId> {
    let captures = round.captures.borrow();
    captures.iter().filter(|(_, capture)| capture.is_none()).map(|(volume, _)| *volume).collect()
}

async fn take_part(cx: Arc<Context>, round: Arc<SharedRound>, volume: VolumeId, is_taken: bool) {
    let capture = if is_taken {
        Capture::transient(Exclusion::Rival)
    } else {
        let saved = Box::pin(saving::save(&cx, volume)).await;
        let capture = capture(&cx, &round, volume).await;
        let unsaved = saved.err().map(|error| error.consequence());
        Capture { fault: capture.fault.or(unsaved), ..capture }
    };
    if capture.fault.is_some() {
        round.step(Event::Excluded(volume, Exclusion::NotFrozen));
    }
    round.captures.send_modify(|all| drop(all.insert(volume, Some(capture))));
}

async fn capture(cx: &Arc<Context>, round: &Arc<SharedRound>, volume: VolumeId) -> Capture {
    let Some(pause) = Pause::new(cx, round, volume).map(Arc::new) else {
        return Capture::transient(Exclusion::Moving);
    };
    let quiesce: Arc<dyn Quiesce> = pause.clone();
    let taken = tokio::select! {
        biased;
        taken = cx.replicator.snapshot_with(volume, quiesce) => taken,
        never = pause.enforce_limit() => match never {},
    };
    let length = pause.length();
    let pause_us = u64::try_from(length.unwrap_or_default().as_micros()).unwrap_or(u64::MAX);
    if pause.has_expired() {
        // Another round would only pause the writers again.
        return Capture { pause_us, ..Capture::failed(Exclusion::Expired) };
    }
    let snapshot = match taken {
        Ok(Some(snapshot)) => snapshot,
        Ok(None) | Err(ReplicateError::NotMaster(_)) => {
            return Capture::transient(Exclusion::Moving);
        }
        Err(error) => return Capture::failed(error),
    };
    // Replication skips a snapshot that has a successor, unless it is kept.
    locked(&cx.volumes.pins).add((volume, snapshot.guid), cx.now());
    keep_snapshots(cx, &cx.map_view());
    let exclusion = round.exclusion(volume).or(length.is_none().then_some(Exclusion::NotFrozen));
    if exclusion.is_none() {
        until_replicated(cx, volume, snapshot.head).await;
    }
    Capture {
        snapshot: Some(snapshot.guid),
        pause_us,
        ..exclusion.map(Capture::transient).unwrap_or_default()
    }
}

async fn until_replicated(cx: &Context, volume: VolumeId, head: Head) {
    let is_replicated = |all: &Arc<BTreeMap<VolumeId, VolumeProgress>>| {
        let mut replicas = all.get(&volume).into_iter().flat_map(|progress| &progress.replicas);
        replicas.all(|(node, replica)| replica.acked >= Some(head) || !cx.is_live(*node))
    };
    let mut progress = cx.replicator.progress();
    drop(timeout(REPLICA_TIMEOUT, progress.wait_for(is_replicated)).await);
}
