//! Rules through deployments and rollbacks, on nodes whose containers are fakes.

use flocker_base::sync::locked;
use flocker_gossip::membership::Liveness;
use flocker_protocol::releases::Rollback;
use flocker_records::{groups, updates};
use flocker_releases::deployment::project_rollback;
use tokio::sync::mpsc;

use crate::agent::wiring::testing::{TestCluster, name};
use crate::api::{Operations as _, RouteRequest};

const RESTRICTED: &str = "http://a.x, {url: http://a.x/admin, allow: 10.0.0.1}";

fn file(routes: &str) -> String {
    format!("services:\n  web: {{image: app, expose: [1], x-flocker: {{routes: [{routes}]}}}}")
}

fn keys(cluster: &TestCluster) -> Vec<String> {
    cluster.nodes[0].cx.map_view().routes().map(|route| route.key.to_string()).collect()
}

async fn roll_back(cluster: &TestCluster) {
    let request =
        Rollback { project: name("test"), to: Some(1), point: None, data: false, is_plan: false };
    let cx = &cluster.nodes[0].cx;
    Box::pin(project_rollback::run(cx, request, &mpsc::channel(1).0)).await.unwrap();
}

#[tokio::test]
async fn only_a_deployment_lifts_a_restriction_and_no_rule_is_an_update() {
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    cluster.up(&file("http://a.x")).await;
    cluster.settle().await;
    let open = node.service("web");
    cluster.up(&file("{url: http://a.x, redirect: http://b.x}")).await;
    roll_back(&cluster).await;
    assert_eq!((keys(&cluster), &node.service("web")), (vec!["http://a.x".to_owned()], &open));

    cluster.up(&file(RESTRICTED)).await;
    let restricted = node.service("web");
    assert!(open != restricted && updates::is_same(&open, &restricted));
    let earlier = groups::restorable(&node.cx.map_view(), &open, &restricted);
    assert_eq!(earlier.as_ref(), Some(&restricted));
    roll_back(&cluster).await;
    let add = |route: &str| RouteRequest::Add {
        route: route.into(),
        service: name("web"),
        certificate: None,
        told: None,
        replace: true,
        reset: false,
    };
    for request in [RouteRequest::Remove { route: "http://a.x/admin".into() }, add("tcp://:7000")] {
        node.api.route(request).await.unwrap_err();
    }
    node.api.route(RouteRequest::Remove { route: "http://a.x".into() }).await.unwrap();
    node.api.route(add("http://a.x")).await.unwrap();
    assert_eq!(keys(&cluster), ["http://a.x/", "http://a.x/admin/"]);
    assert_eq!(node.service("web"), restricted);

    cluster.up(&file("http://a.x")).await;
    assert_eq!(keys(&cluster), ["http://a.x"]);
}

#[tokio::test]
async fn another_project_needs_the_owners_consent() {
    let cluster = TestCluster::with_containers(1).await;
    let guest = async |routes: &str| cluster.try_up_as("blog", &file(routes), |_| {}).await;
    cluster.up(&file("http://a.x, 'http://*.y', http://c.z/api")).await;
    for routes in [
        "http://a.x/blog",
        "{url: http://a.x/blog, share-with: test}",
        "{url: http://a.x, allow: 10.0.0.1}",
        "http://b.y",
        "'https://*.x'",
        "http://c.z",
    ] {
        let error = guest(routes).await.expect_err(routes);
        assert!(error.message.contains("belongs to project test"), "{routes}: {error}");
    }
    let shared = "{url: http://a.x, share-with: blog}, {url: 'http://*.y', share-with: blog}";
    cluster.up(&file(shared)).await;
    guest(
        "http://a.x/blog, {url: http://a.x/blog/admin, allow: 10.0.0.1}, http://b.y, 'http://*.x'",
    )
    .await
    .unwrap();
    cluster.up(&file("http://a.x, http://a.x/new")).await;
    let cx = &cluster.nodes[0].cx;
    cx.refresh_routes();
    let closed = locked(&cx.routing.ingress.closed_routes).clone();
    assert_eq!(
        Vec::from_iter(closed.into_iter().map(|own| own.0)),
        ["http://a.x/blog", "http://a.x/blog/admin"]
    );
}

#[tokio::test]
async fn an_old_node_blocks_rules_even_while_it_is_down() {
    let cluster = TestCluster::with_containers(2).await;
    cluster.change_member(1, |member| {
        member.facts.version = "0.3.0+cfff".into();
        member.liveness = Liveness::Suspected;
    });
    let error = cluster.try_up(&file(RESTRICTED)).await.unwrap_err();
    assert!(error.message.contains("a rule while node"), "{error}");
    assert!(keys(&cluster).is_empty());
}

#[tokio::test]
async fn the_plan_names_each_way_round_a_restriction() {
    let cluster = TestCluster::with_containers(1).await;
    let file = file(&format!("{RESTRICTED}, http://b.x, http://c.x/public, 'tcp://:7000'"));
    let file = file.replace("expose: [1]", "ports: ['8081:1']");
    let plan = cluster.try_up_as("test", &file, |request| request.plan = true).await.unwrap();
    let text = format!("{plan:?}");
    assert_eq!(text.matches("without the access rules of http://a.x/admin").count(), 3, "{text}");
    assert!(text.contains("allow 10.0.0.1/32"), "{text}");
}
