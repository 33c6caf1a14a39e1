//! Stops a drained service for a move, without waiting for its engine to clean up.

use std::time::Duration;

use flocker_agent::context::{Context, primaries, sessions};
use flocker_agent::service::tasks;
use flocker_agent::state::gate::Permit;
use flocker_agent::volume::services;
use flocker_api::ApiError;
use flocker_base::ServiceId;
use flocker_engine::EngineError;
use flocker_protocol::config::LONGEST_GRACE;
use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, join_all};

use super::name_of;

/// Time for the engine to clear up after a service of which nothing runs any more.
const CLEARING_LIMIT: Duration = Duration::from_secs(2);

/// What is left to do after a service's end, by its engine alone. Nobody waits for it but who is to start it here.
pub(super) type Clearing = (ServiceId, BoxFuture<'static, Result<(), EngineError>>);

pub(super) async fn until_cleared(cx: &Context, all: Vec<Clearing>) {
    let one = async |(service, clearing): Clearing| {
        let ended = match tokio::time::timeout(CLEARING_LIMIT, clearing).await {
            Ok(ended) => ended,
            // The guard holds still what has no lease any more, and it could not end by itself.
            Err(_late) => cx.engine.kill(service).await.map(drop),
        };
        if let Err(error) = ended {
            tracing::warn!(%error, %service, "cannot clean up the moved service on this node");
        }
    };
    let mut each = Vec::new();
    for clearing in all {
        each.push(one(clearing).boxed());
    }
    join_all(each).await;
}

/// Returns once nothing of it can run: Docker then has much to do that no request need wait for.
/// Also returns how many sessions that has ended.
pub(super) async fn stop(
    cx: &Context,
    id: ServiceId,
    is_leaving: bool,
    permit: &Permit,
) -> (Result<Option<Clearing>, ApiError>, usize) {
    primaries::withdraw(cx, id).await;
    tasks::release(cx, id).await;
    let longest = if is_leaving { LONGEST_GRACE } else { Duration::MAX };
    let grace = services::grace(cx, id).min(longest);
    sessions::watch_stop(cx, (id, grace), stop_within(cx, id, grace, permit.clone())).await
}

async fn stop_within(
    cx: &Context,
    id: ServiceId,
    grace: Duration,
    permit: Permit,
) -> Result<Option<Clearing>, ApiError> {
    cx.services.readiness.forget(id);
    cx.network.wake();
    let engine = cx.engine.clone();
    let mut stopping = async move { engine.stop(id, grace, &permit).await.map(drop) }.boxed();
    let stopped = tokio::select! {
        biased;
        stopped = &mut stopping => Some(stopped),
        () = cx.engine.until_still(id) => None,
    };
    cx.refresh_routes();
    match stopped {
        None => Ok(Some((id, stopping))),
        Some(Err(EngineError::NotHere { .. })) if !is_alone_and_due(cx, id) => Ok(None),
        Some(Err(error)) => {
            Err(ApiError::internal(format!("cannot stop {}: {error}", name_of(cx, id))))
        }
        Some(Ok(())) => Ok(None),
    }
}

/// Whether a service is its volume's only one and should be running: a move of one that is not would fail
/// at its target.
fn is_alone_and_due(cx: &Context, service: ServiceId) -> bool {
    let volume = cx.map_view().service(&service).and_then(|it| it.spec.volume_id());
    volume.is_some_and(|volume| matches!(&cx.services_of(volume)[..], [only] if cx.is_active(only)))
}
