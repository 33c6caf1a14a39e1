//! Runs this node's part of the network between containers: see [`flocker_network`].

use std::sync::Arc;

use flocker_network::router::Router;
use flocker_network::{Range, kernel};
use flocker_records::annotations::NETWORK_RANGE;
use flocker_tasks::supervisor::Supervisor;

mod connections;
mod controller;
mod firewall;
mod gateways;
mod neighbours;
mod old_nodes;
pub mod peers;
mod primaries;
pub(crate) mod probes;
pub mod range;
mod splicing;
pub mod trust;
mod vxlan;

use crate::context::Context;
use crate::context::capabilities::{self, Capability};

/// Must precede the first start of a container.
pub async fn start(supervisor: &Supervisor, cx: &Arc<Context>, is_alone: bool) {
    cx.network.adopt(&cx.engine.instances().await);
    choose_range(cx, is_alone);
    neighbours::first_survey(cx).await;
    cx.engine.set_network(cx.network.clone());
    cx.proxy.set_backend_network(cx.network.clone());
    spawn(supervisor, cx, "network", controller::run);
    spawn(supervisor, cx, "Docker's networks", neighbours::run);
    spawn(supervisor, cx, "firewall", firewall::run);
    spawn(supervisor, cx, "primaries", primaries::run);
    spawn(supervisor, cx, "tunnel", peers::send_packets);
    spawn(supervisor, cx, "VXLAN", vxlan::run);
    spawn(supervisor, cx, "container connections", connections::run);
    spawn(supervisor, cx, "spliced sessions", splicing::run);
    spawn(supervisor, cx, "datagrams for old nodes", old_nodes::run);
}

fn spawn<F>(
    supervisor: &Supervisor,
    cx: &Arc<Context>,
    name: &'static str,
    task: fn(Arc<Context>) -> F,
) where
    F: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    let cx = Arc::clone(cx);
    supervisor.spawn(name, move |stop| {
        let task = Box::pin(task(Arc::clone(&cx)));
        async move { stop.run_until_cancelled(task).await.unwrap_or(Ok(())) }
    });
}

/// Waits until the node has a router.
async fn router(cx: &Context) -> anyhow::Result<Arc<Router>> {
    let opened = cx.network.router.subscribe().wait_for(Option::is_some).await?.clone();
    opened.ok_or_else(|| anyhow::anyhow!("the router is gone"))
}

/// Avoids a default range that this node has a route into, while no container can have an address: this is the
/// cluster's only node, or the first one to be upgraded.
fn choose_range(cx: &Context, is_alone: bool) {
    let view = cx.map_view();
    let mut others = view.nodes().filter(|it| it.store != cx.me && !it.removed).peekable();
    // A node that has just joined has an empty map too.
    let is_first = (is_alone || others.peek().is_some())
        && others.all(|it| capabilities::lacks(cx, it.store, Capability::Network));
    if !is_first || !cx.network.local().containers.is_empty() {
        return;
    }
    let routes = kernel::node_routes();
    let free =
        Range::SUGGESTED.into_iter().find(|range| !routes.iter().any(|it| range.overlaps(*it)));
    if let Some(range) =
        free.filter(|it| *it != Range::default() && !NETWORK_RANGE.contains(&cx.map_view(), &()))
        && let Err(error) = set_range(cx, range)
    {
        tracing::warn!(%error, "cannot set the containers' address range");
    }
}

pub(crate) fn set_range(cx: &Context, range: Range) -> Result<(), flocker_gossip::map::MapError> {
    cx.map.edit_annotated(&[], &[NETWORK_RANGE.set(&(), &range)])
}
