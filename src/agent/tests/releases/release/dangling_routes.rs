//! One side of a partition writes a route to a service that the other side deletes.

use super::{down, file, request, roll_back, start, until_versions};
use crate::agent::wiring::testing::{TestCluster, TestNode, eventually, name};
use crate::api::{ApiError, Operations as _, RouteRequest};

const SITE: &str = "'http://a.test'";

async fn deploy(node: &TestNode, version: &str, routes: &str) -> Result<(), ApiError> {
    let routes = format!("web: {{x-flocker: {{routes: [{routes}]}}, ");
    let text = file(version, &["web"]).replace("web: {", &routes);
    node.api.release_project(request(&text), None, None).await.map(drop)
}

async fn until_only_the_site_is_routed(node: &TestNode) {
    let web = node.service("web").id;
    let targets = || Vec::from_iter(node.cx.map_view().routes().map(|route| route.service));
    eventually("one route is left", async || (targets() == [web]).then_some(())).await;
}

#[tokio::test]
async fn the_route_of_a_lost_release_goes_although_its_service_was_created_again() {
    let cluster = start(2, &["web"]).await;
    cluster.isolate(1).await;
    let node = &cluster.nodes[0];
    let redirect = format!("{SITE}, {{url: 'http://a.test/old', redirect: 'http://a.test/new'}}");
    deploy(&cluster.nodes[1], "lost", &redirect).await.unwrap();
    down(node, false).await;
    deploy(node, "won", SITE).await.unwrap();
    cluster.heal().await;
    until_versions(node, "web=won").await;
    until_only_the_site_is_routed(node).await;
}

/// The site is down, and a route below it was added on the other side of a partition.
async fn with_an_added_route_to_a_deleted_service() -> TestCluster {
    let cluster = start(2, &["web"]).await;
    deploy(&cluster.nodes[0], "2", SITE).await.unwrap();
    cluster.settle().await;
    cluster.isolate(1).await;
    cluster.nodes[1].api.route(addition()).await.unwrap();
    down(&cluster.nodes[0], false).await;
    cluster.heal().await;
    let has_arrived = || cluster.nodes[0].cx.map_view().dangling_routes().next().map(drop);
    eventually("the route has arrived", async || has_arrived()).await;
    cluster
}

fn addition() -> RouteRequest {
    RouteRequest::Add {
        route: "http://a.test/api".to_owned(),
        service: name("web"),
        certificate: None,
        told: None,
        replace: false,
        reset: false,
    }
}

#[tokio::test]
async fn an_added_route_to_a_deleted_service_blocks_no_deployment_and_can_be_added_again() {
    let cluster = with_an_added_route_to_a_deleted_service().await;
    let node = &cluster.nodes[0];
    deploy(node, "3", SITE).await.unwrap();
    until_only_the_site_is_routed(node).await;

    node.api.route(addition()).await.unwrap();
    let view = node.cx.map_view();
    let targets = Vec::from_iter(view.routes().map(|route| route.service));
    assert_eq!(targets, [node.service("web").id; 2]);
}

#[tokio::test]
async fn an_added_route_to_a_deleted_service_does_not_keep_a_rollback_from_restoring_its_host() {
    let cluster = with_an_added_route_to_a_deleted_service().await;
    let node = &cluster.nodes[0];
    roll_back(node, |_| {}).await.unwrap();
    until_versions(node, "web=2").await;
    until_only_the_site_is_routed(node).await;
}

/// Nodes of earlier releases would go on serving it.
#[tokio::test]
async fn down_deletes_the_record_of_a_route() {
    let cluster = start(1, &["web"]).await;
    let node = &cluster.nodes[0];
    node.api.route(addition()).await.unwrap();
    down(node, false).await;
    let view = node.cx.map_view();
    assert_eq!(view.routes().chain(view.dangling_routes()).count(), 0);
}
