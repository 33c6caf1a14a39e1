//! Confirms that a volume which was set back is replicated, so that no failover brings its replaced data back.

use std::sync::Arc;
use std::time::Duration;

use flocker_agent::catalog::inventory;
use flocker_agent::context::master_loss::{is_down, unless_down};
use flocker_agent::context::rpc_client::call_peer;
use flocker_agent::context::{Context, lookup};
use flocker_agent::rpc::Request;
use flocker_agent::service::progress;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::{StoreId, VolumeId};
use tokio::time::{sleep, timeout};

/// How long a way back waits for a replica.
pub const CONFIRM_TIMEOUT: Duration = Duration::from_secs(300);
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Waits until a replica has the master's data, unless all are down. Returns a warning for each that lacks it.
/// Fails if the volume has left `master`, which has set it back.
pub async fn confirm(
    cx: &Arc<Context>,
    volume: VolumeId,
    master: StoreId,
    within: Duration,
) -> Result<Vec<String>, ApiError> {
    let deadline = cx.now() + within;
    loop {
        // What counts is which nodes have the data afterwards.
        timeout(within.min(SEND_TIMEOUT), send(cx, volume, master)).await.ok();
        let (mut catalog, _) = inventory::gather(cx, volume).await;
        let holders = catalog.line.pop().map(|newest| newest.nodes).unwrap_or_default();
        if lookup::master(cx, volume)? != master {
            let text = format!("volume {volume} has left {master}, and may have its replaced data");
            return Err(ApiError::new(ErrorCode::Fenced, text));
        }
        let mut behind = cx.placement(volume).map(|own| own.replicas).unwrap_or_default();
        behind.retain(|node| !holders.contains(node));
        // A master that is cut off finds its replicas down too, but does not outlast its lease.
        if holders.contains(&master)
            && (holders.len() > 1 || behind.iter().all(|node| is_down(cx, *node)))
        {
            let warning = |node| {
                cx.with_names(&format!(
                "{node} still has the replaced data of volume {volume}, which a failover to it would bring back"
            ))
            };
            return Ok(behind.into_iter().map(warning).collect());
        }
        if cx.now() >= deadline {
            let text = format!("volume {volume} was set back, but no replica has received that");
            return Err(ApiError::new(ErrorCode::TimedOut, text)
                .hint("repair the replica that 'flocker status' names, or stop its agent"));
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Asks the master to take a snapshot and send it. Returns whether it has answered.
pub(crate) async fn send(cx: &Context, volume: VolumeId, master: StoreId) -> bool {
    if master == cx.me {
        progress::replicate(cx, volume).await;
        return true;
    }
    let request = Request::Replicate(volume);
    unless_down(cx, master, Box::pin(call_peer(cx, master, &request, SEND_TIMEOUT))).await.is_ok()
}
