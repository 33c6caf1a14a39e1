//! Members while other nodes are lost, and their replacement.

use std::time::Duration;

use flocker_agent::volume::announce::publish_placement;
use flocker_base::VolumeId;
use flocker_moves::migration::promote;
use flocker_moves::migration::replace::run;
use flocker_records::annotations::{REPLACEMENT_ROUND, START_EMPTY};
use flocker_records::generations::before_round;

use crate::agent::wiring::testing::{TestCluster, TestNode, eventually, name};
use crate::api::{
    Destination, ErrorCode, MoveRequest, NodeOperations as _, Operations as _, PromoteRequest,
    ReplaceRequest, ServiceState,
};

/// Members `db1`, `db2` and so on, whose volumes have so many replicas.
fn file(members: u8, replicas: u8) -> String {
    let each = |text: &str| {
        let lines = (1..=members).map(|number| text.replace('#', &number.to_string()));
        lines.collect::<Vec<_>>().join(", ")
    };
    let services =
        each("db#: {image: db, expose: [1], volumes: ['db#:/data'], x-flocker: {member-of: db}}");
    let volumes =
        each(&format!("db#: {{x-flocker: {{replicas: {replicas}, remote-replicas: 0}}}}"));
    format!("services: {{{services}}}\nvolumes: {{{volumes}}}")
}

/// Also returns the index of the node of `db1`, and its volume.
async fn deployed(nodes: u8, file: &str) -> (TestCluster, usize, VolumeId) {
    let cluster = TestCluster::with_containers(nodes).await;
    cluster.up(file).await;
    cluster.settle().await;
    let (master, instance) = cluster.running("db1").await;
    let volume = instance.volume;
    let replicas = master.cx.placement(volume).unwrap().replicas;
    for node in cluster.nodes.iter().filter(|node| replicas.contains(&node.cx.me)) {
        eventually("it has a snapshot", async || node.cx.replicator.head(volume)).await;
    }
    let index = cluster.nodes.iter().position(|node| node.cx.me == master.cx.me).unwrap();
    (cluster, index, volume)
}

fn other(cluster: &TestCluster, volume: VolumeId, has_replica: bool) -> &TestNode {
    let is_meant = |node: &&TestNode| {
        node.cx.holds(volume).is_none() && node.cx.replicator.head(volume).is_some() == has_replica
    };
    cluster.nodes.iter().find(is_meant).unwrap()
}

async fn until_voters(node: &TestNode, volume: VolumeId, count: usize) {
    eventually("the voters have changed", async || {
        let voters = node.cx.placement(volume)?.voters.members();
        (voters.len() == count && voters.contains(&node.cx.me)).then_some(())
    })
    .await;
}

async fn until_in_a_branch(node: &TestNode, volume: VolumeId, file: &str) {
    eventually("the writes are in a branch", async || {
        node.cx.backend.branches(volume).ok()?.iter().find_map(|branch| {
            let snapshot = node.cx.backend.open(volume, branch.snapshots.last()?.guid).ok()?;
            snapshot.read(file.as_bytes(), 0, &mut Vec::new()).ok().map(drop)
        })
    })
    .await;
}

#[tokio::test]
async fn five_members_keep_serving_and_restart_whichever_other_nodes_are_lost() {
    let (cluster, index, volume) = deployed(5, &file(5, 1)).await;
    let (node, before) = cluster.running("db1").await;
    (0..5).for_each(|each| cluster.cut_off(each));
    // Longer than a lease.
    tokio::time::sleep(Duration::from_secs(35)).await;
    for member in ["db1", "db2", "db3", "db4", "db5"] {
        let (host, instance) = cluster.running(member).await;
        assert_eq!(host.cx.serves(instance.volume), Some(instance.epoch), "{member}");
    }
    assert_eq!(node.cx.instance_of(volume).unwrap().pid, before.pid);
    let status = cluster.nodes[index].api.status().await.unwrap();
    let shown = status.services.iter().find(|service| service.id == before.service).unwrap();
    assert_eq!(shown.state, ServiceState::Running);

    node.cx.engine.kill(before.service).await.unwrap();
    eventually("it serves again", async || {
        node.cx.instance_of(volume).filter(|now| now.pid != before.pid).and(node.cx.serves(volume))
    })
    .await;
}

#[tokio::test]
async fn a_member_without_replicas_is_replaced_on_the_free_node() {
    let (cluster, lost, volume) = deployed(3, &file(2, 0)).await;
    let (peer, _) = cluster.running("db2").await;
    cluster.isolate(lost).await;
    let plan = peer.api.recovery_plan().await.unwrap();
    let planned = plan.volumes.iter().find(|planned| planned.id == volume).unwrap();
    assert_eq!(planned.member, Some(name("db1")));
    let replace = |empty| Box::pin(run(&peer.cx, ReplaceRequest::new(name("db1"), empty, None)));
    assert_eq!(replace(false).await.unwrap_err().code, ErrorCode::CannotPlace);
    let promoted = replace(true).await.unwrap();
    assert!(promoted.serving.is_some() && promoted.node != peer.cx.name, "{promoted:?}");

    let new = cluster.nodes.iter().find(|node| node.cx.name == promoted.node).unwrap();
    cluster.nodes[lost].write(volume, "late", "");
    cluster.heal().await;
    // The old node gives its copy up once the new master has the branch.
    until_in_a_branch(new, volume, "late").await;
    assert_eq!(cluster.instances("db1").await.len(), 1);
    assert!(cluster.files("db1", "/data").is_empty());
}

