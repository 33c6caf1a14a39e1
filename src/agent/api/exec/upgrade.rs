//! Holds the record of `flocker upgrade`. The command drives it, because only that can log in to the machines.

use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::{Context, operation};
use flocker_agent::state::operation_records::{Kind, Subject};
use flocker_base::Name;
use flocker_protocol::session::{UPGRADE_ENDED, broken};
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use crate::api::attach::{Said, say};
use crate::api::{ApiError, Duplex};

/// A command that sends no heartbeat for so long no longer excludes anything.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) async fn hold(
    cx: &Arc<Context>,
    node: Option<Name>,
    stream: &mut Box<dyn Duplex>,
) -> Result<(), ApiError> {
    let operation =
        operation::begin(cx, Subject::Cluster, Kind::Upgrade, "flocker upgrade").await?;
    if let Some(node) = node {
        operation.step(&format!("node {node}")).await?;
    }
    say(stream, &Said::Out(bytes::Bytes::new())).await.map_err(broken)?;
    loop {
        let heartbeat = timeout(HEARTBEAT_TIMEOUT, stream.read_u8()).await;
        if heartbeat.map_err(broken)?.map_err(broken)? == UPGRADE_ENDED {
            return operation.end(Ok(())).await;
        }
    }
}
