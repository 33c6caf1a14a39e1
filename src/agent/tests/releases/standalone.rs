//! Deployments without a project, on whole agents.

use flocker_agent::volume::pending_edits::look;
use flocker_gossip::membership::Liveness;

use crate::agent::wiring::testing::{TestCluster, TestNode};
use crate::api::Operations as _;

/// Deploys `db` and its volume `data`, which both change with the version. Returns the warnings.
async fn deploy(node: &TestNode, version: u8) -> Vec<String> {
    let file = format!(
        "services:
  db: {{command: [serve, v{version}], volumes: ['data:/data']}}
volumes:
  data:
    x-flocker: {{replicas: 1, remote-replicas: 0, snapshot-every: {version}s}}"
    );
    let deployment = crate::manifest::parse("test", file.as_bytes(), &|_| None).unwrap();
    node.api.deploy(deployment).await.unwrap().warnings
}

#[tokio::test]
async fn edits_are_queued_for_a_master_that_is_away() {
    let cluster = TestCluster::start(3).await;
    deploy(&cluster.nodes[0], 1).await;
    cluster.stop_task("waiting edits");
    let master = cluster.master_of(cluster.nodes[0].volume("data").id).await;
    let index = cluster.nodes.iter().position(|node| node.cx.me != master.cx.me).unwrap();
    let author = &cluster.nodes[index];
    assert_eq!(deploy(author, 2).await, [""; 0]);
    assert_eq!(author.service("db").command, ["serve", "v2"]);
    let policy = author.volume("data").policy;

    cluster.set_liveness(index, Liveness::Suspected);
    cluster.cut_off(index);
    let warnings = deploy(author, 3).await;
    let queued = warnings.iter().filter_map(|line| line.split_once(": the change is pending"));
    let records = Vec::from_iter(queued.map(|(record, _)| record));
    assert_eq!(records, ["volume data", "service db"], "{warnings:?}");
    assert_eq!(master.service("db").command, ["serve", "v2"]);

    cluster.set_liveness(index, Liveness::Live);
    cluster.heal().await;
    look(&author.cx).await.unwrap();
    assert_eq!(master.service("db").command, ["serve", "v3"]);
    assert_ne!(master.volume("data").policy, policy);
}