#[tokio::test]
async fn a_volume_that_is_not_emptied_needs_a_snapshot() {
    let file = "services: {db1: {image: db, expose: [1], volumes: ['db1:/data', 'keys:/keys:ro'], \
                x-flocker: {member-of: db}}}\nvolumes: {db1: , keys: }";
    let (cluster, _, volume) = deployed(3, file).await;
    let target = other(&cluster, volume, false);
    let cx = &target.cx;
    let record = START_EMPTY.set(&target.service("db1").id, cx.me.as_bytes());
    cx.map.edit_annotated(&[], &[record]).unwrap();
    let group = cx.map_view().volume(&volume).unwrap().name.clone();
    let request = PromoteRequest { volume: group, node: None, gone: None };
    let error = Box::pin(promote::run(cx, request)).await.unwrap_err();
    assert!(error.message.contains("has no replica"), "{error}");
}

#[tokio::test]
async fn the_snapshots_of_a_deposed_member_become_a_branch() {
    Box::pin(depose_after_a_snapshot(false)).await;
}

#[tokio::test]
async fn the_snapshots_become_a_branch_on_a_node_that_is_no_replica_any_more() {
    Box::pin(depose_after_a_snapshot(true)).await;
}

async fn depose_after_a_snapshot(is_dropped: bool) {
    let frequent = file(1, 1).replace("{replicas", "{snapshot-every: 1s, replicas");
    let (cluster, lost, volume) = deployed(3, &frequent).await;
    let target = other(&cluster, volume, !is_dropped);
    let old = &cluster.nodes[lost];
    cluster.isolate(lost).await;
    let before = old.cx.replicator.head(volume);
    old.write(volume, "late", "");
    let snapshot = async || old.cx.replicator.head(volume).filter(|now| Some(*now) != before);
    eventually("it takes a snapshot", snapshot).await;
    let request = ReplaceRequest::new(name("db1"), true, Some(target.cx.name.clone()));
    let epoch = Box::pin(run(&target.cx, request)).await.unwrap().epoch;
    if is_dropped {
        // As repair does when a node stays away.
        let without_old = |all: Vec<_>| all.into_iter().filter(|node| *node != old.cx.me).collect();
        publish_placement(&target.cx, &target.volume("db1"), epoch, without_old).await.unwrap();
    }
    cluster.heal().await;
    // A node that is no replica gives its copy up once the new master has the branch.
    until_in_a_branch(target, volume, "late").await;
}

#[tokio::test]
async fn the_smaller_side_of_a_partition_replaces_nothing() {
    let (cluster, index, volume) = deployed(3, &file(1, 2)).await;
    let alone = (index + 1) % 3;
    cluster.isolate(alone).await;
    let cx = &cluster.nodes[alone].cx;
    let refused = Box::pin(run(cx, ReplaceRequest::new(name("db1"), true, None))).await;
    assert!(refused.unwrap_err().message.contains("fewer than half"));
    assert_eq!(cx.holds(volume), None);
    assert_eq!(START_EMPTY.keys(&cx.map_view()).count(), 0);
}

#[tokio::test]
async fn a_promotion_needs_no_force_and_outranks_a_replacement_that_was_never_announced() {
    let (cluster, lost, volume) = deployed(3, &file(1, 1)).await;
    let rival = &other(&cluster, volume, false).cx;
    let target = &other(&cluster, volume, true).cx;
    cluster.isolate(lost).await;
    rival.map.edit_annotated(&[], &[REPLACEMENT_ROUND.set(&(volume, rival.me), &1)]).unwrap();
    let request = PromoteRequest { volume: name("db1"), node: None, gone: None };
    let promoted = Box::pin(promote::run(target, request)).await.unwrap();
    assert!(promoted.forced && promoted.epoch > before_round(3), "{promoted:?}");
}

#[tokio::test]
async fn a_move_takes_the_vote_and_the_data_along_even_after_an_interrupted_replacement() {
    let (cluster, index, volume) = deployed(3, &file(1, 1)).await;
    let source = &cluster.nodes[index];
    let target = other(&cluster, volume, false);
    source.write(volume, "table", "rows");
    let stale = START_EMPTY.set(&source.service("db1").id, target.cx.me.as_bytes());
    target.cx.map.edit_annotated(&[], &[stale]).unwrap();

    let request =
        MoveRequest { service: name("db1"), to: Destination::Node(target.cx.name.clone()) };
    let (progress, _lines) = tokio::sync::mpsc::channel(64);
    source.api.move_service(request, progress).await.unwrap();
    assert_eq!(target.cx.lease(volume).unwrap().config.members(), [target.cx.me].into());
    assert_eq!(target.read(volume, "table"), "rows");
}

#[tokio::test]
async fn the_voters_follow_the_membership() {
    let member = file(1, 1);
    let (cluster, index, volume) = deployed(3, &member).await;
    let node = &cluster.nodes[index];
    let pid = node.cx.instance_of(volume).unwrap().pid;
    // Release 0.3 gave members three voters.
    let all = cluster.nodes.iter().map(|each| each.cx.me).collect();
    node.cx.leases.change_voters(volume, all).await.unwrap();
    until_voters(node, volume, 1).await;
    assert_eq!(node.cx.instance_of(volume).unwrap().pid, pid);

    cluster.up(&member.replace("member-of: db", "member-of: false")).await;
    until_voters(node, volume, 3).await;
}
