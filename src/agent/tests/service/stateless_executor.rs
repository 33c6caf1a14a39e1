//! Tests of `flocker_agent::service::stateless::executor` on whole agents.

use flocker_agent::service::stateless::executor::start;
use flocker_base::ServiceId;

use crate::agent::wiring::testing::TestCluster;

#[tokio::test]
async fn an_instance_that_starts_while_its_node_leaves_is_stopped() {
    let cluster = TestCluster::without_controllers(1).await;
    cluster.deploy("services: {web: {command: [serve]}}").await;
    let node = &cluster.nodes[0];
    for is_leaving in [false, true] {
        let id = ServiceId::from_bytes([is_leaving.into(); 16]);
        node.cx.shutting_down.store(is_leaving, std::sync::atomic::Ordering::Relaxed);
        start(&node.cx, id, node.service("web")).await.unwrap();
        assert_eq!(node.engine.is_running(id), !is_leaving);
    }
}
