//! The end of a move: the target still holds connections to ports that its services open late, and requests to a
//! server that is loading. This waits for them after all other requests have been released, so it lengthens no pause.

use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::capabilities::{Capability, lacks};
use flocker_agent::context::rpc_client::query_peer;
use flocker_agent::rpc::AddedRequest;
use flocker_api::{ApiError, Progress, StepState};
use flocker_base::BootTime;
use flocker_base::clock::millis;
use flocker_proxy::ProxyConfig;
use flocker_records::startup::{Startup, may_be_loading};
use tokio::sync::mpsc;

use super::Move;

const INTERVAL: Duration = Duration::from_millis(100);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// When the target has stopped holding requests because a server answered 503, if it has been seen to hold any.
pub(super) async fn until_loaded(cx: &Context, plan: &Move) -> Option<BootTime> {
    let may_load = cx.map_view().services_with(plan.volume.id).any(|it| may_be_loading(it));
    if !may_load || lacks(cx, plan.target, Capability::Keeping) {
        return None;
    }
    let request = AddedRequest::Loading(plan.volume.id);
    let deadline = cx.now() + ProxyConfig::default().max_hold;
    let mut has_held = false;
    while cx.now() < deadline {
        // Also at first: the released requests have to reach the server.
        tokio::time::sleep(INTERVAL).await;
        match query_peer::<Option<bool>>(cx, plan.target, &request, ANSWER_TIMEOUT).await {
            Some(Some(true)) => has_held = true,
            Some(None) => {}
            Some(Some(false)) | None => break,
        }
    }
    has_held.then(|| cx.now())
}

/// Fails once the connections that have waited since `held_at` do.
pub(super) async fn until_served(
    cx: &Context,
    plan: &Move,
    held_at: BootTime,
    (began, progress): (BootTime, &mpsc::Sender<Progress>),
) -> Result<(), ApiError> {
    let (view, volume) = (cx.map_view(), plan.volume.id);
    let has_ports =
        view.services_with(volume).any(|it| !Startup::of(&view, it.id).ports.is_empty());
    if !has_ports || lacks(cx, plan.target, Capability::HeldPorts) {
        return Ok(());
    }
    let tell = |state| {
        let (step, text) = ("ports".to_owned(), "waiting for ports that open late".to_owned());
        drop(progress.try_send(Progress {
            step,
            text,
            state,
            elapsed_ms: millis(cx.now() - began),
        }));
    };
    let (request, mut has_waited) = (AddedRequest::Awaited(volume), false);
    loop {
        let awaited = query_peer::<Vec<String>>(cx, plan.target, &request, ANSWER_TIMEOUT).await;
        if awaited.as_ref().is_some_and(Vec::is_empty) {
            if has_waited {
                tell(StepState::Done);
            }
            return Ok(());
        }
        if cx.now() >= held_at + ProxyConfig::default().max_hold {
            tell(StepState::Failed);
            let what = awaited.map_or_else(|| "the service".to_owned(), |all| all.join(", "));
            let (service, node) = (&plan.service.name, cx.name_of(plan.target));
            return Err(ApiError::internal(format!(
                "{what} did not become ready on {node} in time"
            ))
            .hint(format!(
                "the service stays on {node}; see why: flocker service logs {service}"
            )));
        }
        if !std::mem::replace(&mut has_waited, true) {
            tell(StepState::Started);
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
