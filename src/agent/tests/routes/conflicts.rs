//! Tests of `flocker_routes::conflicts` on whole agents.

use flocker_agent::context::Context;
use flocker_gossip::map::Edit;
use flocker_routes::conflicts::settlement;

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
