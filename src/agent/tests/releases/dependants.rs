//! When a volume's data goes back, the services that depend on its server are restarted.

use std::time::Duration;

use flocker_base::BootTime;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::agent::wiring::testing::{TestCluster, eventually, name};
use crate::api::{Destination, MoveRequest, Operations as _, RollbackRequest, ServiceRequest};

const OTHERS: [&str; 4] = ["app", "front", "tolerant", "unrelated"];

fn file(version: u8) -> String {
    let own =
        "image: app, expose: [1], deploy: {placement: {constraints: [node.hostname == node-1]}}";
    format!(
        "x-flocker: {{placement: spread}}
services:
  db: {{image: 'db:{version}', expose: [1], volumes: ['data:/data']}}
  app: {{{own}, depends_on: [db]}}
  front: {{{own}, depends_on: [app]}}
  tolerant: {{{own}, depends_on: [db], x-flocker: {{restart-on-data-loss: false}}}}
  unrelated: {{{own}}}
volumes: {{data: }}"
    )
}

async fn move_database(cluster: &TestCluster, node: usize) {
    let target = &cluster.nodes[node];
    if cluster.running("db").await.0.cx.me != target.cx.me {
        let to = Destination::Node(target.cx.name.clone());
        let request = MoveRequest { service: name("db"), to };
        target.api.move_service(request, mpsc::channel(64).0).await.unwrap();
    }
    cluster.settle().await;
    sleep(Duration::from_secs(20)).await;
}

async fn start() -> TestCluster {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(&file(1)).await;
    cluster.settle().await;
    move_database(&cluster, 1).await;
    cluster
}

/// When the instances of [`OTHERS`] have started.
async fn starts(cluster: &TestCluster) -> Vec<BootTime> {
    let mut all = Vec::new();
    for service in OTHERS {
        all.push(cluster.running(service).await.1.started);
    }
    all
}

async fn assert_dependants_restart_once(cluster: &TestCluster, before: &[BootTime]) {
    eventually("front is restarted", async || (starts(cluster).await[1] > before[1]).then_some(()))
        .await;
    sleep(Duration::from_secs(20)).await;
    let after = starts(cluster).await;
    assert!(before[0] < after[0] && after[0] <= after[1], "{before:?} {after:?}");
    assert_eq!(after[2..], before[2..]);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(starts(cluster).await, after);
}

#[tokio::test]
async fn a_failover_restarts_dependants_and_is_named_and_a_move_does_neither() {
    let cluster = start().await;
    let (node, before) = (&cluster.nodes[0], starts(&cluster).await);
    move_database(&cluster, 2).await;
    assert_eq!(starts(&cluster).await, before);
    assert!(!node.event_kinds().await.contains(&"volume.failed-over".to_owned()));

    cluster.isolate(2).await;
    assert_dependants_restart_once(&cluster, &before).await;
    let events = node.cx.events.after(0, Duration::ZERO).await.events;
    let failovers = Vec::from_iter(events.iter().filter(|it| it.kind == "volume.failed-over"));
    let text = "volume data failed over from node-3 to node-";
    assert!(failovers.len() == 1 && failovers[0].text.starts_with(text), "{events:#?}");
    let problems = node.api.status().await.unwrap().attention;
    assert!(problems.iter().any(|problem| problem.text.contains(text)), "{problems:#?}");
}

#[tokio::test]
async fn a_rollback_of_data_restarts_dependants() {
    let cluster = start().await;
    cluster.up(&file(2)).await;
    cluster.settle().await;
    cluster.touch("db", "/data", "migrated");
    sleep(Duration::from_secs(20)).await;
    let before = starts(&cluster).await;
    let request = RollbackRequest { service: name("db"), to: None, data: true };
    cluster.nodes[0].api.rollback(request, mpsc::channel(1).0).await.unwrap();
    assert_dependants_restart_once(&cluster, &before).await;
}

#[tokio::test]
async fn a_new_database_is_ready_when_a_replica_has_its_initialisation() {
    let cluster = TestCluster::with_containers(3).await;
    let volumes = "volumes: {data: {x-flocker: {snapshot-every: 10m, lag-limit: 1h}}}";
    cluster
        .up(&format!("services: {{db: {{image: db, volumes: ['data:/data']}}}}\n{volumes}"))
        .await;
    cluster.settle().await;
    sleep(Duration::from_secs(10)).await;
    cluster.touch("db", "/data", "tables");
    let request = ServiceRequest::Await { services: vec![name("db")], within_ms: 60_000 };
    cluster.nodes[0].api.service(request, mpsc::channel(1).0).await.unwrap();

    let data = cluster.nodes[0].volume("data").id;
    let master = cluster.nodes.iter().position(|node| node.cx.holds(data).is_some()).unwrap();
    cluster.isolate(master).await;
    eventually("it fails over", async || {
        let mut masters = cluster.nodes.iter().map(|node| node.cx.serves(data).is_some());
        masters.position(|serves| serves).filter(|new| *new != master)
    })
    .await;
    assert_eq!(cluster.files("db", "/data"), ["tables"]);
}
