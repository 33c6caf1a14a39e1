//! One side of a partition writes a route to a service that the other side deletes.

use super::{down, file, problem, request, start, until_versions};
use crate::agent::wiring::testing::{TestCluster, TestNode, eventually, name};
use crate::api::{Operations as _, ProblemKind, RouteRequest};

const SITE: &str = "'http://a.test'";

async fn deploy(node: &TestNode, version: &str, routes: &str) {
    let routes = format!("web: {{x-flocker: {{routes: [{routes}]}}, ");
    let text = file(version, &["web"]).replace("web: {", &routes);
    node.api.release_project(request(&text), None).await.unwrap();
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
    assert_eq!(problem(node, ProblemKind::RouteCertificate).await, None);
}

#[tokio::test]
async fn the_route_of_a_lost_release_goes_although_its_service_was_created_again() {
    let cluster = partitioned().await;
    let node = &cluster.nodes[0];
    let redirect = format!("{SITE}, {{url: 'http://a.test/old', redirect: 'http://a.test/new'}}");
    deploy(&cluster.nodes[1], "lost", &redirect).await;
    down(node, false).await;
    deploy(node, "won", SITE).await;
    cluster.heal().await;
    until_versions(node, "web=won").await;
    until_only_the_site_is_routed(node).await;
}

#[tokio::test]
async fn a_route_to_a_deleted_service_does_not_keep_its_project_from_its_host() {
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
    assert_eq!(node.cx.map_view().routes().count(), 1);
    deploy(node, "2", SITE).await;
    until_only_the_site_is_routed(node).await;
}
