//! Tests of `flocker_agent::diagnosis::ensembles` on whole agents.

use flocker_documents::finding::Kind;
use flocker_gossip::map::{Edit, NodeChange};
use flocker_transfers::pairs::set_stopped;

use crate::agent::wiring::testing::{TestCluster, TestNode};
use crate::api::{Availability, Operations as _, ServiceState};

const MEMBER: &str = "{image: db, expose: [1], volumes: [/data], x-flocker: {member-of: db}}";

async fn advice(node: &TestNode) -> Option<String> {
    let problems = node.api.status_report().await.unwrap().problems;
    let risk = problems.into_iter().find(|problem| problem.kind == Kind::MemberMajority);
    risk.expect("one failure can take the majority").entry.command
}

#[tokio::test]
async fn a_command_is_advised_only_if_it_spreads_the_members() {
    let primary = MEMBER.replace("member-of: db", "member-of: db, fixed-primary: true");
    let ensemble = format!("services: {{a: {MEMBER}, b: {MEMBER}, c: {MEMBER}}}");
    let pair = format!("services: {{a: {primary}, b: {MEMBER}}}");
    for file in [ensemble, pair] {
        let cluster = TestCluster::with_containers(2).await;
        let (node, spare) = (&cluster.nodes[0], cluster.nodes[1].cx.me);
        let mark = async |availability| {
            let change = NodeChange::Availability(availability);
            node.cx.map.edit([Edit::ChangeNode(spare, change)]).unwrap();
            cluster.converge().await;
        };
        mark(Availability::Cordoned).await;
        cluster.up(&file).await;
        cluster.settle().await;
        assert_eq!(advice(node).await.as_deref(), Some("flocker node undrain node-2"), "{file}");
        mark(Availability::Retired).await;
        assert_eq!(advice(node).await, None, "{file}");
        mark(Availability::Active).await;
        assert_eq!(advice(node).await.as_deref(), Some("flocker rebalance"), "{file}");
    }
}

#[tokio::test]
async fn no_move_is_advised_while_a_stopped_member_keeps_the_others_from_moving() {
    let cluster = TestCluster::with_containers(2).await;
    let node = &cluster.nodes[0];
    let cordon = NodeChange::Availability(Availability::Cordoned);
    node.cx.map.edit([Edit::ChangeNode(cluster.nodes[1].cx.me, cordon)]).unwrap();
    cluster.converge().await;
    cluster.up(&format!("services: {{a: {MEMBER}, b: {MEMBER}, c: {MEMBER}}}")).await;
    cluster.settle().await;
    set_stopped(&node.cx, &node.service("c"), true).await.unwrap();
    cluster.until_state("c", ServiceState::Stopped).await;
    assert_eq!(advice(node).await, None);
}

#[tokio::test]
async fn no_move_is_advised_while_the_members_wait_for_an_update() {
    let cluster = TestCluster::with_containers(2).await;
    let (node, spare) = (&cluster.nodes[0], cluster.nodes[1].cx.me);
    let mark = async |availability| {
        let change = NodeChange::Availability(availability);
        node.cx.map.edit([Edit::ChangeNode(spare, change)]).unwrap();
        cluster.converge().await;
    };
    let pair = |member: &str| {
        let primary = member.replace("member-of: db", "member-of: db, fixed-primary: true");
        format!("a: {primary}, b: {member}")
    };
    mark(Availability::Cordoned).await;
    cluster.up(&format!("services: {{{}}}", pair(MEMBER))).await;
    cluster.settle().await;
    let waits =
        "environment: [A=1], depends_on: {setup: {condition: service_completed_successfully}}";
    let updated = pair(&MEMBER.replace("image: db", &format!("image: db, {waits}")));
    cluster.up(&format!("services: {{{updated}, setup: {{image: db, restart: 'no'}}}}")).await;
    mark(Availability::Active).await;
    assert_eq!(advice(node).await, None);
}

#[tokio::test]
async fn members_count_as_down_when_their_node_is_and_not_when_its_report_is_late() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(&format!("services: {{a: {MEMBER}, b: {MEMBER}, c: {MEMBER}}}")).await;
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
