//! Has the target of a move fetch the image and create the container while the service still runs.

use std::time::Duration;

use super::Move;
use crate::agent::context::Context;
use crate::agent::context::rpc_client::{call_peer, is_unknown};
use crate::agent::rpc::Request;
use crate::api::ApiError;

/// An agent of an older version that does not know the question sees to the image when it takes over.
pub(super) async fn have_image(
    cx: &Context,
    plan: &Move,
    image: String,
    within: Duration,
) -> Result<(), ApiError> {
    let request = Request::HaveImage { volume: plan.volume.id, image };
    match call_peer(cx, plan.target, &request, within).await {
        Err(error) if !is_unknown(&error, "HaveImage") => Err(error),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Has the target make a container that starts at once. Without one the pause is longer, and that is all.
pub(super) async fn have_container(
    cx: &Context,
    plan: &Move,
    within: Duration,
) -> Result<(), ApiError> {
    let Some(epoch) = cx.holds(plan.volume.id) else { return Ok(()) };
    let request = Request::Prepare { volume: plan.volume.id, next: epoch.next() };
    if let Err(error) = call_peer(cx, plan.target, &request, within).await {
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
