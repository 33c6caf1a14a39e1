//! A cluster becomes smaller by the steps of the manual.

use std::time::Duration;

use crate::agent::tests::command_line::advice;
use crate::agent::wiring::testing::{TestCluster, eventually};
use crate::api::Operations as _;

const SHOP: &str = "
services:
  db:
    image: db
    expose: [1]
    volumes: ['data:/data']
    deploy: {placement: {x-flocker: {prefer: [node.hostname == node-3]}}}
volumes: {data: {}}
";

/// The service runs on `node-3`, and has written a row.
async fn shop(nodes: u8) -> TestCluster {
    let cluster = TestCluster::with_containers(nodes).await;
    cluster.up(SHOP).await;
    cluster.settle().await;
    let volume = cluster.nodes[0].volume("data").id;
    cluster.master_of(volume).await.write(volume, "row", "kept");
    cluster
}

async fn stop_last(cluster: &mut TestCluster) {
    let stopped = cluster.nodes.pop().unwrap().cx.me;
    let is_noticed = || cluster.nodes.iter().all(|node| !node.cx.is_live(stopped));
    eventually("the node is missed", async || is_noticed().then_some(())).await;
}

/// Drains, stops and removes the last node. Returns what the drain and the removal say.
async fn remove_last(cluster: &mut TestCluster) -> [String; 2] {
    let name = cluster.nodes.last().unwrap().cx.name.clone();
    let drain = format!("flocker node drain {name} --for-removal");
    let drained = cluster.nodes[0].run(&drain).await.unwrap();
    stop_last(cluster).await;
    let removed = cluster.nodes[0].run(&format!("flocker node rm {name} --yes")).await.unwrap();
    [drained, removed]
}

async fn until_healthy(cluster: &TestCluster) {
    let is_healthy = async || {
        let status = cluster.nodes[0].api.status().await.unwrap();
        status.attention.is_empty().then_some(())
    };
    eventually("status has no problems", is_healthy).await;
}

#[tokio::test]
async fn three_nodes_become_two_and_one_and_each_step_says_what_is_given_up() {
    let mut cluster = shop(3).await;
    let volume = cluster.nodes[0].volume("data").id;
    let plan = cluster.nodes[0].run("flocker node drain node-3 --for-removal --dry-run").await;
    assert!(plan.unwrap().contains("no longer fail over automatically"));

    for said in remove_last(&mut cluster).await {
        assert!(said.contains("no longer fail over automatically"), "{said}");
        assert!(!said.contains("replace"), "{said}");
    }
    for said in remove_last(&mut cluster).await {
        assert!(said.contains("only copy"), "{said}");
        assert!(!said.contains("replace"), "{said}");
    }
    until_healthy(&cluster).await;
    // Longer than a lease that would depend on a removed node.
    tokio::time::sleep(Duration::from_secs(90)).await;
    cluster.running("db").await;
    assert_eq!(cluster.master_of(volume).await.read(volume, "row"), "kept");
}

#[tokio::test]
async fn the_trash_does_not_block_a_removal_and_is_kept() {
    let mut cluster = shop(3).await;
    let volume = cluster.nodes[0].volume("data").id;
    for line in ["flocker service rm db --yes", "flocker volume rm data --yes"] {
        cluster.nodes[0].run(line).await.unwrap();
    }
    remove_last(&mut cluster).await;
    remove_last(&mut cluster).await;
    tokio::time::sleep(Duration::from_secs(90)).await;
    cluster.nodes[0].run("flocker volume undelete data").await.unwrap();
    assert_eq!(cluster.master_of(volume).await.read(volume, "row"), "kept");
}

#[tokio::test]
async fn a_lost_master_of_the_trash_is_removed_without_force() {
    let mut cluster = shop(3).await;
    for line in ["flocker service rm db --yes", "flocker volume rm data --yes"] {
        cluster.nodes[0].run(line).await.unwrap();
    }
    stop_last(&mut cluster).await;
    let said = cluster.nodes[0].run("flocker node rm node-3 --yes").await.unwrap();
    assert!(said.contains("in the trash"), "{said}");
}

#[tokio::test]
async fn a_majority_of_the_voters_is_not_drained_for_removal_at_once() {
    let cluster = shop(3).await;
    let node = &cluster.nodes[0];
    let root = node.cx.map.root();
    let refusal = node.run("flocker node drain node-2 node-3 --for-removal").await.unwrap_err();
    assert!(refusal.contains("one at a time"), "{refusal}");
    assert_eq!(node.cx.map.root(), root);
    node.run(advice(&refusal)).await.unwrap();
}

#[tokio::test]
async fn a_reinstalled_node_is_told_how_to_free_its_name() {
    let mut cluster = TestCluster::with_containers(3).await;
    stop_last(&mut cluster).await;
    let refusal = format!("{:#}", cluster.join("node-3").await.unwrap_err());
    cluster.nodes[0].run(&format!("{} --yes", advice(&refusal))).await.unwrap();
    cluster.converge().await;
    cluster.join("node-3").await.unwrap();
}
