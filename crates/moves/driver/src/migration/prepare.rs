//! Has the target of a move fetch the image and create the container while the service still runs.

use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::context::rpc_client::call_peer;
use flocker_agent::rpc::{Reply, Request};
use flocker_api::ApiError;
use flocker_base::StoreId;
use flocker_gossip::membership::View;

use super::Move;

/// Sends a request that may be repeated. A call to an agent that restarts meanwhile would get neither an answer nor
/// an error before its deadline, so it is sent again.
async fn ask(
    cx: &Context,
    target: StoreId,
    request: &Request,
    within: Duration,
) -> Result<Reply, ApiError> {
    let deadline = cx.now() + within;
    repeat_after_restarts(cx, target, || {
        call_peer(cx, target, request, deadline.saturating_since(cx.now()))
    })
    .await
}

pub async fn repeat_after_restarts<F: Future>(
    cx: &Context,
    node: StoreId,
    call: impl Fn() -> F,
) -> F::Output {
    let mut members = cx.members.clone();
    let incarnation = |view: &View| view.nodes.get(&node).map(|it| it.incarnation);
    loop {
        let before = incarnation(&members.borrow());
        let restarted = async { members.wait_for(|it| incarnation(it) > before).await.is_ok() };
        tokio::select! {
            outcome = call() => return outcome,
            true = restarted => {}
        }
    }
}

/// An agent of an older version that does not know the question sees to the image when it takes over.
pub(super) async fn have_image(
    cx: &Context,
    plan: &Move,
    image: String,
    within: Duration,
) -> Result<(), ApiError> {
    let request = Request::HaveImage { volume: plan.volume.id, image };
    ask(cx, plan.target, &request, within).await.map(drop)
}

/// Has the target make a container that starts at once. Without one the pause is longer, and that is all.
pub(super) async fn have_container(
    cx: &Context,
    plan: &Move,
    within: Duration,
) -> Result<(), ApiError> {
    let Some(epoch) = cx.holds(plan.volume.id) else { return Ok(()) };
    let request = Request::Prepare { volume: plan.volume.id, next: epoch.next() };
    if let Err(error) = ask(cx, plan.target, &request, within).await {
        let to = cx.name_of(plan.target);
        tracing::info!(
            %error,
            service = %plan.service.name,
            %to,
            "cannot create the container on the target node in advance"
        );
    }
    Ok(())
}
