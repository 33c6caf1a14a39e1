//! Tests of `flocker_moves::migration::relief` on whole agents.

use flocker_moves::migration::relief::publish;

use crate::agent::wiring::testing::TestCluster;

#[tokio::test]
async fn lasting_pressure_is_told_in_one_event() {
    let cluster = TestCluster::without_controllers(1).await;
    let (node, mut reminded) = (&cluster.nodes[0], None);
    let mut events_after = async |advice: Option<&str>| {
        publish(&node.cx.moves, advice.map(str::to_owned), &mut reminded);
        node.event_kinds().await.iter().filter(|it| *it == "placement.pressure").count()
    };
    assert_eq!(events_after(Some("99% used")).await, 1);
    assert_eq!(events_after(Some("100% used")).await, 1);
    assert_eq!(events_after(None).await, 1);
    assert_eq!(events_after(Some("98% used")).await, 2);
}
