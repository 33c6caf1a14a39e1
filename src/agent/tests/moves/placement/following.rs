//! Which stateless services follow their project's volumes, and when.

#![expect(clippy::disallowed_methods, reason = "tests write a container's files")]

use std::fs;
use std::time::Duration;

use flocker_agent::context::colocation;
use flocker_agent::service::stateless::layout::{self, Layout};
use flocker_base::StoreId;
use flocker_records::annotations::STARTUP;
use flocker_records::startup::Startup;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::{ask, mark, until_on};
use crate::agent::wiring::testing::{TestCluster, TestNode, eventually, name};
use crate::api::{
    Availability, Destination, MarkRequest, MoveRequest, Operations as _, PlacementRequest,
    ServiceRequest,
};

const SHOP: &str = "
volumes: {data: }
services:
  db: {image: db, expose: [1], volumes: ['data:/data']}
  web: {image: web, expose: [1]}
  wiki: {image: web, expose: [1]}
  worker: {image: worker, restart: always, deploy: {update_config: {order: start-first}}}
";
const WHILE: Duration = Duration::from_secs(15);

async fn deployed(file: &str) -> TestCluster {
    let cluster = TestCluster::with_containers(3).await;
    for node in &cluster.nodes {
        node.engine.keep_layers(node.directory.path().join("fake-layers"));
    }
    cluster.up(file).await;
    cluster.settle().await;
    cluster
}

/// The node and the process of each instance of these services.
async fn processes(cluster: &TestCluster, services: &[&str]) -> Vec<(StoreId, u32)> {
    let mut all = Vec::new();
    for service in services {
        let instances = cluster.instances(service).await;
        all.extend(instances.iter().map(|(node, instance)| (node.cx.me, instance.pid)));
    }
    all
}

async fn write_file(cluster: &TestCluster, service: &str) {
    let (node, instance) = cluster.running(service).await;
    fs::write(node.engine.layer_of(instance.service).join("page"), "page").expect("writes");
}

/// Moves the database to some other node, and returns that.
async fn move_db(cluster: &TestCluster) -> &TestNode {
    let (from, _) = cluster.running("db").await;
    let to = cluster.nodes.iter().find(|node| node.cx.me != from.cx.me).expect("another node");
    let request = MoveRequest { service: name("db"), to: Destination::Node(to.cx.name.clone()) };
    to.api.move_service(request, mpsc::channel(64).0).await.expect("moves");
    to
}

#[tokio::test]
async fn a_worker_and_a_server_with_files_follow_the_database_only_at_their_next_restart() {
    let cluster = deployed(SHOP).await;
    let staying = ["wiki", "worker"];
    let before = processes(&cluster, &staying).await;
    write_file(&cluster, "wiki").await;
    let to = move_db(&cluster).await;
    until_on(&cluster, "web", to.cx.name.as_str()).await;
    sleep(WHILE).await;
    assert_eq!(processes(&cluster, &staying).await, before);

    for service in staying {
        let request = ServiceRequest::Restart { service: name(service) };
        to.api.service(request, mpsc::channel(64).0).await.expect("restarts");
        until_on(&cluster, service, to.cx.name.as_str()).await;
    }
    let (_, wiki) = cluster.running("wiki").await;
    assert!(to.engine.layer_of(wiki.service).join("page").exists());
}

#[tokio::test]
async fn every_node_can_tell_of_files_that_were_just_written() {
    let cluster = deployed(SHOP).await;
    write_file(&cluster, "wiki").await;
    let (home, _) = cluster.running("wiki").await;
    let asker = cluster.nodes.iter().find(|node| node.cx.me != home.cx.me).expect("another node");
    layout::refresh(&asker.cx).await;
    let nodes = layout::nodes(&asker.cx);
    let node = nodes.iter().find(|node| node.store == home.cx.me).expect("it has reported");
    let view = asker.cx.map_view();
    let stays = ["web", "wiki", "worker"].map(|it| layout::stay(&view, &asker.service(it), node));
    assert_eq!(stays, [None, Some(layout::Stay::OwnFiles), Some(layout::Stay::NoRequests)]);

    let layout = Layout::new(&asker.cx, &view, colocation::all(&asker.cx), &nodes);
    assert_eq!(layout.shares(&view, &asker.service("wiki")), [(home.cx.me, 1)].into());
}

#[tokio::test]
async fn a_singleton_stays_although_it_opens_a_port() {
    let cluster = deployed("services: {beat: {image: worker, restart: always}}").await;
    let (node, _) = cluster.running("beat").await;
    let beat = node.service("beat");
    let mut learnt = Startup::default();
    learnt.ports.insert(9100);
    node.cx.map.edit_annotated(&[], &[STARTUP.set(&beat.id, &learnt)]).expect("writes");
    let view = eventually("the map has the port", async || {
        Some(node.cx.map_view()).filter(|view| Startup::of(view, beat.id).has_other_ports())
    })
    .await;
    let stay = layout::stay(&view, &beat, &layout::own_node(&node.cx));
    assert_eq!(stay, Some(layout::Stay::Singleton));
}

#[tokio::test]
async fn workers_leave_a_drained_node_and_do_not_return() {
    let cluster = deployed("services: {worker: {image: worker, restart: always, scale: 3}}").await;
    ask(&cluster, PlacementRequest::Mark(mark(&["node-3"], Availability::Drained)))
        .await
        .expect("drains");
    cluster.settle().await;
    let drained = processes(&cluster, &["worker"]).await;
    assert!(drained.iter().all(|(node, _)| *node != cluster.nodes[2].cx.me));

    ask(&cluster, PlacementRequest::Mark(mark(&["node-3"], Availability::Active)))
        .await
        .expect("undrains");
    sleep(WHILE).await;
    assert_eq!(processes(&cluster, &["worker"]).await, drained);
}

#[tokio::test]
async fn in_a_drain_stateless_services_wait_for_the_database() {
    let cluster = deployed(SHOP).await;
    write_file(&cluster, "wiki").await;
    let (home, db) = cluster.running("db").await;
    let stateless = ["web", "wiki", "worker"];
    let before = processes(&cluster, &stateless).await;
    let lock = home.cx.volumes.locks.acquire(db.volume, "test".to_owned(), home.cx.now());
    let lock = lock.expect("unlocked");
    let drain = PlacementRequest::Mark(mark(&[home.cx.name.as_str()], Availability::Drained));
    let meanwhile = async {
        sleep(WHILE).await;
        assert_eq!(processes(&cluster, &stateless).await, before);
        drop(lock);
    };
    tokio::join!(ask(&cluster, drain), meanwhile).0.expect("drains");
    let (to, _) = cluster.running("db").await;
    for service in stateless {
        until_on(&cluster, service, to.cx.name.as_str()).await;
    }
}

#[tokio::test]
async fn they_do_not_wait_for_a_database_that_cannot_leave() {
    let rule = "deploy: {placement: {constraints: [node.hostname == node-2]}}, volumes: ['data";
    let cluster = deployed(&SHOP.replace("volumes: ['data", rule)).await;
    let drain = MarkRequest { partial: true, ..mark(&["node-2"], Availability::Drained) };
    ask(&cluster, PlacementRequest::Mark(drain)).await.expect("drains");
    assert_eq!(cluster.running("db").await.0.cx.name, name("node-2"));
    eventually("the others have left", async || {
        (cluster.nodes[1].cx.engine.instances().await.len() == 1).then_some(())
    })
    .await;
}
