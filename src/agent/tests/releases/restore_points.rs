//! Restore points of a project whose two volumes have different masters.

use std::time::Duration;

use flocker_agent::catalog::browse;
use flocker_agent::rpc::{RoundReply, RoundStep};
use flocker_base::sync::locked;
use flocker_gossip::membership::Liveness;
use flocker_protocol::restore_points::PointRequest;
use flocker_releases::restore_point;
use flocker_releases::restore_point::participant::answer;
use flocker_releases::restore_point::replication;
use flocker_releases::restore_point::requests::{entries, keep_if_complete, run};
use flocker_releases::restore_point::set_back::DataPlan;
use flocker_releases_core::restore_points::{self, Cause, RestorePoint};
use futures_util::future::join_all;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::agent::wiring::testing::{TestCluster, TestNode, eventually, name};
use crate::api::{ApiError, Destination, ErrorCode, MoveRequest, Operations as _};
use crate::engine::fake::Operation as EngineOperation;
use crate::engine::{Engine as _, Hold};

const FILE: &str = "\
x-flocker: {placement: spread}
services:
  db: {image: db, volumes: ['rows:/data']}
  web: {image: web, volumes: ['files:/data']}
volumes:
  rows: {x-flocker: {replicas: 2, remote-replicas: 0}}
  files: {x-flocker: {replicas: 2, remote-replicas: 0, snapshot-every: never}}
";

/// `db` runs on the second node, and `web` on the third.
async fn cluster() -> TestCluster {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(FILE).await;
    cluster.settle().await;
    move_to(&cluster, "db", 1).await;
    move_to(&cluster, "web", 2).await;
    cluster
}

async fn move_to(cluster: &TestCluster, service: &str, node: usize) {
    let target = &cluster.nodes[node];
    if cluster.running(service).await.0.cx.me != target.cx.me {
        let request =
            MoveRequest { service: name(service), to: Destination::Node(target.cx.name.clone()) };
        target.api.move_service(request, mpsc::channel(64).0).await.expect("moves");
    }
    cluster.settle().await;
}

/// Sets the volumes of all services back, and returns a sentence for each and the warnings.
async fn set_back(
    node: &TestNode,
    project: &str,
    point: &RestorePoint,
) -> Result<(Vec<String>, Vec<String>), ApiError> {
    let services = Vec::from_iter(node.cx.map_view().services().map(|listed| listed.spec.clone()));
    let mut plan = Box::pin(DataPlan::of_point(&node.cx, &name(project), point, &services)).await?;
    Ok((plan.carry_out(&node.cx).await?, plan.warnings))
}

async fn take(node: &TestNode) -> RestorePoint {
    let volumes = restore_points::volumes_of(&node.cx.map_view(), &name("test"));
    restore_point::take(&node.cx, &name("test"), &volumes, Cause::Manual, "me")
        .await
        .expect("takes")
}

/// Writes as a service would: not while it is frozen.
async fn write(cluster: &TestCluster, service: &str, content: &str) {
    loop {
        let (node, instance) = cluster.running(service).await;
        if !instance.frozen {
            return node.write(instance.volume, "file", content);
        }
        sleep(Duration::from_millis(1)).await;
    }
}

async fn read(cluster: &TestCluster, service: &str) -> String {
    let (node, instance) = cluster.running(service).await;
    node.read(instance.volume, "file")
}

async fn saved(node: &TestNode, volume: &str, point: &str) -> u32 {
    let found = browse::find(&node.cx, &name(volume), point).await.expect("finds it by name");
    let bytes = browse::with_tree(&node.cx, &found, |tree| tree.piece(b"file", 0, 20)).await;
    String::from_utf8(bytes.expect("reads")).expect("text").parse().expect("a number")
}

