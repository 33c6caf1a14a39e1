//! A dry run and a result name the containers that really stop and start.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_base::durable::write_plain;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::agent::wiring::testing::{TestCluster, name};
use crate::api::{Operations as _, PlacementRequest};

const SHOP: &str = "
volumes: {data: }
services:
  db: {image: db, expose: [1], volumes: ['data:/data']}
  side: {image: side, expose: [1], volumes: ['data:/data']}
  web: {image: 'web:1', expose: [1], depends_on: [db]}
  worker: {image: worker, restart: always, depends_on: [db]}
";
/// Long enough for all that follows a command in the background.
const BACKGROUND: Duration = Duration::from_secs(15);

async fn deployed(file: &str) -> TestCluster {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(file).await;
    cluster.settle().await;
    sleep(BACKGROUND).await;
    cluster
}

async fn node_of(cluster: &TestCluster, service: &str) -> String {
    cluster.running(service).await.0.cx.name.to_string()
}

/// Each container as `SERVICE on NODE`, with what tells it from its successor.
async fn containers(cluster: &TestCluster) -> BTreeSet<(String, String)> {
    let mut all = BTreeSet::new();
    for service in cluster.nodes[0].cx.map_view().services() {
        for (node, instance) in cluster.instances(service.name.as_str()).await {
            let identity = format!("{} {:?}", instance.pid, instance.started);
            all.insert((format!("{} on {}", service.name, node.cx.name), identity));
        }
    }
    all
}

/// The stops and starts in a command's output.
fn named(output: &str) -> BTreeSet<String> {
    let lines = output.lines().filter_map(|line| line.split_once("  "));
    let changes = lines.flat_map(|(verb, what)| {
        let verbs: &[&str] = match verb {
            "stop" => &["stop"],
            "start" => &["start"],
            "restart" => &["stop", "start"],
            _ => &[],
        };
        verbs.iter().map(move |verb| format!("{verb} {}", what.trim()))
    });
    changes.collect()
}

/// Runs a command after its dry run, and compares both with what happens to the containers of these services.
/// Returns the dry run's output.
async fn verify(cluster: &TestCluster, command: &str, services: &[&str]) -> String {
    let node = &cluster.nodes[0];
    let before = containers(cluster).await;
    let plan = node.run(&format!("flocker {command} --dry-run")).await.unwrap();
    sleep(BACKGROUND).await;
    assert_eq!(containers(cluster).await, before, "the dry run of {command}");
    let result = node.run(&format!("flocker {command}")).await.unwrap();
    sleep(BACKGROUND).await;
    let after = containers(cluster).await;
    let stops = before.difference(&after).map(|(what, _)| format!("stop {what}"));
    let starts = after.difference(&before).map(|(what, _)| format!("start {what}"));
    let seen = BTreeSet::from_iter(stops.chain(starts));
    assert_eq!(named(&plan), seen, "{plan}");
    assert_eq!(named(&result), seen, "{result}");
    let affected = BTreeSet::from_iter(seen.iter().filter_map(|line| line.split(' ').nth(1)));
    assert_eq!(Vec::from_iter(affected), services, "{command}");
    plan
}

#[tokio::test]
async fn moves_and_drains_name_the_services_that_follow() {
    let cluster = deployed(SHOP).await;
    let from = node_of(&cluster, "db").await;
    let to = if from == "node-2" { "node-3" } else { "node-2" };
    let plan = verify(&cluster, &format!("move db --to {to}"), &["db", "side", "web"]).await;
    assert!(plan.contains(&format!("note: worker stays on {from}")), "{plan}");

    verify(&cluster, "service restart worker", &["worker"]).await;
    assert_eq!(node_of(&cluster, "worker").await, to);
    verify(&cluster, &format!("node drain {to}"), &["db", "side", "web", "worker"]).await;
    verify(&cluster, &format!("node undrain {to}"), &["db", "side", "web"]).await;
}

#[tokio::test]
async fn restarts_and_ways_back_name_the_dependants_too() {
    let cluster = deployed(SHOP).await;
    let all = ["db", "side", "web", "worker"];
    verify(&cluster, "-p test restart", &all).await;
    verify(&cluster, "-p test restart db", &["db"]).await;
    cluster.nodes[0].run("flocker snapshot create data").await.unwrap();
    verify(&cluster, "snapshot rollback data newest --yes", &all).await;
    for (command, services) in [
        ("-p test rollback --all --yes", &["web"][..]),
        ("-p test rollback --all --data --yes", &all),
        ("rollback web --yes", &["web"]),
    ] {
        cluster.up(&SHOP.replace("web:1", "web:2")).await;
        sleep(BACKGROUND).await;
        verify(&cluster, command, services).await;
    }
}

#[tokio::test]
async fn the_restore_of_a_file_names_the_services_if_it_replaces_a_database() {
    let cluster = deployed(SHOP).await;
    let file = cluster.mounts("db")["/data"].join("app");
    let write = |content: &str| write_plain(&file, content.as_bytes(), 0o600).unwrap();
    write("text");
    cluster.nodes[0].run("flocker snapshot create data --name before").await.unwrap();
    let command = "snapshot restore data before app";
    verify(&cluster, command, &[]).await;
    // Only the master has this version.
    write("SQLite format 3\0");
    verify(&cluster, command, &["db", "side", "web", "worker"]).await;
}

#[tokio::test]
async fn the_plan_of_an_upgrade_follows_a_worker_from_node_to_node() {
    let cluster = deployed(SHOP).await;
    let first = node_of(&cluster, "worker").await;
    let mut nodes = Vec::from_iter(cluster.nodes.iter().map(|node| node.cx.name.to_string()));
    nodes.sort_by_key(|node| *node != first);
    let request = PlacementRequest::PlanUpgrade { nodes: nodes.clone() };
    let plan = cluster.nodes[0].api.placement(request, mpsc::channel(1).0).await.unwrap();

    let mut seen = Vec::new();
    for node in &nodes {
        for command in ["drain", "undrain"] {
            let before = containers(&cluster).await;
            cluster.nodes[0].run(&format!("flocker node {command} {node}")).await.unwrap();
            sleep(BACKGROUND).await;
            seen.extend(containers(&cluster).await.difference(&before).map(|it| it.0.clone()));
        }
    }
    seen.sort();
    let starts = plan.containers.iter().flat_map(|change| {
        std::iter::repeat_n(format!("{} on {}", change.service, change.node), change.starts.into())
    });
    assert_eq!(Vec::from_iter(starts), seen);
    assert!(plan.containers.iter().filter(|change| change.service == name("worker")).count() > 1);
}

#[tokio::test]
async fn a_member_moves_to_the_node_of_another_only_by_force() {
    let member = "{image: db, expose: [1], volumes: [/data], x-flocker: {member-of: db}}";
    let cluster = deployed(&format!("services: {{a: {member}, b: {member}, c: {member}}}")).await;
    let node = &cluster.nodes[0];
    let (home, taken) = (node_of(&cluster, "a").await, node_of(&cluster, "b").await);
    for command in [format!("move a --to {taken}"), "move a --region test".to_owned()] {
        let refusal = node.run(&format!("flocker {command}")).await.unwrap_err();
        assert!(refusal.contains("two members") && refusal.contains("--force"), "{refusal}");
    }
    assert_eq!(node_of(&cluster, "a").await, home);

    let plan = verify(&cluster, &format!("move a --to {taken} --force"), &["a"]).await;
    assert!(plan.contains("two members"), "{plan}");
    verify(&cluster, &format!("move a --to {home}"), &["a"]).await;
}
