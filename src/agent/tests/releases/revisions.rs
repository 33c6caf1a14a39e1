//! Tests of `flocker_releases::revisions` on whole agents.

use flocker_releases::service_rollback::run as rollback;
use tokio::sync::mpsc;

use crate::agent::wiring::testing::{TestCluster, name};
use crate::api::RollbackRequest;

#[tokio::test]
async fn a_rollback_says_when_it_takes_a_policy_back() {
    let cluster = TestCluster::with_containers(1).await;
    for (command, grace) in [("v1", 1), ("v2", 2), ("v3", 2)] {
        let keys = format!("command: [{command}], stop_grace_period: {grace}s");
        cluster.up(&format!("services: {{app: {{image: app, {keys}}}}}")).await;
        cluster.settle().await;
    }
    for (revision, is_told) in [(2, false), (1, true)] {
        let request = RollbackRequest { service: name("app"), to: Some(revision), data: false };
        let done =
            Box::pin(rollback(&cluster.nodes[0].cx, &request, &mpsc::channel(1).0)).await.unwrap();
        assert_eq!(done.text.contains("its policy"), is_told, "{}", done.text);
    }
}
