//! Calls another agent over the control port and turns a refusal into an error.

use std::time::Duration;

use flocker_api::ApiError;
use flocker_base::StoreId;
use flocker_gossip::control::Kind;
use flocker_placement::takeover::NodeCondition;

use super::Context;
use super::nodes::is_old_release;
use crate::rpc::{self, Reply, Request};

/// Asks another agent, and makes its refusal ours.
pub async fn call_peer(
    cx: &Context,
    to: StoreId,
    request: &(impl serde::Serialize + Sync),
    deadline: Duration,
) -> Result<Reply, ApiError> {
    let bytes = rpc::encode(request).map_err(|e| ApiError::internal(e.to_string()))?;
    let answer = cx.wire.call(to, Kind::Agent, bytes, deadline).await.map_err(|e| {
        ApiError::internal(format!("node {} is not responding: {e}", cx.name_of(to)))
            .hint("see which nodes are up: flocker status")
    })?;
    match rpc::decode(&answer) {
        Ok(Reply::Refused(error)) => Err(error),
        Ok(reply) => Ok(reply),
        Err(e) => {
            Err(ApiError::internal(format!("invalid response from node {}: {e}", cx.name_of(to))))
        }
    }
}

/// Sends a request that is answered with its own type. `None` if no such answer comes.
pub async fn query_peer<T: serde::de::DeserializeOwned>(
    cx: &Context,
    to: StoreId,
    request: &rpc::AddedRequest,
    deadline: Duration,
) -> Option<T> {
    let bytes = rpc::encode(request).ok()?;
    rpc::decode(&cx.wire.call(to, Kind::Agent, bytes, deadline).await.ok()?).ok()
}

/// A peer's condition; `None` if it does not answer. An older agent that answers counts as healthy.
pub async fn condition_of(
    cx: &Context,
    peer: StoreId,
    deadline: Duration,
) -> Option<NodeCondition> {
    // Release 0.1 would log a warning for each request that it does not know.
    let request = if is_old_release(cx, peer) { Request::Clock } else { Request::Condition };
    match call_peer(cx, peer, &request, deadline).await {
        Ok(Reply::Condition(condition)) => Some(condition),
        Ok(_) => Some(NodeCondition::default()),
        Err(_) => None,
    }
}

pub fn unexpected_reply(reply: &Reply) -> ApiError {
    ApiError::internal(format!("unexpected response: {reply:?}"))
        .hint("check that all nodes run the same version: flocker status")
}
