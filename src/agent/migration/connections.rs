//! What a move does about open connections besides draining them: it waits for long requests before it
//! holds new ones, and reports the database sessions that it carried.

use std::pin::pin;
use std::time::Duration;

use flocker_base::{ServiceId, VolumeId};
use flocker_model::DrainOptions;
use futures_util::future::join_all;

use super::Steps;
use crate::agent::context::Context;
use crate::api::{ApiError, StepState};

/// A shorter wait is not shown as a step.
const SHOWN_AFTER: Duration = Duration::from_millis(500);
/// The most that overlapping long requests add to a drain. Others are held meanwhile, for at most 30 s.
const MAX_EXTENSION: Duration = Duration::from_secs(15);

/// The services of a volume, and how long each wants its long requests waited for.
fn timeouts(cx: &Context, volume: VolumeId) -> Vec<(ServiceId, Duration)> {
    let view = cx.map_view();
    let services = view.services_with(volume).map(|service| {
        let options = service.spec.engine.container().map(|it| &it.options.drain);
        (service.spec.id, options.map_or(DrainOptions::DEFAULT_TIMEOUT, DrainOptions::timeout))
    });
    services.collect()
}

/// Waits for the long requests in flight while new ones are still served. Returns how much longer the drain may
/// take because such requests keep overlapping.
pub(super) async fn await_long_requests(
    steps: &Steps<'_>,
    volume: VolumeId,
) -> Result<Duration, ApiError> {
    let proxy = &steps.cx.proxy;
    let each = timeouts(steps.cx, volume).into_iter();
    let mut waiting = pin!(join_all(each.map(|(id, limit)| proxy.await_long_requests(id, limit))));
    let overlaps = match tokio::time::timeout(SHOWN_AFTER, &mut waiting).await {
        Ok(overlaps) => overlaps,
        Err(_late) => {
            steps.run("wait", "waiting for long requests", async { Ok(waiting.await) }).await?
        }
    };
    Ok(overlaps.into_iter().flatten().max().unwrap_or_default().min(MAX_EXTENSION))
}

/// How many sessions of a volume's services this node's drains have carried so far.
pub(super) fn carried(cx: &Context, volume: VolumeId) -> usize {
    timeouts(cx, volume).into_iter().map(|(id, _)| cx.proxy.sessions_carried(id)).sum()
}

/// Reports the sessions that were carried since [`carried`] returned `before`.
pub(super) fn report_carried(steps: &Steps<'_>, volume: VolumeId, before: usize) {
    let text = match carried(steps.cx, volume).saturating_sub(before) {
        0 => return,
        1 => "keeping 1 client connection open".to_owned(),
        count => format!("keeping {count} client connections open"),
    };
    for state in [StepState::Started, StepState::Done] {
        steps.tell("sessions", &text, state);
    }
}
