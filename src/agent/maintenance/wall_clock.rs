//! Confirms this node's wall clock with its peers before snapshots are pruned by age. A clock that
//! is set a month ahead must not delete a month of snapshots.

use std::sync::Arc;
use std::time::Duration;

use flocker_base::{BootTime, WallTime};

use super::{RPC_TIMEOUT, has_peers};
use crate::agent::context::Context;
use crate::agent::context::rpc_client::call_peer;
use crate::agent::rpc::{Reply, Request};

/// Clocks may be so far apart. It is little against what is kept.
const APART: Duration = Duration::from_secs(60);
/// Most nodes that are asked. One that agrees is enough, for its own clock may be the one that is late.
const ASKED: usize = 3;
/// Who has had nobody to ask for so long goes by its own clock: until then it may have been set right.
const ALONE: Duration = Duration::from_secs(3600);

/// What has come of asking.
#[derive(Debug, Default)]
pub(super) struct WallClockCheck {
    /// Since when there is nobody to ask.
    alone: Option<BootTime>,
    /// Whether it was told that others do not agree.
    disputed: bool,
}

impl WallClockCheck {
    /// Asks others what time it is, if the clock was set ahead since they last agreed.
    pub(super) async fn look(&mut self, cx: &Arc<Context>) {
        if cx.replicator.proven_time().is_some() {
            return;
        }
        let (wall, boot) = (cx.clock.wall(), cx.now());
        let peers = cx.live_peers();
        let mut agree = false;
        let mut answered = false;
        if peers.is_empty() {
            let alone = boot.saturating_since(*self.alone.get_or_insert(boot));
            agree = !has_peers(cx) || alone >= ALONE;
        } else {
            self.alone = None;
        }
        let span = u64::try_from(APART.as_millis()).unwrap_or_default();
        let time = WallTime::from_millis(wall.as_millis().saturating_sub(span));
        for peer in peers.into_iter().take(ASKED) {
            match call_peer(cx, peer, &Request::IsPast { time }, RPC_TIMEOUT).await {
                Ok(Reply::Done) => {
                    agree = true;
                    break;
                }
                Ok(_) => answered = true,
                Err(_) => {}
            }
        }
        if agree {
            *self = Self::default();
            cx.replicator.agree_on_time(wall, boot);
        } else if answered && !self.disputed {
            self.disputed = true;
            let text = format!(
                "the clock of {} is ahead of all peers that were checked: its snapshots will not \
                 expire until the clocks agree (synchronize all clocks with NTP)",
                cx.name
            );
            tracing::warn!("{text}");
            cx.events.add(wall, "clock.ahead", cx.name.as_str(), text);
        }
    }
}
