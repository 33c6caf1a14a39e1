//! A command keeps the settings that it leaves out, and each can return to its default. Those that need a certificate
//! authority, a name server or a network have such tests beside their code.

use flocker_api::maintenance::MaintenanceRequest;
use flocker_api::{NodeOperations as _, NotifyRequest, Operations as _};

use crate::agent::wiring::testing::{TestCluster, TestNode};

const FILE: &str = "
services:
  web: {image: app, volumes: ['data:/data'], x-flocker: {routes: ['http://shop.example.com']}}
volumes: {data: }";

/// A command, an option that changes a setting, and one that restores its default.
const SETTINGS: [(&str, &str, &str); 7] = [
    ("maintenance on -p test", "--message later", "--message="),
    ("maintenance on -p test", "--allow 192.0.2.0/24", "--allow="),
    ("maintenance on -p test", "--retry-after 1h", "--retry-after 5m"),
    // The simulator has no TCP, so nothing is sent there.
    ("notify add ops http://127.0.0.1:9/", "--type ntfy", "--type webhook"),
    ("route add tcp://:7000 web -p test", "--proxy-protocol", "--reset"),
    ("volume set data -p test --replicas 0", "--failover manual", "--failover auto"),
    ("node label node-1 disk=ssd", "rack=a", "rack-"),
];

async fn stored(node: &TestNode) -> String {
    let pages = node.api.maintenance(MaintenanceRequest::List).await.unwrap().projects;
    let receivers = node.api.notify(NotifyRequest::List).await.unwrap().receivers;
    let kinds = Vec::from_iter(receivers.iter().map(|receiver| receiver.kind));
    let labels = node.api.nodes().await.unwrap().nodes.remove(0).labels;
    let view = node.cx.map_view();
    let routes = Vec::from_iter(view.routes().map(|route| &route.spec));
    let policies = Vec::from_iter(view.volumes().map(|volume| &volume.spec.policy));
    format!("{pages:?} {kinds:?} {routes:?} {policies:?} {labels:?}")
}

#[tokio::test]
async fn a_command_keeps_the_settings_that_it_leaves_out() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(FILE).await;
    cluster.settle().await;
    let node = &cluster.nodes[0];
    for (command, change, reset) in SETTINGS {
        let after = async |options: &str| {
            node.run(&format!("flocker {command} {options}")).await.unwrap();
            stored(node).await
        };
        let default = after(reset).await;
        let changed = after(change).await;
        assert_ne!(changed, default, "{command} {change}");
        assert_eq!(after("").await, changed, "{command} keeps {change}");
        assert_eq!(after(reset).await, default, "{command} {reset}");
    }
}
