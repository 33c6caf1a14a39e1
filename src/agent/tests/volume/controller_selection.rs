//! Restarts on a node whose Docker does not respond.

use std::time::Duration;

use crate::agent::wiring::testing::{TestCluster, eventually, name};
use crate::api::{Operations as _, ServiceRequest, ServiceState};
use crate::engine::Instance;

const ALONE: &str = "volumes: {data: }
services:
  app: {image: app, expose: [1], volumes: ['data:/data']}
";
const SIDECAR: &str = "  sidecar: {image: app, expose: [2], volumes: ['data:/data']}";

/// Returns the cluster, the number of the node without Docker, and the instance that is to restart.
async fn restart_without_docker(nodes: u8, file: &str) -> (TestCluster, usize, Instance) {
    let mut cluster = TestCluster::with_containers(nodes).await;
    cluster.up(file).await;
    cluster.until_state("app", ServiceState::Running).await;
    cluster.settle().await;
    let (node, instance) = cluster.running("app").await;
    let master = cluster.nodes.iter().position(|it| it.cx.me == node.cx.me).expect("a node");
    cluster.override_docker(master, |_| Some((500, "{}")));
    let cx = &cluster.nodes[master].cx;
    eventually("Docker is lost", async || cx.docker.lost().then_some(())).await;
    let request = ServiceRequest::Restart { service: name("app") };
    let restart = cluster.nodes[master].api.service(request, tokio::sync::mpsc::channel(1).0);
    if let Ok(result) = tokio::time::timeout(Duration::from_secs(20), restart).await {
        result.expect("it is not refused");
    }
    (cluster, master, instance)
}

async fn waits_for_docker(nodes: u8, file: &str) {
    let (mut cluster, master, before) = restart_without_docker(nodes, file).await;
    assert_eq!(cluster.running("app").await.1.started, before.started);
    cluster.override_docker(master, |_| None);
    eventually("it has restarted", async || {
        (cluster.running("app").await.1.started != before.started).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_restart_waits_for_docker_if_no_node_can_take_over() {
    waits_for_docker(1, ALONE).await;
}

#[tokio::test]
async fn a_restart_waits_for_docker_if_another_service_keeps_the_volume_here() {
    waits_for_docker(3, &format!("{ALONE}{SIDECAR}")).await;
}

#[tokio::test]
async fn a_restart_without_docker_hands_the_volume_over() {
    let (cluster, master, _) = restart_without_docker(3, ALONE).await;
    eventually("another node runs it", async || {
        (cluster.running("app").await.0.cx.me != cluster.nodes[master].cx.me).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_stop_first_restart_without_a_volume_waits_for_docker() {
    let app = "{image: app, expose: [1], deploy: {update_config: {order: stop-first}}}";
    waits_for_docker(1, &format!("services: {{app: {app}}}")).await;
}
