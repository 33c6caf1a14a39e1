//! Tests of `flocker_agent::diagnosis::ensembles` on whole agents.

use flocker_agent::diagnosis::ensembles::how_to_spread;
use flocker_documents::finding::Kind;

use crate::agent::wiring::testing::TestCluster;
use crate::api::{Availability, Operations as _, ServiceState};

#[tokio::test]
async fn a_drained_node_is_to_be_undrained_if_no_other_can_take_a_member() {
    let cluster = TestCluster::start(3).await;
    let node = &cluster.nodes[0];
    let mut status = node.api.status().await.unwrap();
    status.nodes.sort_by_key(|own| !own.is_self);
    status.nodes[0].availability = Availability::Drained;
    let others = [status.nodes[1].store, status.nodes[2].store];
    assert_eq!(how_to_spread(&node.cx, &status, &others), "flocker node undrain node-1");
    assert_eq!(how_to_spread(&node.cx, &status, &others[..1]), "flocker rebalance");
}

#[tokio::test]
async fn members_count_as_down_when_their_node_is_and_not_when_its_report_is_late() {
    let cluster = TestCluster::with_containers(3).await;
    let member = "{image: db, expose: [1], volumes: [/data], x-flocker: {member-of: db}}";
    cluster.up(&format!("services: {{a: {member}, b: {member}, c: {member}}}")).await;
    cluster.settle().await;
    for service in ["a", "b", "c"] {
        cluster.until_state(service, ServiceState::Running).await;
    }
    let is_at_risk = async || {
        let report = cluster.nodes[0].api.status_report().await.unwrap();
        assert!(report.status.services.iter().any(|own| own.state == ServiceState::Unknown));
        report.problems.iter().any(|problem| problem.kind == Kind::MemberMajority)
    };
    cluster.cut_off(1);
    assert!(!is_at_risk().await);
    cluster.isolate(1).await;
    assert!(is_at_risk().await);
}
