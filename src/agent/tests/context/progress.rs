//! Tests of `flocker_agent::context::progress` on whole agents.

use flocker_snapshots::operations;
use tokio::sync::mpsc;

use crate::agent::wiring::testing::TestCluster;
use crate::api::ErrorCode;

#[tokio::test]
async fn an_operation_that_its_node_has_forgotten_has_an_unknown_outcome() {
    let cluster = TestCluster::start(2).await;
    let (here, there) = (&cluster.nodes[0].cx, cluster.nodes[1].cx.me);
    let error = operations::follow(here, there, 7, &mpsc::channel(1).0).await.unwrap_err();
    assert_eq!(error.code, ErrorCode::Internal);
    assert!(error.message.contains("may have had its effect"), "{error}");
}
