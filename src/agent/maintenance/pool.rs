//! Looks after a pool that this agent has mounted: keeps its space reserved, and brings it back
//! after a failure.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use flocker_agent::context::Context;
use flocker_agent::state::events::About;
use flocker_base::sync::locked;
use flocker_replicate::btrfs::{Backing, Pool};
use flocker_tasks::spawn_blocking;
use flocker_tasks::supervisor::Supervisor;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Between two attempts to bring the pool back. Masters step down meanwhile.
const RECOVERY_INTERVAL: Duration = Duration::from_secs(5);
const STABLE_UPTIME: Duration = Duration::from_secs(600);

/// The agent has stopped because its pool has failed. A new process can mount it again.
#[derive(Debug, thiserror::Error)]
#[error("the pool has failed, and only a new agent process can remount it")]
pub(crate) struct PoolFailed {
    /// The restarts in a row, including the one that is due.
    pub(crate) restarts: u32,
}

impl PoolFailed {
    /// The variable that tells an agent how often its predecessors have restarted for the pool.
    pub(crate) const RESTARTS: &str = "FLOCKER_POOL_RESTARTS";

    pub(crate) fn restarts() -> u32 {
        std::env::var(Self::RESTARTS).ok().and_then(|text| text.parse().ok()).unwrap_or(0)
    }
}

pub(crate) fn spawn(supervisor: &Supervisor, cx: &Arc<Context>, pool: Pool) {
    let cx = Arc::clone(cx);
    supervisor.spawn("pool size", move |stop| {
        let resizing = keep_reserved(Arc::clone(&cx), pool.clone());
        async move { stop.run_until_cancelled(resizing).await.unwrap_or(Ok(())) }
    });
}

async fn keep_reserved(cx: Arc<Context>, pool: Pool) -> Result<()> {
    if pool.has_lost_file() {
        return Ok(());
    }
    let Some(mut reservation) = spawn_blocking(move || pool.reservation()).await?? else {
        return Ok(());
    };
    let mut last_error = None;
    loop {
        let now = cx.now();
        let adjusted;
        (adjusted, reservation) =
            spawn_blocking(move || (reservation.adjust(now), reservation)).await?;
        if !matches!(adjusted, Ok(Duration::ZERO)) {
            *locked(&cx.health.unreserved) = unreserved(reservation.backing()).map(str::to_owned);
        }
        let error = adjusted.as_ref().err().map(ToString::to_string);
        if error.is_some() && error != last_error {
            tracing::warn!(error, "the pool keeps its size for now");
        }
        last_error = error;
        tokio::time::sleep(adjusted.unwrap_or(RETRY_INTERVAL)).await;
    }
}

const fn unreserved(backing: Backing) -> Option<&'static str> {
    match backing {
        Backing::Reserved => None,
        Backing::Unsupported => Some(
            "its pool is on a file system that cannot reserve space, so writes can be lost if the \
             disk fills: use a node with other storage",
        ),
        _ => Some(
            "its pool has not reserved its space yet, so writes can be lost if the disk fills: \
             free space on the disk of the state directory",
        ),
    }
}

/// Remounts the pool while it takes no writes. Returns once that needs a new agent, and the disk
/// below the pool works again. Cancel safe.
pub(crate) async fn recover(cx: &Context, pool: Option<Pool>) -> PoolFailed {
    let Some(pool) = pool else { return std::future::pending().await };
    let earliest = cx.node.started + min_uptime(PoolFailed::restarts());
    let mut failed_before = false;
    loop {
        tokio::time::sleep(RECOVERY_INTERVAL).await;
        let pool = pool.clone();
        let needs_restart = move || {
            pool.remount().is_err() && pool.check_source().is_ok() && !is_held_by_operator(&pool)
        };
        let failed =
            cx.health.is_disk_dead() && spawn_blocking(needs_restart).await.unwrap_or(false);
        if failed && failed_before && cx.map.has_room() && cx.now() >= earliest {
            let text = format!("the agent of {} restarts to remount its failed pool", cx.name);
            tracing::warn!("{text}");
            cx.events.add(cx.clock.wall(), "node.disk", About::Cluster(cx.name.as_str()), text);
            let was_stable = cx.now() > earliest + STABLE_UPTIME;
            let before = if was_stable { 0 } else { PoolFailed::restarts() };
            return PoolFailed { restarts: before.saturating_add(1) };
        }
        failed_before = failed;
    }
}

/// Whether a shell in another terminal has its working directory in the pool. A new agent could
/// not mount it, and the node would lose its proxy and its votes too.
fn is_held_by_operator(pool: &Pool) -> bool {
    let own_input = fs::read_link("/proc/self/fd/0").ok();
    let is_terminal = |input: &Path| {
        input.starts_with("/dev/pts") || input.to_string_lossy().starts_with("/dev/tty")
    };
    let holder = fs::read_dir("/proc").into_iter().flatten().flatten().find(|process| {
        let link = |name| fs::read_link(process.path().join(name)).ok();
        link("cwd").is_some_and(|directory| directory.starts_with(pool.folder()))
            && link("fd/0").is_some_and(|input| is_terminal(&input) && Some(input) != own_input)
    });
    if let Some(holder) = &holder {
        let pid = holder.file_name();
        tracing::warn!(?pid, "the failed pool is remounted once this process leaves its directory");
    }
    holder.is_some()
}

/// A restart interrupts the node's proxy, so a disk that keeps failing causes fewer and fewer.
fn min_uptime(restarts: u32) -> Duration {
    Duration::from_secs((10 << restarts.min(9)).min(3600))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarts_for_a_failing_pool_slow_down_to_one_an_hour() {
        assert_eq!(
            [0, 3, 9, u32::MAX].map(|count| min_uptime(count).as_secs()),
            [10, 80, 3600, 3600]
        );
    }
}
