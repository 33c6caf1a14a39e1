//! Nodes that join or are removed, and records that two nodes write at once.

use flocker_agent::volume::pending_edits;
use flocker_base::ServiceId;
use flocker_gossip::map::{Amendment, Edit, NodeChange};
use flocker_gossip::model::Removal;

use super::*;
use crate::api::{DownRequest, Operations as _, ProblemKind, VolumeRequest};

async fn has_problem(node: &TestNode, kind: ProblemKind) -> bool {
    node.api.status_report().await.unwrap().problems.iter().any(|problem| problem.kind == kind)
}

fn remove(node: &TestNode, by: &TestNode) {
    let removal = Removal { at: by.cx.clock.wall(), by: by.cx.me };
    by.cx.map.edit([Edit::ChangeNode(node.cx.me, NodeChange::Remove(removal))]).unwrap();
}

#[tokio::test]
async fn a_deployment_through_a_node_that_has_just_joined_keeps_the_volumes() {
    let mut cluster = TestCluster::start(1).await;
    cluster.deploy(DATABASE).await;
    let clock = NodeClock::with_uptime(UPTIME);
    Box::pin(cluster.add_node(
        ("node-2".to_owned(), 2),
        "test",
        Profile::Processes,
        simulated_address(60_000),
        clock,
    ))
    .await
    .expect("the agent starts");
    cluster.nodes.reverse();
    cluster.deploy(DATABASE).await;
    assert_eq!(cluster.nodes[0].cx.map_view().volumes().count(), 1);
}

#[tokio::test]
async fn a_project_can_be_removed_after_two_operators_have_removed_its_only_node() {
    let cluster = TestCluster::start(3).await;
    cluster.deploy(&DATABASE.replace("{replicas: 1", "{replicas: 0")).await;
    let master = cluster.master_of(cluster.nodes[0].volume("data").id).await;
    let others: Vec<_> = cluster.nodes.iter().filter(|node| node.cx.me != master.cx.me).collect();
    flocker_simulator::set_loss(others[0].ip, others[1].ip, 1.0);
    others.iter().for_each(|other| remove(master, other));
    flocker_simulator::set_loss(others[0].ip, others[1].ip, 0.0);
    let node = others[0];
    eventually("the removals meet", async || node.cx.map_view().conflicts().next().map(drop)).await;
    assert!(!has_problem(node, ProblemKind::FieldConflict).await);
    let volume = node.volume("data");
    let outcome = pending_edits::amend(&node.cx, volume.id, add_replica(&volume)).await;
    assert_eq!(outcome.unwrap(), pending_edits::Outcome::Made);

    node.api
        .down(DownRequest { project: name("test"), volumes: true, purge: false })
        .await
        .unwrap();
    assert!(node.cx.map_view().volume_named(&name("data")).is_none());
    assert!(!has_problem(node, ProblemKind::NoMaster).await);

    let undelete = VolumeRequest::Undelete { volume: "data".parse().unwrap(), name: None };
    node.api.volume(undelete, tokio::sync::mpsc::channel(1).0).await.unwrap();
    assert!(node.cx.map_view().volume_named(&name("data")).is_some());
}

fn add_replica(volume: &VolumeSpec) -> Amendment {
    let mut wanted = volume.clone();
    wanted.policy.local_replicas += 1;
    Amendment::change(volume, &wanted)
}

#[tokio::test]
async fn no_edit_stays_pending_after_its_master_was_removed() {
    let cluster = TestCluster::start(3).await;
    cluster.deploy(&DATABASE.replace("{replicas: 1", "{replicas: 0")).await;
    let volume = cluster.nodes[0].volume("data");
    let master = cluster.master_of(volume.id).await;
    let index = cluster.nodes.iter().position(|node| node.cx.me == master.cx.me).unwrap();
    let node = &cluster.nodes[(index + 1) % 3];
    cluster.isolate(index).await;
    let db = node.service("db");
    let stop = Amendment::change(&db, &ServiceSpec { stopped: true, ..db.clone() });
    for edit in [stop, add_replica(&volume)] {
        pending_edits::amend(&node.cx, volume.id, edit).await.unwrap();
    }
    assert_eq!(node.cx.map_view().pending().count(), 2);

    remove(master, node);
    let is_done = async || (node.cx.map_view().pending().count() == 0).then_some(());
    eventually("no edit is pending", is_done).await;
    assert!(node.service("db").stopped);
    assert_eq!(node.volume("data").policy.local_replicas, 1);
}

#[tokio::test]
async fn a_replica_is_not_discarded_on_an_outdated_placement() {
    use flocker_agent::volume::replica_gc::{Why, discard};
    let cluster = TestCluster::start(2).await;
    cluster.deploy(DATABASE).await;
    let volume = cluster.nodes[0].volume("data");
    let master = cluster.master_of(volume.id).await.cx.me;
    let replica = cluster.nodes.iter().find(|node| node.cx.me != master).unwrap();
    eventually("it has a snapshot", async || replica.cx.replicator.head(volume.id)).await;
    eventually("it knows the placement", async || replica.cx.placement(volume.id)).await;
    Box::pin(discard(&replica.cx, &volume, master, Why::Unwanted)).await.unwrap();
    assert!(replica.cx.replicator.head(volume.id).is_some());
    assert!(!replica.event_kinds().await.contains(&"copy.discarded".to_owned()));
}

#[tokio::test]
async fn a_service_that_was_created_twice_runs_once_on_its_volume() {
    let cluster = TestCluster::start(2).await;
    cluster.deploy(DATABASE).await;
    let (master, _) = cluster.running("db").await;
    let service = ServiceSpec { name: name("twice"), ..master.service("db") };
    let set_loss =
        |loss| flocker_simulator::set_loss(cluster.nodes[0].ip, cluster.nodes[1].ip, loss);
    set_loss(1.0);
    for (id, node) in (1..).zip(&cluster.nodes) {
        let own = ServiceSpec { id: ServiceId::from_bytes([id; 16]), ..service.clone() };
        node.cx.map.edit([Edit::PutService(own)]).unwrap();
    }
    set_loss(0.0);
    cluster.converge().await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(has_problem(master, ProblemKind::NameConflict).await);
    assert_eq!(master.engine.instances().await.len(), 2, "db, and one of the two");
}

#[tokio::test]
async fn status_does_not_await_the_removed_node_of_a_member() {
    let cluster = TestCluster::with_containers(3).await;
    let member = "{image: db, expose: [1], volumes: [/data], x-flocker: {member-of: db}}";
    cluster.up(&format!("services: {{a: {member}, b: {member}, c: {member}}}")).await;
    cluster.settle().await;
    let (master, _) = cluster.running("a").await;
    let (other, _) = cluster.running("b").await;
    let report = other.api.status_report().await.unwrap();
    assert!(
        report
            .status
            .volumes
            .iter()
            .all(|volume| !volume.can_fail_over && report.is_redundant(volume))
    );

    remove(master, other);
    let expected = format!("member a is down because {} was removed", master.cx.name);
    eventually("status names the removal", async || {
        let problems = other.api.status_report().await.unwrap().problems;
        problems.into_iter().find(|problem| problem.entry.text.starts_with(&expected))
    })
    .await;
}
