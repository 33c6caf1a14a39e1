//! Follows an operation of an [`OperationLog`] to its end, on whichever node it runs.
//!
//! A local log announces its changes. Another node is polled, because its requests answer at once.

use std::time::Duration;

use flocker_api::{ApiError, ErrorCode, MoveReport, Progress, VolumeChanged};
use flocker_base::StoreId;
use tokio::sync::mpsc;

use super::Context;
use super::master_loss::{is_down, unless_down};
use super::rpc_client::{call_peer, unexpected_reply};
use crate::rpc::{Reply, Request};
use crate::state::operations::{OperationLog, Outcome};

const RPC_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between the first two requests to another node.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
/// How much longer than a lease the requests to a node may fail while it seems to be live.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(20);

/// The result of a kind of operation, with the messages that ask another node for it.
pub trait Followed: Clone + Send + 'static {
    /// What an error calls the operation.
    const NOUN: &'static str;
    /// The pause between two requests grows up to this.
    const MAX_PAUSE: Duration;

    fn request(operation: u64, from: u32) -> Request;
    fn read(reply: Reply) -> Result<(Vec<Progress>, Outcome<Self>), ApiError>;
}

impl Followed for MoveReport {
    const NOUN: &'static str = "move";
    const MAX_PAUSE: Duration = FIRST_PAUSE;

    fn request(operation: u64, from: u32) -> Request {
        Request::WatchMove { operation, from }
    }

    fn read(reply: Reply) -> Result<(Vec<Progress>, Outcome<Self>), ApiError> {
        match reply {
            Reply::Progress { lines, outcome } => Ok((lines, outcome)),
            other => Err(unexpected_reply(&other)),
        }
    }
}

impl Followed for VolumeChanged {
    const NOUN: &'static str = "operation";
    /// These can take hours.
    const MAX_PAUSE: Duration = Duration::from_secs(1);

    fn request(operation: u64, from: u32) -> Request {
        Request::WatchOrder { operation, from }
    }

    fn read(reply: Reply) -> Result<(Vec<Progress>, Outcome<Self>), ApiError> {
        match reply {
            Reply::OrderProgress { lines, outcome } => Ok((lines, outcome)),
            other => Err(unexpected_reply(&other)),
        }
    }
}

/// Passes on the steps of an operation on `node`, and returns its outcome. `log` has this node's operations.
pub async fn follow<T: Followed>(
    cx: &Context,
    log: &OperationLog<T>,
    node: StoreId,
    operation: u64,
    progress: &mpsc::Sender<Progress>,
) -> Result<T, ApiError> {
    let mut changes = log.changes();
    let mut from = 0_u32;
    let mut failing_since = None;
    let mut pause = FIRST_PAUSE;
    loop {
        let (lines, outcome) = if node == cx.me {
            let unknown = || ApiError::not_found(format!("no such {}", T::NOUN));
            log.watch(operation, from).ok_or_else(unknown)?
        } else {
            let request = T::request(operation, from);
            match unless_down(cx, node, Box::pin(call_peer(cx, node, &request, RPC_TIMEOUT))).await
            {
                Ok(reply) => {
                    failing_since = None;
                    T::read(reply)?
                }
                // That code would say that nothing has changed.
                Err(error) if error.code == ErrorCode::NotFound => {
                    return Err(unknown_outcome::<T>(cx, node, "has restarted"));
                }
                Err(error) => {
                    let since = *failing_since.get_or_insert_with(|| cx.now());
                    let silence = cx.now().saturating_since(since);
                    if is_down(cx, node) || silence >= cx.node.lease + SILENCE_TIMEOUT {
                        tracing::debug!(%node, %error, "cannot follow an operation");
                        return Err(unknown_outcome::<T>(cx, node, "has stopped responding"));
                    }
                    (Vec::new(), None)
                }
            }
        };
        from = from.saturating_add(u32::try_from(lines.len()).unwrap_or(u32::MAX));
        for line in lines {
            // A caller that is slow or gone misses lines.
            drop(progress.try_send(line));
        }
        if let Some(outcome) = outcome {
            return outcome;
        }
        if node == cx.me {
            changes.changed().await;
        } else {
            tokio::time::sleep(pause).await;
            pause = (pause * 9 / 8).min(T::MAX_PAUSE);
        }
    }
}

fn unknown_outcome<T: Followed>(cx: &Context, node: StoreId, event: &str) -> ApiError {
    let node = cx.name_of(node);
    let text = format!("{node} {event} during the {}, which may have had its effect", T::NOUN);
    ApiError::internal(text).hint("see flocker status")
}
