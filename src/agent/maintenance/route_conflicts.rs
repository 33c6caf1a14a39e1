//! Keeps a route with the service that keeps its name.
//!
//! If both sides of a partition create a service of one name, the earlier one keeps the name, but
//! the later write of its route wins. This settles the route in the map, so that agents of every
//! release follow, and so that renaming the other service does not move the route.

use std::sync::Arc;

use anyhow::Result;
use flocker_gossip::map::conflict::Conflict;
use flocker_gossip::map::{Edit, Kind, MapView};
use tokio_util::sync::CancellationToken;

use crate::agent::context::Context;
use crate::task::spawn_blocking;

/// Settles such conflicts as they appear, until told to stop.
pub(super) async fn watch(cx: Arc<Context>, stop: CancellationToken) -> Result<()> {
    let mut changes = cx.map.watch();
    loop {
        let view = Arc::clone(&changes.borrow_and_update());
        let edits: Vec<Edit> = view.conflicts().filter_map(|it| settlement(&view, it)).collect();
        if !edits.is_empty() && !cx.removed.is_set() {
            let map = cx.map.clone();
            if let Err(error) = spawn_blocking(move || map.edit(edits)).await? {
                tracing::warn!(%error, "cannot reassign a route after a service name conflict");
            }
        }
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = changes.changed() => changed?,
        }
    }
}

/// The edit that settles a conflict, if it is a route between services that claim the same name.
fn settlement(view: &MapView, conflict: &Conflict) -> Option<Edit> {
    if conflict.key.kind() != Kind::ROUTE || conflict.field_name() != "service" {
        return None;
    }
    let services =
        conflict.contenders.iter().map(|it| Some((it, view.service(&it.text.parse().ok()?)?)));
    let services: Vec<_> = services.collect::<Option<_>>()?;
    let (chosen, keeper) = services.iter().find(|(_, service)| service.renamed_from.is_none())?;
    let claims_its_name = services.iter().all(|(_, service)| {
        service.id == keeper.id || service.renamed_from.as_ref() == Some(&keeper.name)
    });
    let (key, to) = (conflict.key.clone(), Some((chosen.by, chosen.at)));
    claims_its_name.then_some(Edit::Settle { key, field: conflict.field, to })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::wiring::testing::{TestCluster, eventually};
    use crate::api::Operations as _;

    /// Each of two nodes deploys a service with the same route while they are apart.
    async fn contested(names: [&str; 2]) -> TestCluster {
        let cluster = TestCluster::without_controllers(2).await;
        cluster.isolate(1).await;
        for (node, name) in cluster.nodes.iter().zip(names) {
            let file = format!(
                "services:\n  {name}:\n    command: [serve]\n    x-flocker: {{routes: ['http://a.test']}}\n"
            );
            let deployment = crate::manifest::parse("test", file.as_bytes(), &|_| None);
            node.api.deploy(deployment.expect("a valid file")).await.expect("deploys");
        }
        cluster.heal().await;
        let has_merged = || {
            let view = cluster.nodes[0].cx.map_view();
            view.services().count() == 2 && view.conflicts().count() == 1
        };
        eventually("the maps merge", async || has_merged().then_some(())).await;
        cluster
    }

    fn settlements(cx: &Context) -> Vec<Edit> {
        let view = cx.map_view();
        view.conflicts().filter_map(|it| settlement(&view, it)).collect()
    }

    #[tokio::test]
    async fn a_route_stays_with_the_service_that_keeps_its_name() {
        let cluster = contested(["web", "web"]).await;
        let node = &cluster.nodes[0];
        node.cx.map.edit(settlements(&node.cx)).expect("settles");
        let view = node.cx.map_view();
        assert_eq!(view.routes().next().map(|it| it.service), Some(node.service("web").id));
        assert_eq!((view.conflicts().count(), view.renamed().count()), (0, 1));
    }

    #[tokio::test]
    async fn a_route_between_services_of_two_names_is_left_to_the_operator() {
        let cluster = contested(["web", "shop"]).await;
        assert!(settlements(&cluster.nodes[0].cx).is_empty());
    }
}
