//! The target's part in undoing a move: a service that ran where it came from, and fails here before it has answered once,
//! goes back with all that it wrote meanwhile. One that is merely slow to start stays.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flocker_base::{ServiceId, StoreId, VolumeId};
use flocker_gossip::model::ServiceSpec;
use tokio::sync::oneshot;

use crate::agent::context::Parts;
use crate::agent::volume::handover::{self, TAKEOVER_DEADLINE, would_lead};
use crate::api::{ApiError, ErrorCode};
use crate::engine::EngineError;

/// One step that fails may be chance. A process that ends counts, and so does the wait for its answer.
const FAILURES: u64 = 2;
/// Time for the other node to take it back. Meanwhile the service is not tried here.
const TAKEN_WITHIN: Duration = Duration::from_secs(5);
/// The pause between two attempts to give it back.
const AGAIN: Duration = Duration::from_millis(100);

/// Watches the start of what comes with a volume from another node. The answer comes only if it is given back, and before
/// that is done: the other node leaves the volume alone for as long as it waits for one.
pub(crate) fn begin(
    parts: &Arc<Parts>,
    volume: VolumeId,
    from: StoreId,
) -> oneshot::Receiver<ApiError> {
    let (tell, told) = oneshot::channel();
    let Some(service) = parts.wanted_with(volume) else { return told };
    let before = parts.ready.failures(service.id);
    let watching = Arc::clone(parts);
    parts.moves.tasks.spawn(async move {
        let parts = &watching;
        let Some(why) = until_failed(parts, volume, service.id, before).await else { return };
        if let Err(error) = would_lead(parts, from).await {
            return tracing::warn!(%error, service = %service.name, "what does not start here stays here");
        }
        let text = format!("{} does not start on {}: {why}", service.name, parts.name);
        let hint = format!("see why: flocker service logs {}", service.name);
        let _waits_no_longer = tell.send(ApiError::new(ErrorCode::CannotPlace, &text).hint(hint));
        parts.events.add(parts.clock.wall(), "move.undone", service.name.as_str(), text);
        if let Err(error) = give_back(parts, volume, &service, from).await {
            tracing::warn!(%error, service = %service.name, "what does not start here stays here");
        }
    });
    told
}

/// Why the service fails, once it has. Nothing once it answers, is not this node's to start, or the move is over.
async fn until_failed(
    parts: &Parts,
    volume: VolumeId,
    service: ServiceId,
    before: u64,
) -> Option<String> {
    let (began, mut led) = (parts.now(), None);
    let mut passed = parts.passed.subscribe();
    while parts.serves(volume).is_none() && !parts.leaving.load(Ordering::Relaxed) {
        let holds = parts.holds(volume);
        led = led.or(holds);
        if holds != led || parts.now() - began > TAKEOVER_DEADLINE {
            break;
        }
        // A copy that can't be made writable has nothing to send back: it is given up as any other is.
        let is_writable = led.is_some() && parts.promoted.epoch(volume) == led;
        if is_writable && parts.ready.failures(service) >= before + FAILURES {
            let newest = parts.events.failures_of(service).into_iter().next();
            return Some(newest.map(|failure| failure.text).unwrap_or_default());
        }
        passed.changed().await.ok()?;
    }
    None
}

async fn give_back(
    parts: &Parts,
    volume: VolumeId,
    service: &ServiceSpec,
    to: StoreId,
) -> Result<(), ApiError> {
    let text = format!("give {} back to {}", service.name, parts.name_of(to));
    let hand = parts.hands.take(volume, text, parts.now());
    let hand = hand.map_err(|other| ApiError::new(ErrorCode::Busy, other.text))?;
    hand.grip();
    parts.settled(volume).await;
    let spec = parts.map_view().volume(&volume).map(|listed| listed.spec.clone());
    let (Some(spec), Some(epoch), None) = (spec, parts.holds(volume), parts.serves(volume)) else {
        return Ok(());
    };
    parts.ready.forget(service.id);
    match parts.engine.stop(service.id, service.stop_grace).await {
        Ok(_) | Err(EngineError::NotHere { .. }) => {}
        Err(error) => return Err(ApiError::internal(error.to_string())),
    }
    // The other node takes nothing before it has made its own copy a replica.
    let began = parts.now();
    loop {
        let given = handover::hand_on(parts, &spec, epoch, vec![to]).await;
        if given.is_ok() || parts.holds(volume) != Some(epoch) || parts.now() - began > TAKEN_WITHIN
        {
            return given.map(drop);
        }
        tokio::time::sleep(AGAIN).await;
    }
}
