//! Tests of `flocker_releases::services` on whole agents.

use std::time::Duration;

use flocker_gossip::model::ServiceSpec;
use flocker_releases::services::{SETTLE_TIMEOUT, mark_stopped, restart, until_settled};
use tokio::sync::mpsc;

use crate::agent::wiring::testing::TestCluster;

#[tokio::test]
async fn a_stop_fails_once_a_start_has_overtaken_it() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up("services: {db: {image: db, volumes: ['data:/data']}}\nvolumes: {data: }").await;
    cluster.settle().await;
    let node = cluster.running("db").await.0;
    let overtaken = ServiceSpec { stopped: true, ..node.service("db") };
    let result =
        Box::pin(until_settled(&node.cx, &overtaken, SETTLE_TIMEOUT, &mpsc::channel(1).0)).await;
    assert!(result.unwrap_err().message.contains("another command may have started it"));
}

#[tokio::test]
async fn a_restart_fails_once_a_stop_has_overtaken_it() {
    for volumes in ["[]", "[/data]"] {
        let cluster = TestCluster::with_containers(1).await;
        let web =
            format!("image: web, command: [never-ready], ports: ['81:1'], volumes: {volumes}");
        cluster.up(&format!("services: {{web: {{{web}}}}}")).await;
        let node = cluster.running("web").await.0;
        let (name, progress) = (node.service("web").name, mpsc::channel(1).0);
        let stop = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            mark_stopped(&node.cx, &name, true).await.expect("it is marked");
        };
        let (result, ()) = tokio::join!(Box::pin(restart(&node.cx, &name, &progress)), stop);
        let error = result.unwrap_err();
        assert!(error.message.contains("another command may have stopped"), "{error}");
    }
}

#[tokio::test]
async fn a_restart_follows_a_definition_that_replaces_its_own() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up("services: {web: {image: web}}").await;
    let (cx, before) = (&cluster.nodes[0].cx, cluster.nodes[0].service("web"));
    // As if a concurrent deployment had won against the restart's edit.
    let wanted = ServiceSpec { restarts: 1, ..before.clone() };
    let progress = mpsc::channel(1).0;
    let wait =
        || flocker_releases::services::until_restarted(cx, &before, wanted.clone(), &progress);
    assert!(wait().await.unwrap_err().message.contains("has undone the restart"));
    cluster.up("services: {web: {image: web, environment: {V: new}}}").await;
    wait().await.unwrap();
}
