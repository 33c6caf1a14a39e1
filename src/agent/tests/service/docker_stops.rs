//! Stops through Docker, on nodes whose containers are fakes.

use std::time::Duration;

use flocker_records::docker_stops::is_marked;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::agent::wiring::testing::{TestCluster, eventually, name};
use crate::api::{Operations as _, ServiceRequest, ServiceState};
use crate::engine::Engine as _;

async fn until_marked(cluster: &TestCluster, expected: bool) {
    for node in &cluster.nodes {
        let has_mark = || is_marked(&node.cx.map_view(), &node.service("web"));
        eventually("the mark changes", async || (has_mark() == expected).then_some(())).await;
    }
}

async fn start(cluster: &TestCluster) {
    let request = ServiceRequest::Start { service: name("web") };
    cluster.nodes[0].api.service(request, mpsc::channel(1).0).await.unwrap();
}

#[tokio::test]
async fn a_stopped_container_stays_until_docker_or_flocker_starts_it() {
    for keys in ["volumes: [/data]", "restart: always", "deploy: {replicas: 2}"] {
        let cluster = TestCluster::with_containers(2).await;
        cluster.up(&format!("services: {{web: {{image: web, {keys}}}}}")).await;
        cluster.until_state("web", ServiceState::Running).await;
        let (node, first) = cluster.running("web").await;
        let is_kept = async || node.engine.instances().await.iter().any(|own| own.pid == first.pid);

        node.engine.docker_stop(first.service);
        until_marked(&cluster, true).await;
        sleep(Duration::from_secs(90)).await;
        let attention = node.api.status().await.unwrap().attention;
        assert!(attention.iter().any(|entry| entry.text.contains("through Docker")), "{keys}");
        node.engine.docker_start(first.service);
        until_marked(&cluster, false).await;
        cluster.until_state("web", ServiceState::Running).await;
        assert!(is_kept().await, "{keys}");

        node.engine.docker_stop(first.service);
        until_marked(&cluster, true).await;
        start(&cluster).await;
        cluster.until_state("web", ServiceState::Running).await;
        assert!(!is_kept().await, "{keys}");
    }
}

#[tokio::test]
async fn a_stop_outlasts_its_container_and_ends_with_a_deployment() {
    for volumes in ["[/data]", "[]"] {
        let cluster = TestCluster::with_containers(1).await;
        let file = format!("services: {{web: {{image: web, volumes: {volumes}}}}}");
        cluster.up(&file).await;
        let (node, first) = cluster.running("web").await;
        node.engine.docker_stop(first.service);
        until_marked(&cluster, true).await;
        node.engine.kill(first.service).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        assert_eq!(node.engine.instances().await, []);
        cluster.until_state("web", ServiceState::Stopped).await;
        cluster.up(&file).await;
        cluster.until_state("web", ServiceState::Running).await;
    }
}
