//! The key in a cluster whose storage only remembers what is split.

use std::sync::Arc;

use crate::agent::diagnosis::mesh_status;
use crate::agent::wiring::testing::{TestCluster, eventually};
use crate::api::ProblemKind;

mod default;

const KEY: &str = "x-flocker: {log-directory: wal}";
const FILE: &str = "services: {db: {image: db, restart: always, volumes: ['a:/data']}}
volumes: {a: {x-flocker: {log-directory: wal}}}";

/// Waits until every node reports this path and state, and a problem or none.
async fn until_reported(cluster: &TestCluster, log: Option<(&str, bool)>, is_problem: bool) {
    cluster.settle().await;
    for node in &cluster.nodes {
        eventually(&format!("status has {log:?}"), async || {
            let report = mesh_status(Arc::clone(&node.cx), None).await;
            let found = report.log_directories.first().map(|log| (log.path.as_str(), log.split));
            let warns = report.problems.iter().any(|one| one.kind == ProblemKind::LogDirectory);
            (found == log && warns == is_problem).then_some(())
        })
        .await;
    }
}

async fn write_log_and_restart(cluster: &TestCluster) {
    cluster.settle().await;
    std::fs::create_dir(cluster.mounts("db")["/data"].join("wal")).expect("creates");
    cluster.touch("db", "/data", "wal/segment");
    let (node, instance) = cluster.running("db").await;
    node.engine.crash(instance.service);
}

#[tokio::test]
async fn the_log_is_split_once_it_exists_and_follows_the_definition() {
    let cluster = TestCluster::with_containers(2).await;
    cluster.up(FILE).await;
    until_reported(&cluster, Some(("wal", false)), true).await;
    write_log_and_restart(&cluster).await;
    until_reported(&cluster, Some(("wal", true)), false).await;
    cluster.up(&FILE.replace(KEY, "")).await;
    until_reported(&cluster, None, false).await;
    cluster.up(FILE).await;
    until_reported(&cluster, Some(("wal", true)), false).await;
    cluster.up(&FILE.replace("'a:/data'", "'a:/data', /more")).await;
    until_reported(&cluster, Some(("a/wal", true)), false).await;
}

#[tokio::test]
async fn only_a_container_that_sees_the_log_keeps_it_in_place() {
    for (mount, is_split) in [("b:/b", true), ("a:/a:ro", false)] {
        let cluster = TestCluster::with_containers(1).await;
        let file = format!(
            "services:
  db: {{image: db, restart: always, volumes: ['a:/data', 'b:/b']}}
  tool: {{image: tool, volumes: ['{mount}']}}
volumes: {{a: {{{KEY}}}, b: }}"
        );
        cluster.up(&file).await;
        let tool = cluster.running("tool").await.1.pid;
        write_log_and_restart(&cluster).await;
        until_reported(&cluster, Some(("a/wal", is_split)), !is_split).await;
        assert_eq!(cluster.running("tool").await.1.pid, tool);
    }
}

#[tokio::test]
async fn a_key_that_cannot_be_followed_is_refused() {
    let cluster = TestCluster::with_containers(2).await;
    let grouped = |other: &str| {
        format!(
            "services:
  db: {{image: db, volumes: ['a:/data', 'c:/c']}}
  tool: {{image: tool, volumes: ['b:/data', 'c:/c']}}
volumes: {{a: {{{KEY}}}, b: {{{other}}}, c: }}"
        )
    };
    for (file, cause) in [
        (FILE.replace("image: db", "image: db, x-flocker: {member-of: pg}"), "as a member"),
        (grouped(KEY), "has another one"),
        (grouped("x-flocker: {storage: dir}"), "storage: dir"),
    ] {
        let error = cluster.try_up(&file).await.expect_err(cause);
        assert!(error.message.contains(cause), "{error}");
    }
    cluster.change_member(1, |member| member.facts.version = "0.3.0+c3ff".to_owned());
    let error = cluster.try_up(FILE).await.expect_err("a node is old");
    assert!(error.message.contains("'log-directory' while"), "{error}");
}

#[tokio::test]
async fn a_master_that_loses_its_log_steps_aside() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(FILE).await;
    write_log_and_restart(&cluster).await;
    until_reported(&cluster, Some(("wal", true)), false).await;
    tokio::time::sleep(std::time::Duration::from_secs(20)).await;
    let (master, instance) = cluster.running("db").await;
    std::fs::remove_dir_all(cluster.mounts("db")["/data"].join("wal")).expect("removes");
    let has_moved = async || (cluster.running("db").await.0.cx.me != master.cx.me).then_some(());
    eventually("a replica takes over", has_moved).await;
    let live = cluster.master_of(instance.volume).await.live(instance.volume).expect("is writable");
    assert!(live.join("wal/segment").exists());
}
