//! Tests of `flocker_agent::diagnosis::planned` on whole agents.

use flocker_agent::context::operation;
use flocker_agent::diagnosis::planned::problems;
use flocker_agent::state::operation_records::{Kind as Operation, Subject};
use flocker_documents::finding::{Finding, Kind};

use crate::agent::wiring::testing::{TestCluster, name};

#[tokio::test]
async fn only_a_running_restore_of_the_same_subject_explains_an_outage() {
    let cluster = TestCluster::without_controllers(1).await;
    let cx = &cluster.nodes[0].cx;
    let found = ["db", "web"]
        .map(|service| Kind::ServiceDown.of_service(&name(service)))
        .map(|id| Finding::critical(id, String::new()));
    for (kind, count) in [(Operation::Restore, 1), (Operation::Deploy, 0)] {
        let running = operation::begin(cx, Subject::Service(name("db")), kind, "").await.unwrap();
        running.step("stopping").await.unwrap();
        let expected = found[..count].iter().map(|finding| &finding.id);
        assert!(problems(cx, &found).iter().eq(expected), "{kind:?}");
        running.end(Ok(())).await.unwrap();
        assert!(problems(cx, &found).is_empty());
    }
}
