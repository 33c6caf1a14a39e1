//! Estimates how long a move would pause a service, by timing a replication round to the target and
//! using the service's last start time.

use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::service::local_data::carrier;
use flocker_agent::service::startup;
use flocker_agent::volume::handover::bring_up_to_date;
use flocker_api::{ApiError, Forecast, PlannedMove};
use flocker_base::VolumeId;
use flocker_base::clock::millis;

use super::Move;

/// Time for a copy to catch up, and again for the little that has changed meanwhile.
const ROUND_DEADLINE: Duration = Duration::from_secs(4);
/// Time for another node to answer.
pub const ANSWER_DEADLINE: Duration = Duration::from_secs(10);

pub async fn forecast(cx: &Context, plan: &Move) -> Result<Forecast, ApiError> {
    Box::pin(super::pinned::check_move(cx, plan)).await?;
    Box::pin(carrier::check(cx, plan.volume.id)).await?;
    let Move { service, volume, target } = plan;
    let copies = cx.placement(volume.id).map(|it| it.replicas);
    let has_copy = copies.as_ref().unwrap_or(&volume.birth.replicas).contains(target);
    let last = if has_copy { last_snapshot(cx, plan).await } else { None };
    let start = start_time(cx, volume.id);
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

/// How long the slowest service of a volume has last taken to start.
fn start_time(cx: &Context, volume: VolumeId) -> Option<Duration> {
    cx.services_of(volume).iter().filter_map(|service| startup::start_time(cx, service)).max()
}

/// A warning for each service of a volume whose start is likely to outlast the time for which requests are held.
pub(crate) fn slow_starts(cx: &Context, volume: VolumeId) -> Vec<String> {
    cx.services_of(volume).iter().filter_map(|service| startup::slow_start(cx, service)).collect()
}

/// The same for a move that is named after one of its services.
pub(crate) fn slow_starts_in(cx: &Context, planned: &PlannedMove) -> Vec<String> {
    let volume = cx.map_view().service_named(&planned.name).and_then(|it| it.spec.volume_id());
    volume.map(|volume| slow_starts(cx, volume)).unwrap_or_default()
}

/// How long it takes to snapshot and send what changes within a moment.
async fn last_snapshot(cx: &Context, plan: &Move) -> Option<Duration> {
    let round = || bring_up_to_date(cx, &plan.volume, plan.target, ROUND_DEADLINE);
    round().await.ok()?;
    let began = cx.clock.boot();
    round().await.ok()?;
    Some(cx.clock.boot() - began)
}
