//! Tests of `flocker_agent::node::detour` on whole agents.

use std::time::Duration;

use flocker_base::StoreId;

use crate::agent::wiring::testing::{DATABASE, TestCluster};

#[tokio::test]
async fn a_snapshot_reaches_its_replica_through_a_third_node() {
    let cluster = TestCluster::start(3).await;
    cluster.stop_task("peers");
    cluster.deploy(DATABASE).await;
    let volume = cluster.nodes[0].volume("data");
    let master = cluster.master_of(volume.id).await;
    let replica = volume.birth.replicas[1];
    let third = cluster.nodes.iter().find(|node| !volume.birth.replicas.contains(&node.cx.me));
    let (dialer, third) = (&master.cx.dialer, third.expect("a third node").cx.me);
    assert!(dialer.reaches_through(third, replica).await);
    assert!(!dialer.reaches_through(third, StoreId::from_bytes([77; 16])).await);

    let send = async |content| {
        master.write(volume.id, "table", content);
        let deadline = Duration::from_secs(30);
        Box::pin(master.cx.replicator.bring_up_to_date(volume.id, replica, deadline)).await
    };
    dialer.set_detours([(replica, third)].into());
    let head = send("rows").await.expect("it is replicated");
    assert_eq!(master.cx.replicator.head(volume.id).map(|(head, _)| head), Some(head));
    dialer.set_detours([(replica, StoreId::from_bytes([77; 16]))].into());
    assert!(send("more rows").await.is_err(), "the detour is what is used");
}