#[tokio::test]
async fn no_row_lacks_its_file_although_two_nodes_take_points_at_once() {
    let cluster = cluster().await;
    let application = async {
        for number in 0..u32::MAX {
            for service in ["web", "db"] {
                write(&cluster, service, &number.to_string()).await;
                sleep(Duration::from_millis(1)).await;
            }
        }
    };
    let points = async |node: &TestNode| {
        for _ in 0..4 {
            sleep(Duration::from_millis(20)).await;
            let point = take(node).await;
            assert_eq!(point.reason(), None);
            let rows = saved(node, "rows", &point.name).await;
            let files = saved(node, "files", &point.name).await;
            assert!(files == rows || files == rows + 1, "{rows} rows, {files} files");
        }
    };
    tokio::select! {
        () = application => unreachable!(),
        _ = join_all(cluster.nodes[1..].iter().map(points)) => {}
    }
    cluster.converge().await;
    assert_eq!(entries(&cluster.nodes[0].cx, &name("test")).await.len(), 8);
}

#[tokio::test]
async fn writers_resume_without_their_coordinator_and_a_disturbed_pause_does_not_count() {
    let cluster = cluster().await;
    let (node, instance) = cluster.running("web").await;
    for (number, expected) in
        [(0, "did not hear"), (1, "started or stopped"), (2, "started or stopped")]
    {
        let ask = |step| answer(&node.cx, [number; 16], step);
        assert_eq!(ask(RoundStep::Prepare(vec![instance.volume])).await, RoundReply::Done);
        assert!(!cluster.running("web").await.1.frozen);
        assert_eq!(ask(RoundStep::Freeze).await, RoundReply::Done);
        assert!(cluster.running("web").await.1.frozen);
        match number {
            0 => {
                sleep(Duration::from_millis(2100)).await;
                assert!(!cluster.running("web").await.1.frozen);
            }
            1 => node.engine.thaw(instance.service, Hold::Snapshot).expect("thaws"),
            _ => node.engine.crash(instance.service),
        }
        let RoundReply::Captured(all) = ask(RoundStep::Thaw).await else { panic!("no result") };
        assert!(all[0].1.fault.as_ref().is_some_and(|fault| fault.contains(expected)), "{all:?}");
    }
}

#[tokio::test]
async fn a_point_without_a_common_instant_has_what_there_is_and_says_why() {
    let cluster = cluster().await;
    let node = &cluster.nodes[0];
    cluster.nodes[2].engine.fail_next(EngineOperation::Freeze, 1);
    assert_eq!(take(node).await.reason(), None, "it tries again");

    write(&cluster, "web", "1").await;
    cluster.change_member(2, |member| member.facts.version = "0.3.0".into());
    let point = take(node).await;
    assert_eq!(
        point.reason().unwrap(),
        "volume files: its master node-3 runs a release before 0.4.0"
    );
    assert_eq!(saved(node, "files", &point.name).await, 1);

    write(&cluster, "db", "2").await;
    take(node).await;
    cluster.set_liveness(1, Liveness::Suspected);
    let point = take(node).await;
    let rows = &point.volumes[1];
    assert_eq!((rows.is_fresh, rows.fault.as_deref()), (false, Some("it had no master")));
    assert_eq!(saved(node, "rows", &point.name).await, 2);
}

#[tokio::test]
async fn volumes_go_back_and_forth_after_a_move_and_a_failover() {
    let cluster = cluster().await;
    let node = &cluster.nodes[0];
    let mut points = Vec::new();
    for content in ["0", "1"] {
        write(&cluster, "web", content).await;
        write(&cluster, "db", content).await;
        points.push(take(node).await);
    }
    let (during, ()) = tokio::join!(take(node), move_to(&cluster, "web", 0));
    assert_eq!(during.reason(), None);
    cluster.isolate(1).await;
    let rows = node.volume("rows").id;
    eventually("it fails over", async || node.cx.serves(rows).or(cluster.nodes[2].cx.serves(rows)))
        .await;
    cluster.heal().await;
    cluster.settle().await;
    for index in [0, 0, 1] {
        let (done, _) = set_back(node, "test", &points[index]).await.expect("goes back");
        assert!(done.iter().all(|text| text.contains("kept as branch")), "{done:?}");
        assert_eq!(read(&cluster, "db").await, index.to_string());
        assert_eq!(read(&cluster, "web").await, index.to_string());
    }
    assert_eq!(set_back(node, "other", &points[0]).await, Ok((Vec::new(), Vec::new())));
}

