//! A volume with a `writer`, on nodes whose containers are fakes.

use std::time::Duration;

use flocker_agent::service::bundles::unpack_for;
use flocker_gossip::model::BundleId;
use flocker_records::annotations::MIRROR;
use flocker_records::lifecycle;
use flocker_records::mirrors::{self, Published};

use crate::agent::wiring::testing::{TestCluster, TestNode, eventually, name};
use crate::api::{Operations as _, ServiceState};
use crate::engine::bundle;

const FILE: &str = "
x-flocker: {placement: spread}
services:
  setup: {image: setup, volumes: ['certs:/out'], deploy: {mode: replicated-job}}
  db: {image: db, expose: [1], volumes: ['certs:/certs', 'data:/data']}
volumes: {certs: {x-flocker: {writer: setup}}, data: }
";

fn certificate(node: &TestNode) -> Option<String> {
    let directory = node.cx.bundles.unpacked(&mirrors::directory(&(name("test"), name("certs"))));
    std::fs::read_to_string(bundle::content(&directory).join("ca")).ok()
}

#[tokio::test]
async fn a_reader_starts_on_what_was_written_and_gets_later_changes_without_a_restart() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(FILE).await;
    let (writer, setup) = cluster.running("setup").await;
    writer.write(setup.volume, "ca", "first");
    writer.engine.exit(setup.service, 0);
    let (reader, db) = cluster.running("db").await;
    assert_ne!(db.volume, setup.volume);
    assert_eq!(certificate(reader).as_deref(), Some("first"));

    writer.write(setup.volume, "ca", "renewed");
    for node in &cluster.nodes {
        eventually("it arrives", async || certificate(node).filter(|text| text == "renewed")).await;
    }
    assert_eq!(cluster.running("db").await.1.pid, db.pid);
}

#[tokio::test]
async fn a_reader_can_restart_although_no_node_has_the_newest_files() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(FILE).await;
    let (node, setup) = cluster.running("setup").await;
    node.write(setup.volume, "ca", "first");
    node.engine.exit(setup.service, 0);
    let db = node.service("db");
    let started = || lifecycle::progress(&node.cx.map_view(), db.id).started;
    eventually("it has started", async || started()).await;

    let lost = Published { bundle: Some(BundleId::from_hash(&[7; 32])), ..Published::default() };
    let change = MIRROR.update(&node.cx.map_view(), &(name("test"), name("certs")), &lost);
    node.cx.map.edit_annotated(&[], &[change.expect("differs")]).expect("writes");
    unpack_for(&node.cx, &db).await.expect("has the older files");
    assert_eq!(certificate(node).as_deref(), Some("first"));
}

#[tokio::test]
async fn readers_wait_and_status_says_why_while_the_volume_is_too_large() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(FILE).await;
    let (node, setup) = cluster.running("setup").await;
    node.write(setup.volume, "ca", &"x".repeat(3 << 20));
    node.engine.exit(setup.service, 0);
    eventually("status says why", async || {
        let status = node.api.status().await.ok()?;
        status.attention.into_iter().find(|entry| entry.text.contains("more than 2 MiB"))
    })
    .await;
    cluster.until_state("db", ServiceState::Waiting).await;
    node.write(setup.volume, "ca", "small");
    eventually("it is published", async || certificate(node)).await;
    // The time is virtual. The reader must not wait for the periodic pass over all volumes.
    let published = node.cx.now();
    cluster.running("db").await;
    assert!(node.cx.now() - published < Duration::from_secs(5));
}
