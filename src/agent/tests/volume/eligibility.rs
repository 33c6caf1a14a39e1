//! Tests of `flocker_agent::volume::eligibility` on whole agents.

use crate::agent::wiring::testing::{DATABASE, TestCluster, name};
use crate::api::{Destination, ErrorCode, MoveRequest, Operations as _};

#[tokio::test]
async fn a_move_to_a_node_that_abstains_is_refused_while_the_service_runs() {
    let cluster = TestCluster::start(3).await;
    cluster.deploy(DATABASE).await;
    let (volume, service) = (cluster.nodes[0].volume("data"), cluster.nodes[0].service("db"));
    let master = cluster.master_of(volume.id).await;
    let before = master.instance(&service).await.expect("it runs");
    let target = cluster.nodes.iter().find(|node| node.cx.me != master.cx.me).expect("a peer");
    target.cx.health.abstentions.begin(volume.id, target.cx.now());

    let to = Destination::Node(target.cx.name.clone());
    let (progress, _lines) = tokio::sync::mpsc::channel(64);
    let moved = master.api.move_service(MoveRequest { service: name("db"), to }, progress).await;
    let error = moved.expect_err("it is refused");
    assert_eq!(error.code, ErrorCode::CannotPlace);
    assert!(error.message.contains("abstains"), "{error}");
    assert_eq!(master.instance(&service).await.map(|it| it.pid), Some(before.pid));
    assert_eq!(master.cx.serves(volume.id), Some(before.epoch));
}
