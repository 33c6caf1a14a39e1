//! One side of a partition writes a route to a service that the other side deletes.

use super::{down, file, request, start, until_versions};
use crate::agent::wiring::testing::{TestCluster, TestNode, eventually, name};
use crate::api::{ApiError, Operations as _, RouteRequest};

const SITE: &str = "'http://a.test'";

async fn deploy(node: &TestNode, version: &str, routes: &str) -> Result<(), ApiError> {
    let routes = format!("web: {{x-flocker: {{routes: [{routes}]}}, ");
    let text = file(version, &["web"]).replace("web: {", &routes);
    node.api.release_project(request(&text), None).await.map(drop)
}

async fn partitioned() -> TestCluster {
    let cluster = start(2, &["web"]).await;
    cluster.isolate(1).await;
    cluster
}

async fn until_only_the_site_is_routed(node: &TestNode) {
    let web = node.service("web").id;
    let targets = || Vec::from_iter(node.cx.map_view().routes().map(|route| route.service));
    eventually("one route is left", async || (targets() == [web]).then_some(())).await;
}

#[tokio::test]
async fn the_route_of_a_lost_release_goes_although_its_service_was_created_again() {
    let cluster = partitioned().await;
    let node = &cluster.nodes[0];
    let redirect = format!("{SITE}, {{url: 'http://a.test/old', redirect: 'http://a.test/new'}}");
    deploy(&cluster.nodes[1], "lost", &redirect).await.unwrap();
    down(node, false).await;
    deploy(node, "won", SITE).await.unwrap();
    cluster.heal().await;
    until_versions(node, "web=won").await;
    until_only_the_site_is_routed(node).await;
}

#[tokio::test]
async fn an_added_route_to_a_deleted_service_stays_and_is_named_with_its_remedy() {
    let cluster = partitioned().await;
    let node = &cluster.nodes[0];
    let add = RouteRequest::Add {
        route: "http://a.test/api".to_owned(),
        service: name("web"),
        certificate: None,
        told: None,
        replace: false,
    };
    cluster.nodes[1].api.route(add).await.unwrap();
    down(node, false).await;
    cluster.heal().await;
    let refusal = deploy(node, "2", SITE).await.unwrap_err();
    assert!(refusal.message.contains("flocker route rm http://a.test/api"), "{refusal}");

    node.api.route(RouteRequest::Remove { route: "http://a.test/api".to_owned() }).await.unwrap();
    deploy(node, "2", SITE).await.unwrap();
    until_only_the_site_is_routed(node).await;
}
