//! The target's part in undoing a move. A service that fails here before it has become ready goes
//! back, with everything that it wrote. One that is only slow to start stays.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::state::events::About;
use flocker_agent::state::gate::{Permit, Unconditional};
use flocker_agent::volume::eligibility::check_can_lead;
use flocker_agent::volume::handover::{self, TAKEOVER_DEADLINE};
use flocker_agent::volume::services;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{StoreId, VolumeId};
use flocker_engine::EngineError;
use flocker_gossip::model::ServiceSpec;
use tokio::sync::oneshot;

/// One step that fails may be chance. A process that ends counts, and so does the wait for its answer.
const FAILURES: u64 = 2;
/// Time for the other node to take it back. Meanwhile the service is not tried here.
const MOVE_BACK_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two attempts to give it back.
const AGAIN: Duration = Duration::from_millis(100);

/// Watches the start of what comes with a volume from another node. The answer comes only if it is given back, and before
/// that is done: the other node leaves the volume alone for as long as it waits for one.
pub fn begin(cx: &Arc<Context>, volume: VolumeId, from: StoreId) -> oneshot::Receiver<ApiError> {
    let (tell, told) = oneshot::channel();
    let with_failures =
        |service: ServiceSpec| (cx.services.readiness.failures(service.id), service);
    let before: Vec<_> = cx.active_with(volume).into_iter().map(with_failures).collect();
    if before.is_empty() {
        return told;
    }
    let watching = Arc::clone(cx);
    cx.tasks.spawn(async move {
        let cx = &watching;
        let Some((service, why)) = until_failed(cx, volume, &before).await else { return };
        if let Err(error) = check_can_lead(cx, volume, from).await {
            return tracing::warn!(
                %error,
                service = %service.name,
                "cannot move back a service that failed to start here"
            );
        }
        let text = format!("{} failed to start on {}: {why}", service.name, cx.name);
        let hint = format!("see why: flocker service logs {}", service.name);
        let _waits_no_longer = tell.send(ApiError::new(ErrorCode::CannotPlace, &text).hint(hint));
        cx.events.add(cx.clock.wall(), "move.undone", About::Service(service.name.as_str()), text);
        if let Err(error) = give_back(cx, volume, service, from).await {
            tracing::warn!(
                %error,
                service = %service.name,
                "cannot move back a service that failed to start here"
            );
        }
    });
    told
}

/// The service that fails, and why, once one has. `before` has each one's earlier failures. Nothing once all
/// answer, are not this node's to start, or the move is over.
async fn until_failed<'a>(
    cx: &Context,
    volume: VolumeId,
    before: &'a [(u64, ServiceSpec)],
) -> Option<(&'a ServiceSpec, String)> {
    let began = cx.now();
    let mut led = None;
    let mut changes = cx.local_changes();
    while cx.serves(volume).is_none() && !cx.shutting_down.load(Ordering::Relaxed) {
        let holds = cx.holds(volume);
        led = led.or(holds);
        if holds != led || cx.now() - began > TAKEOVER_DEADLINE {
            break;
        }
        // A copy that can't be made writable has nothing to send back: it is given up as any other is.
        let is_writable = led.is_some() && cx.writable_epoch(volume) == led;
        let failing = before
            .iter()
            .find(|(before, it)| cx.services.readiness.failures(it.id) >= before + FAILURES);
        if let Some((_, service)) = failing.filter(|_| is_writable) {
            let newest = cx.events.failures_of(service.id).into_iter().next();
            return Some((service, newest.map(|failure| failure.text).unwrap_or_default()));
        }
        changes.changed().await;
    }
    None
}

async fn give_back(
    cx: &Context,
    volume: VolumeId,
    service: &ServiceSpec,
    to: StoreId,
) -> Result<(), ApiError> {
    let text = format!("move {} back to {}", service.name, cx.name_of(to));
    let lock = cx.volumes.locks.acquire(volume, text, cx.now())?;
    lock.pause_reconcile();
    cx.settled(volume).await;
    let spec = cx.map_view().volume(&volume).map(|listed| listed.spec.clone());
    let (Some(spec), Some(epoch), None) = (spec, cx.holds(volume), cx.serves(volume)) else {
        return Ok(());
    };
    let permit = Permit::always(Unconditional::MoveBack);
    for id in services::stop_order(cx, volume).concat() {
        cx.services.readiness.forget(id);
        match cx.engine.stop(id, services::grace(cx, id), &permit).await {
            Ok(_) | Err(EngineError::NotHere { .. }) => {}
            Err(error) => return Err(ApiError::internal(error.to_string())),
        }
    }
    // The other node takes nothing before it has made its own copy a replica.
    let began = cx.now();
    loop {
        let given = handover::transfer_to_any(cx, &spec, epoch, vec![to]).await;
        if given.is_ok() || cx.holds(volume) != Some(epoch) || cx.now() - began > MOVE_BACK_TIMEOUT
        {
            return given.map(drop);
        }
        tokio::time::sleep(AGAIN).await;
    }
}
