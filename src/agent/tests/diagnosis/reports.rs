//! Tests of `flocker_agent::diagnosis::reports` on whole agents.

use flocker_agent::diagnosis::reports::{REPORT_DEADLINE, gather};
use flocker_base::VolumeId;

use crate::agent::wiring::testing::{TestCluster, eventually};

#[tokio::test]
async fn a_status_lists_the_operations_of_other_nodes() {
    let cluster = TestCluster::without_controllers(2).await;
    let (here, there) = (&cluster.nodes[0].cx, &cluster.nodes[1].cx);
    let text = "move db to eu-1".to_owned();
    let lock =
        there.volumes.locks.acquire(VolumeId::from_bytes([1; 16]), text.clone(), there.now());
    lock.as_ref().expect("it is free").set_step("copying");
    let operations = eventually("the peer reports in time", async || {
        Some(gather(here, REPORT_DEADLINE).await.0.operations).filter(|it| !it.is_empty())
    });
    let found: Vec<_> = operations.await.into_iter().map(|it| (it.id, it.text, it.step)).collect();
    assert_eq!(found, [(format!("{}/1", there.name), text, "copying".to_owned())]);
}
