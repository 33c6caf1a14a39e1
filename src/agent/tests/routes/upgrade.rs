//! What the dry run of an upgrade says about the routes of a map as release 0.5 wrote it.

use std::collections::BTreeSet;

use flocker_protocol::upgrade::{ProjectFile, Question};
use flocker_records::annotations::{ROUTE_FROM_FILE, ROUTE_RULE, STARTUP_REQUESTS};
use flocker_records::view::sites_of;
use flocker_releases_core::upgrade::effects;

use crate::agent::wiring::testing::TestCluster;

const RESTRICTED: &str = "{url: http://a.x, allow: 10.0.0.1}";

fn file(web: &str, admin: &str) -> String {
    format!(
        "services:
  web: {{image: app, expose: [1], x-flocker: {{routes: [{web}]}}}}
  api: {{image: app, expose: [1], x-flocker: {{routes: ['http://a.x/api', 'http://b.x/api']}}}}
  admin: {{image: app, expose: [1], x-flocker: {{routes: ['http://b.x', {admin}]}}}}
"
    )
}

fn listed(urls: &BTreeSet<String>) -> String {
    Vec::from_iter(urls.iter().cloned()).join(" ")
}

#[tokio::test]
async fn a_dry_run_names_exactly_the_routes_that_end_or_get_a_restriction() {
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    let deleted = "'http://admin.x', 'tcp://:5433'";
    cluster.up(&file("http://a.x", deleted)).await;
    for added in ["http://www.a.x web", "http://added.x admin"] {
        node.run(&format!("flocker route add {added}")).await.unwrap();
    }
    cluster.up(&file(RESTRICTED, deleted)).await;
    cluster.settle().await;

    // Release 0.5 stored no origins, and no restriction for the added host.
    let view = node.cx.map_view();
    let origins = ROUTE_FROM_FILE.keys(&view).map(|url| ROUTE_FROM_FILE.remove(&url));
    let added = ROUTE_RULE.remove(&"http://www.a.x".to_owned());
    node.cx.map.edit_annotated(&[], &Vec::from_iter(origins.chain([added]))).unwrap();
    let view = node.cx.map_view();
    let mut rules = sites_of(&view).rules();
    rules.retain(|url, _| url == "http://a.x");

    let mut question = Question { files: Vec::new(), rules };
    let without_file = effects(&view, &question);
    assert_eq!(listed(&without_file.deleted_routes), "");
    assert!(without_file.not_compared.contains("tcp://:5433"));
    assert!(!without_file.not_compared.contains("http://added.x"));

    let project = TestCluster::load("test", &file(RESTRICTED, "")).project;
    question.files.push(ProjectFile::from(project));
    let found = effects(&view, &question);
    assert_eq!(listed(&found.deleted_routes), "http://admin.x tcp://:5433");
    assert_eq!(listed(&found.inheriting_routes), "http://a.x/api");
    assert_eq!(listed(&found.restricted_added_routes), "http://www.a.x");
    assert_eq!(listed(&found.not_compared), "");
}

#[tokio::test]
async fn a_dry_run_names_the_probed_servers_that_have_no_health_check() {
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    let file = "services:
  web: {image: app, expose: [1]}
  checked: {image: app, expose: [1], healthcheck: {test: [CMD, 'true']}}
  db: {image: app, expose: [1]}
";
    cluster.up(file).await;
    let paths = |name: &str| STARTUP_REQUESTS.set(&node.service(name).id, &b"[]".to_vec());
    node.cx.map.edit_annotated(&[], &["web", "checked"].map(paths)).unwrap();
    assert_eq!(listed(&effects(&node.cx.map_view(), &Question::default()).probed), "web");
}
