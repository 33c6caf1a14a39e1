//! Tests of `flocker_agent::context::waiting` on whole agents.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use flocker_gossip::map::Amendment;
use flocker_gossip::model::ServiceSpec;

use crate::agent::wiring::testing::{DATABASE, TestCluster};

const DEADLINE: Duration = Duration::from_secs(60);

#[tokio::test]
async fn an_idle_task_is_woken_by_a_pending_edit() {
    let cluster = TestCluster::start(1).await;
    cluster.deploy(DATABASE).await;
    let node = &cluster.nodes[0];
    let cx = &node.cx;
    cx.until_serving_here(node.volume("data").id, DEADLINE).await.expect("it serves");
    // Longer than the task's pause, so that it is waiting for the map.
    let never = || None::<()>;
    assert_eq!(cx.map_changes().until(Duration::from_millis(1500), never).await, None);

    let service = node.service("db");
    let stopped = ServiceSpec { stopped: true, ..service.clone() };
    cx.map.add_pending(Amendment::change(&service, &stopped)).expect("it is stored");
    let is_applied = || node.service("db").stopped.then_some(());
    assert_eq!(cx.map_changes().until(DEADLINE, is_applied).await, Some(()));
}

#[tokio::test]
async fn local_changes_cover_a_flag_that_nothing_announces() {
    let cluster = TestCluster::start(1).await;
    let cx = &cluster.nodes[0].cx;
    // The flag is set just after the first check.
    let was_set = || cx.shutting_down.swap(true, Relaxed).then_some(());
    assert_eq!(cx.local_changes().until(DEADLINE, was_set).await, Some(()));
}
