//! Finds out whether the kernel can carry database sessions, and serves the queue that this needs.

use std::sync::Arc;

use flocker_network::splice::Splicer;

use crate::context::Context;

pub(super) async fn run(cx: Arc<Context>) -> anyhow::Result<()> {
    let router = super::router(&cx).await?;
    if let Some(splicer) = cx.network.splicer.get() {
        return Ok(splicer.serve().await?);
    }
    match tokio::task::spawn_blocking(move || Splicer::open(&router.namespace)).await? {
        Ok(splicer) => Ok(cx.network.splicer.get_or_init(|| splicer).serve().await?),
        Err(error) => {
            tracing::info!(%error, "the kernel cannot carry database sessions; the proxy does");
            std::future::pending().await
        }
    }
}
