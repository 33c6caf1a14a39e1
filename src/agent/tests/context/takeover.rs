//! Tests of `flocker_agent::context::takeover` on whole agents.

use crate::agent::wiring::testing::{DATABASE, TestCluster, eventually};
use crate::api::Operations as _;

#[tokio::test]
async fn a_volume_cannot_fail_over_once_the_disks_of_all_its_replicas_are_full() {
    let cluster = TestCluster::start(3).await;
    cluster.deploy(&DATABASE.replace("{replicas: 1", "{replicas: 2")).await;
    let master = cluster.master_of(cluster.nodes[0].volume("data").id).await;
    let volume = async || master.api.status().await.expect("a status").volumes.remove(0);
    for replica in cluster.nodes.iter().filter(|node| node.cx.me != master.cx.me) {
        eventually("it can fail over", async || volume().await.can_fail_over.then_some(())).await;
        replica.fill_disk();
    }
    let is_told = async || volume().await.why_not.filter(|why| why.contains("full disk"));
    eventually("the full disks are the reason", is_told).await;
    assert!(!volume().await.can_fail_over);
}

#[tokio::test]
async fn the_only_possible_master_does_not_abstain() {
    let cluster = TestCluster::start(1).await;
    cluster.deploy(DATABASE).await;
    let volume = cluster.nodes[0].volume("data").id;
    let cx = &cluster.master_of(volume).await.cx;
    eventually("it is announced", async || cx.placement(volume)).await;
    cx.health.abstentions.begin(volume, cx.now());
    assert!(!flocker_agent::context::takeover::abstains(cx, volume, false));
}
