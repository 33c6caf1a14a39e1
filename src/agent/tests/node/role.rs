//! Tests of `flocker_agent::node::role` on whole agents.

use flocker_agent::node::role::change;
use flocker_gossip::model::NodeSpec;

use crate::agent::wiring::testing::TestCluster;

#[tokio::test]
async fn a_replica_that_the_map_does_not_list_yet_keeps_a_node_from_becoming_a_witness() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.deploy("services: {db: {image: db, volumes: ['data:/data']}}\nvolumes: {data: }").await;
    let node = &cluster.nodes[0];
    let view = node.cx.map_view();
    let me = &view.node(&node.cx.me).expect("listed").spec;
    let other = NodeSpec { store: flocker_base::StoreId::from_bytes([9; 16]), ..me.clone() };
    assert!(change(&view, &other, true, &[]).is_ok());
    let refused = change(&view, &other, true, &[node.volume("data").id]).expect_err("refused");
    assert!(refused.to_string().contains("(data)"), "{refused}");
}
