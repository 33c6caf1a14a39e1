//! Reports a pool that is missing or has lost its file, and restarts the agent once there is one to open.

use std::path::PathBuf;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::node::storage::loss::Site;
use flocker_agent::state::events::About;
use flocker_tasks::spawn_blocking;

use super::pool::PoolFailed;

const INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct Watcher {
    site: Site,
    /// The agent has started without its pool.
    is_missing: bool,
}

impl Watcher {
    /// Reports a missing pool before any task can count on this node.
    pub(crate) fn new(cx: &Context, site: Site, missing: Option<PathBuf>) -> Self {
        let is_missing = missing.is_some();
        let loss = missing.map(|place| site.describe_missing(&place)).or_else(|| lost_file(&site));
        report(cx, &site, loss.as_deref());
        Self { site, is_missing }
    }
}

fn lost_file(site: &Site) -> Option<String> {
    site.pool_without_file().map(|_| site.describe_lost_file())
}

fn report(cx: &Context, site: &Site, loss: Option<&str>) {
    if !cx.health.set_pool_loss(loss) {
        return;
    }
    site.mark(loss.is_some());
    let text = format!("node {}: {}", cx.name, loss.unwrap_or("its pool file is back"));
    tracing::warn!("{text}");
    cx.events.add(cx.clock.wall(), "node.disk", About::Cluster(cx.name.as_str()), text);
    cx.wake.for_all();
}

/// Returns when a new agent can open the pool, or is to create one. Cancel safe.
pub(crate) async fn watch(cx: &Context, watcher: Option<&Watcher>) -> PoolFailed {
    let Some(Watcher { site, is_missing }) = watcher else { return std::future::pending().await };
    loop {
        tokio::time::sleep(INTERVAL).await;
        let own = site.clone();
        let is_due = if *is_missing {
            spawn_blocking(move || own.is_requested() || own.missing().is_none())
                .await
                .unwrap_or(false)
        } else {
            let Ok(loss) = spawn_blocking(move || lost_file(&own)).await else { continue };
            report(cx, site, loss.as_deref());
            loss.is_some() && site.is_requested()
        };
        if is_due {
            let text = format!("the agent of {} restarts to open its pool", cx.name);
            tracing::warn!("{text}");
            cx.events.add(cx.clock.wall(), "node.disk", About::Cluster(cx.name.as_str()), text);
            return PoolFailed { restarts: PoolFailed::restarts().saturating_add(1) };
        }
    }
}
