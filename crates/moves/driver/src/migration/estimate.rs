//! Estimates how long a move would pause a service, by timing a replication round to the target and
//! using the service's last start time.

use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::volume::handover::bring_up_to_date;
use flocker_api::{ApiError, Forecast};
use flocker_base::VolumeId;
use flocker_base::clock::millis;
use flocker_proxy::ProxyConfig;
use flocker_records::startup::Startup;

use super::Move;

/// Time for a copy to catch up, and again for the little that has changed meanwhile.
const ROUND_DEADLINE: Duration = Duration::from_secs(4);
/// Time for another node to answer.
pub const ANSWER_DEADLINE: Duration = Duration::from_secs(10);

pub async fn forecast(cx: &Context, plan: &Move) -> Result<Forecast, ApiError> {
    Box::pin(super::pinned::check_move(cx, plan)).await?;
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

/// How long the slowest service of a volume has last taken to start, on any node.
fn start_time(cx: &Context, volume: VolumeId) -> Option<Duration> {
    let view = cx.map_view();
    let time = |id| Startup::of(&view, id).time().or_else(|| cx.services.readiness.took(id));
    cx.services_of(volume).iter().filter(|it| !it.options().job).filter_map(|it| time(it.id)).max()
}

/// A warning if a start is likely to outlast the time for which requests are held.
pub(super) fn slow_start(cx: &Context, volume: VolumeId) -> Option<String> {
    let hold = ProxyConfig::default().max_hold;
    let seconds = start_time(cx, volume).filter(|time| *time >= hold)?.as_secs();
    Some(format!(
        "its last start took {seconds} s, and requests are held for {} s: some are likely to fail",
        hold.as_secs()
    ))
}

/// How long it takes to snapshot and send what changes within a moment.
async fn last_snapshot(cx: &Context, plan: &Move) -> Option<Duration> {
    let round = || bring_up_to_date(cx, &plan.volume, plan.target, ROUND_DEADLINE);
    round().await.ok()?;
    let began = cx.clock.boot();
    round().await.ok()?;
    Some(cx.clock.boot() - began)
}
