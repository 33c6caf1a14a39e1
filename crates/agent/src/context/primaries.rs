//! Withdraws an ensemble's primary before a planned stop. To the proxy, the primary's name is a separate service,
//! which the member's drain does not cover. No connection is closed here, because a replica may be using it.

use std::time::Duration;

use flocker_base::ServiceId;
use flocker_base::sync::locked;
use flocker_proxy::ServiceStats;

use super::Context;

/// Time for requests and short connections to finish. A connection pool uses all of it, while new clients wait.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The proxy does not announce the end of a connection.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// If `member` is a primary, makes new connections wait for the next one, and gives the open ones time to finish.
pub async fn withdraw(cx: &Context, member: ServiceId) {
    let name = locked(&cx.network.primaries)
        .iter()
        .find(|primary| primary.elected == Some(member))
        .map(|primary| primary.id);
    let Some(name) = name else { return };
    cx.services.readiness.forget(member);
    cx.refresh_routes();
    if !until_unused(|| cx.proxy.stats(name)).await {
        tracing::info!(%member, "stopping a primary that still has open connections");
    }
}

/// Returns whether all requests and connections ended within [`CLOSE_TIMEOUT`].
async fn until_unused(stats: impl Fn() -> ServiceStats) -> bool {
    let unused = async move {
        while !matches!(stats(), ServiceStats { in_flight: 0, tunnels: 0, .. }) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(CLOSE_TIMEOUT, unused).await.is_ok()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stop_waits_for_short_connections_but_not_for_held_or_lasting_ones() {
        let held = ServiceStats { held: 1, ..ServiceStats::default() };
        assert!(until_unused(|| held).await);
        for busy in [ServiceStats { tunnels: 1, ..held }, ServiceStats { in_flight: 1, ..held }] {
            assert!(!until_unused(|| busy).await);
            let next = Cell::new(busy);
            assert!(until_unused(|| next.replace(held)).await);
        }
    }
}
