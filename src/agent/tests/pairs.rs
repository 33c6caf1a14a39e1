//! A primary and its read replica on nodes whose containers are fakes.

use std::time::Duration;

use flocker_agent::service::pairs::{keep_replicas, store};
use flocker_agent::state::pairs::{UNFINISHED, kept_snapshots};
use flocker_agent::state::snapshot_names;
use flocker_gossip::map::{Amendment, Edit};
use flocker_moves::migration::replace;
use flocker_protocol::pairs::FromReplica;
use flocker_records::annotations::PROMOTED_REPLICA;
use flocker_releases::services::ensure_stopped;
use flocker_transfers::pairs::{from_replica, mark_unfinished, set_stopped};
use tokio::sync::mpsc;

use crate::agent::wiring::testing::{TestCluster, TestNode, eventually, name};
use crate::api::{
    ApiError, Operations as _, ProblemKind, ReplaceRequest, VolumeChanged, VolumeState,
};
use crate::manifest::policy::FIXED_PRIMARY;

const FILE: &str = "
services:
  a: {image: redis, command: [serve], expose: [1], volumes: ['a:/data']}
  b: {image: redis, command: [serve, --replicaof, a], expose: [1], volumes: ['b:/data']}
volumes: {a: , b: }";

/// The replica has a write that the primary's snapshots lack.
async fn deployed(nodes: u8) -> TestCluster {
    let cluster = TestCluster::with_containers(nodes).await;
    cluster.up(FILE).await;
    cluster.settle().await;
    cluster.touch("a", "/data", "old");
    tokio::time::sleep(Duration::from_secs(30)).await;
    cluster.touch("b", "/data", "new");
    cluster
}

async fn lose(cluster: &TestCluster, service: &str) {
    let lost = cluster.running(service).await.0.cx.me;
    cluster.isolate(cluster.nodes.iter().position(|node| node.cx.me == lost).unwrap()).await;
}

async fn advice(node: &TestNode, kind: ProblemKind) -> String {
    eventually("status gives advice", async || {
        let problems = node.api.status_report().await.ok()?.problems;
        problems.into_iter().find(|problem| problem.kind == kind)?.entry.command
    })
    .await
}

async fn replace_from_replica(node: &TestNode, primary: &str) -> Result<VolumeChanged, ApiError> {
    let request = FromReplica {
        primary: name(primary),
        replica: None,
        node: Some(node.cx.name.clone()),
        dry_run: false,
    };
    Box::pin(from_replica(&node.cx, request, &mpsc::channel(1).0)).await
}

fn keeps_new_write(node: &TestNode, prefix: &str) -> Option<()> {
    let volume = node.volume("b").id;
    let names = snapshot_names::given(&node.cx.map_view(), volume);
    let (_, snapshot) = names.into_iter().find(|(name, _)| name.starts_with(prefix))?;
    node.cx.backend.open(volume, snapshot).unwrap().look(b"new").unwrap().map(drop)
}

#[tokio::test]
async fn the_advised_recovery_has_the_writes_of_the_replica_also_after_the_old_node_returns() {
    let cluster = deployed(3).await;
    let (node, _) = cluster.running("b").await;
    for (service, why) in [("a", "is up"), ("b", "not a fixed primary")] {
        let error = replace_from_replica(node, service).await.unwrap_err();
        assert!(error.message.contains(why), "{error}");
    }
    lose(&cluster, "a").await;
    assert_eq!(
        advice(node, ProblemKind::NoMaster).await,
        "flocker service replace /a --from-replica"
    );
    let volumes = node.api.status_report().await.unwrap().status.volumes;
    let lost = volumes.iter().find(|volume| volume.name == name("a")).unwrap();
    assert_eq!(lost.state, VolumeState::NeedsDecision);
    assert!(lost.why_not.as_ref().unwrap().starts_with("a is a fixed primary"));
    eventually("the replica's data is kept", async || keeps_new_write(node, "primary-lost-")).await;
    replace_from_replica(node, "a").await.unwrap();
    cluster.heal().await;
    cluster.settle().await;
    assert_eq!(cluster.files("a", "/data"), ["new"]);
    assert!(kept_snapshots(&node.cx.map_view(), node.volume("b").id).is_empty());
}

