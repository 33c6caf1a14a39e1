//! Starts the metrics endpoint and the usage history, and logs membership and map changes at debug level for external
//! measurements. It changes nothing.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context as _;
use flocker_base::{Name, StoreId};
use flocker_gossip::map::MapView;
use flocker_gossip::membership::{Liveness, View};
use flocker_tasks::supervisor::Supervisor;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

mod expiry_metrics;
mod metrics;
mod status_metrics;
pub(crate) mod usage;

use status_metrics::StatusSource;

use crate::agent::features::Features;

/// The log target of these lines. Measurements filter by it.
const TARGET: &str = "flocker::agent::observed";

/// Starts to tell, if anyone wants to know; figures at `address`, if there is to be one.
pub(crate) fn spawn(
    supervisor: &Supervisor,
    cx: &Arc<Features>,
    address: Option<SocketAddr>,
    status: StatusSource,
) {
    let sampled = Arc::clone(cx);
    supervisor.spawn("usage history", move |stop| usage::run(Arc::clone(&sampled), stop));
    if let Some(address) = address {
        let p = Arc::clone(cx);
        supervisor
            .spawn("metrics", move |stop| metrics::run(Arc::clone(&p), address, status, stop));
    }
    if !tracing::enabled!(target: TARGET, tracing::Level::DEBUG) {
        return;
    }
    let (members, map) = (cx.members.clone(), cx.map.watch());
    supervisor.spawn("observer", move |stop| run(members.clone(), map.clone(), stop));
}

async fn run(
    mut members: watch::Receiver<Arc<View>>,
    mut map: watch::Receiver<Arc<MapView>>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut seen = BTreeSet::new();
    let mut root = None;
    loop {
        let now = alive(&members.borrow_and_update());
        for (_, name) in now.difference(&seen) {
            tracing::debug!(target: TARGET, %name, live = now.len(), "a node is seen alive");
        }
        for (_, name) in seen.difference(&now) {
            tracing::debug!(target: TARGET, %name, live = now.len(), "a node is no longer seen alive");
        }
        seen = now;
        let (held, records) = {
            let view = map.borrow_and_update();
            (view.root(), view.records())
        };
        if root != Some(held) {
            root = Some(held);
            tracing::debug!(target: TARGET, records, root = short(&held), "the map has changed");
        }
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = members.changed() => changed.context("the membership service has stopped")?,
            changed = map.changed() => changed.context("the placement map was closed")?,
        }
    }
}

fn alive(view: &View) -> BTreeSet<(StoreId, Name)> {
    let live = view.nodes.iter().filter(|(_, member)| member.liveness == Liveness::Live);
    live.map(|(store, member)| (*store, member.facts.name.clone())).collect()
}

/// Enough of a root to tell it from every other of one mesh.
fn short(root: &[u8]) -> String {
    root.iter().take(8).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_root_is_told_in_sixteen_digits() {
        assert_eq!(short(&[0xab; 32]), "ab".repeat(8));
    }
}