#[tokio::test]
async fn a_point_that_has_lost_a_snapshot_says_so_and_sets_nothing_back() {
    let cluster = cluster().await;
    let node = &cluster.nodes[0];
    let point = take(node).await;
    write(&cluster, "web", "new").await;
    write(&cluster, "db", "new").await;
    take(node).await;
    let rows = &point.volumes[1];
    for holder in &cluster.nodes {
        holder.cx.replicator.remove(rows.id, rows.snapshot.unwrap()).await.expect("removes");
    }
    let listed = entries(&node.cx, &name("test")).await;
    assert!(listed[0].missing.is_empty());
    assert_eq!(listed[1].missing, [name("rows")]);
    let error = set_back(node, "test", &point).await.expect_err("is refused");
    assert_eq!(error.code, ErrorCode::NotFound);
    assert_eq!(read(&cluster, "web").await, "new");
}

#[tokio::test]
async fn a_named_point_keeps_its_snapshots_until_it_is_removed() {
    let cluster = cluster().await;
    let cx = &cluster.nodes[0].cx;
    let create = |text: &str| {
        Box::pin(run(cx, PointRequest::Create { project: name("test"), name: Some(text.into()) }))
    };
    let remove = |dry_run| {
        Box::pin(run(
            cx,
            PointRequest::Remove { project: name("test"), name: "v1".into(), dry_run },
        ))
    };
    let until_kept = async |count| {
        let keeps = |node: &TestNode| locked(&node.cx.volumes.pins).kept(None, None).len() == count;
        eventually("all nodes follow", async || cluster.nodes.iter().all(keeps).then_some(()))
            .await;
    };
    assert!(create("v1").await.expect("creates").consistent);
    for bad in ["v1", "", "a/b", "newest", "point-9-abcd"] {
        assert_eq!(create(bad).await.expect_err(bad).code, ErrorCode::Usage);
    }
    remove(true).await.expect("would remove it");
    until_kept(2).await;
    remove(false).await.expect("removes");
    until_kept(0).await;
    assert_eq!(remove(false).await.expect_err("it is gone").code, ErrorCode::NotFound);
}

#[tokio::test]
async fn a_requested_point_that_lacks_a_volume_fails_and_is_not_kept() {
    let cluster = cluster().await;
    let node = &cluster.nodes[0];
    let mut point = take(node).await;
    let taken = point.name.clone();
    point.volumes[0].snapshot = None;
    let error = keep_if_complete(&node.cx, &name("test"), point).expect_err("fails");
    assert_eq!(error.code, ErrorCode::Busy);
    assert_eq!(restore_points::find(&node.cx.map_view(), &name("test"), &taken), None);
}

#[tokio::test]
async fn data_is_set_back_only_if_no_failover_would_undo_that_or_it_says_so() {
    let cluster = cluster().await;
    let node = &cluster.nodes[1];
    let point = take(node).await;
    cluster.isolate(0).await;
    let (_, warnings) = set_back(node, "test", &point).await.expect("goes back");
    assert!(
        warnings.len() == 2 && warnings.iter().all(|text| text.contains("node-1")),
        "{warnings:?}"
    );

    let rows = node.volume("rows").id;
    let confirm =
        |master| Box::pin(replication::confirm(&node.cx, rows, master, Duration::from_secs(1)));
    assert_eq!(confirm(cluster.nodes[2].cx.me).await.unwrap_err().code, ErrorCode::Fenced);
    cluster.set_liveness(2, Liveness::Live);
    cluster.cut_off(2);
    write(&cluster, "db", "new").await;
    assert_eq!(confirm(node.cx.me).await.unwrap_err().code, ErrorCode::TimedOut);
}