#[tokio::test]
async fn the_primary_cannot_be_started_until_an_interrupted_recovery_is_repeated() {
    let cluster = deployed(2).await;
    let (node, instance) = cluster.running("a").await;
    set_stopped(&node.cx, &node.service("a"), true).await.unwrap();
    keep_replicas(&node.cx, instance.volume).await.unwrap();
    mark_unfinished(&node.cx, node.volume("b").id, &[]).unwrap();
    assert!(advice(node, ProblemKind::OperationInterrupted).await.ends_with("--replica /b"));
    let started = Box::pin(ensure_stopped(&node.cx, &name("a"), false, &mpsc::channel(1).0)).await;
    assert!(started.unwrap_err().message.contains("unfinished"));
    replace_from_replica(node, "a").await.unwrap();
    assert_eq!(cluster.files("a", "/data"), ["new"]);
    let kept = kept_snapshots(&node.cx.map_view(), node.volume("b").id);
    assert!(!kept.contains(&UNFINISHED.to_owned()));
}

#[tokio::test]
async fn a_snapshot_is_seconds_old_and_the_newer_data_of_the_replica_is_kept() {
    let cluster = deployed(3).await;
    let (node, _) = cluster.running("b").await;
    lose(&cluster, "a").await;
    Box::pin(replace::run(&node.cx, ReplaceRequest::new(name("a"), false, None))).await.unwrap();
    assert!(advice(node, ProblemKind::UnreplicatedWrites).await.contains("before-resync-"));
    assert!(keeps_new_write(node, "before-resync-").is_some());
    cluster.heal().await;
    cluster.settle().await;
    assert_eq!(cluster.files("a", "/data"), ["old"]);
}

#[tokio::test]
async fn the_primary_is_not_set_back_while_the_replica_cannot_be_kept() {
    let cluster = deployed(3).await;
    let (node, instance) = cluster.running("a").await;
    lose(&cluster, "b").await;
    let error = keep_replicas(&node.cx, instance.volume).await.unwrap_err();
    assert!(error.message.contains("may have newer data"), "{error}");
}

#[tokio::test]
async fn a_promoted_replica_is_reported_and_kept_before_it_restarts() {
    let cluster = deployed(2).await;
    let (node, instance) = cluster.running("b").await;
    store(&node.cx, &[PROMOTED_REPLICA.set(&instance.service, &true)]).unwrap();
    assert!(advice(node, ProblemKind::NoPrimary).await.ends_with("--replica /b"));
    for stopped in [true, false] {
        set_stopped(&node.cx, &node.service("b"), stopped).await.unwrap();
    }
    assert!(keeps_new_write(node, "before-resync-").is_some());
}

#[tokio::test]
async fn a_pair_of_release_0_3_gets_frequent_snapshots_without_a_restart() {
    let cluster = deployed(2).await;
    cluster.stop_task("releases");
    let (node, before) = cluster.running("a").await;
    let view = node.cx.map_view();
    let mut service = node.service("a");
    service.engine.options_mut().unwrap().set_label(FIXED_PRIMARY, None);
    let mut volume = node.volume("a");
    let frequent = volume.policy.snapshot_interval;
    volume.policy = node.volume("b").policy;
    assert!(volume.policy.snapshot_interval > frequent);
    let edits = vec![
        Edit::Amend(Amendment::to(view.service(&service.id).unwrap(), &service)),
        Edit::Amend(Amendment::to(view.volume(&volume.id).unwrap(), &volume)),
    ];
    node.cx.map.edit(edits).unwrap();
    let is_frequent = || node.volume("a").policy.snapshot_interval == frequent;
    eventually("snapshots are frequent", async || is_frequent().then_some(())).await;
    cluster.settle().await;
    assert_eq!(cluster.running("a").await.1.pid, before.pid);
    let report = node.api.status_report().await.unwrap();
    assert_eq!(report.member_volumes, Some(vec![node.volume("b").id]));
}

#[tokio::test]
async fn status_promises_no_takeover_in_a_set_that_elects_nothing() {
    for (key, elects) in [("", false), ("fixed-primary: false", true)] {
        let file = format!(
            "services: {{db: {{image: redis, command: [serve, --replicaof, db-1], expose: [1], volumes: ['data:/data'], \
             x-flocker: {{instances: 2, member-of: db, {key}}}}}}}\nvolumes: {{data: }}"
        );
        let cluster = TestCluster::with_containers(2).await;
        cluster.up(&file).await;
        let report = cluster.nodes[0].api.status_report().await.unwrap();
        let volume = &report.status.volumes[0];
        assert_eq!([report.is_redundant(volume), volume.is_redundant()], [elects; 2]);
    }
}
