//! Estimates how long a move would pause a service, by timing a replication round to the target and
//! using the service's last start time.

use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::volume::handover::bring_up_to_date;
use flocker_api::{ApiError, Forecast};
use flocker_base::clock::millis;

use super::Move;

/// Time for a copy to catch up, and again for the little that has changed meanwhile.
const ROUND_DEADLINE: Duration = Duration::from_secs(4);
/// Time for another node to answer.
pub const ANSWER_DEADLINE: Duration = Duration::from_secs(10);

pub async fn forecast(cx: &Context, plan: &Move) -> Result<Forecast, ApiError> {
    let Move { service, volume, target } = plan;
    let copies = cx.placement(volume.id).map(|it| it.replicas);
    let has_copy = copies.as_ref().unwrap_or(&volume.birth.replicas).contains(target);
    let last = if has_copy { last_snapshot(cx, plan).await } else { None };
    let all = cx.services_of(volume.id);
    let start = all.iter().filter_map(|it| cx.services.readiness.took(it.id)).max();
    Ok(Forecast {
        service: service.name.clone(),
        from: cx.name.clone(),
        to: cx.name_of(*target),
        has_copy,
        last_snapshot_ms: last.map(millis),
        start_ms: start.map(millis),
        stop_within_ms: millis(super::evacuate::longest_stop(cx, volume.id, Duration::MAX)),
    })
}

/// How long it takes to snapshot and send what changes within a moment.
async fn last_snapshot(cx: &Context, plan: &Move) -> Option<Duration> {
    let round = || bring_up_to_date(cx, &plan.volume, plan.target, ROUND_DEADLINE);
    round().await.ok()?;
    let began = cx.clock.boot();
    round().await.ok()?;
    Some(cx.clock.boot() - began)
}
