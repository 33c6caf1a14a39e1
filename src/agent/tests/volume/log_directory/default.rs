//! The split of a known server's log, which needs no key.

use std::fs;

use super::until_reported;
use crate::agent::wiring::testing::{TestCluster, eventually};

const FILE: &str = "services: {db: {image: postgres, restart: always, volumes: ['a:/data']}}
volumes: {a: {}}";
const SPLIT: Option<(&str, bool)> = Some(("pg_wal", true));
const IN_POOL: Option<(&str, bool)> = Some(("pg_wal", false));

fn with(setting: &str) -> String {
    FILE.replace("restart:", &format!("{setting}, restart:"))
}

fn create_database(cluster: &TestCluster) {
    let data = &cluster.mounts("db")["/data"];
    for directory in ["global", "pg_wal"] {
        fs::create_dir(data.join(directory)).expect("creates");
    }
    for file in ["global/pg_control", "pg_wal/segment", "PG_VERSION"] {
        cluster.touch("db", "/data", file);
    }
}

fn set_starting(cluster: &TestCluster, is_starting: bool) {
    cluster.nodes.iter().for_each(|node| node.engine.set_starting(is_starting));
}

/// Deploys a file whose database is created before its port opens. Returns whether it was restarted.
async fn deploy_new(cluster: &TestCluster, file: &str) -> bool {
    set_starting(cluster, true);
    cluster.up(file).await;
    let first = cluster.running("db").await.1.pid;
    create_database(cluster);
    set_starting(cluster, false);
    cluster.settle().await;
    cluster.running("db").await.1.pid != first
}

/// Ends the database's process, and waits for the next one.
async fn crash(cluster: &TestCluster) {
    let (node, instance) = cluster.running("db").await;
    node.engine.crash(instance.service);
    let has_restarted = async || (cluster.running("db").await.1.pid != instance.pid).then_some(());
    eventually("it runs again", has_restarted).await;
}

#[tokio::test]
async fn a_new_database_restarts_once_if_its_plan_says_so() {
    for (file, is_named) in [
        (FILE.to_owned(), true),
        (with("command: [-c, fsync=on]"), true),
        (with("entrypoint: /seed"), false),
        (with("x-flocker: {member-of: pg}"), false),
        (FILE.replace("postgres", "all-in-one"), false),
        (FILE.replace("a: {}", "a: {x-flocker: {log-directory: false}}"), false),
    ] {
        let cluster = TestCluster::with_containers(1).await;
        cluster.change_member(0, |member| member.facts.storage = "btrfs".parse().ok());
        let plan = cluster.try_up_as("test", &file, |request| request.plan = true).await;
        let notes = plan.expect("plans").notes;
        assert_eq!(notes.iter().any(|it| it.starts_with("db restarts once")), is_named, "{file}");
        assert_eq!(deploy_new(&cluster, &file).await, is_named, "{file}");
        until_reported(&cluster, SPLIT.filter(|_| is_named), false).await;
    }
}

#[tokio::test]
async fn an_existing_database_is_split_at_its_first_start_after_the_upgrade() {
    let cluster = TestCluster::with_containers(2).await;
    let current =
        cluster.nodes[0].cx.members.borrow().nodes[&cluster.nodes[1].cx.me].facts.version.clone();
    cluster.change_member(1, |member| member.facts.version = "0.5.0+c3ffffffff".to_owned());
    assert!(!deploy_new(&cluster, FILE).await);
    crash(&cluster).await;
    until_reported(&cluster, None, false).await;
    let off = FILE.replace("a: {}", "a: {x-flocker: {log-directory: false}}");
    let error = cluster.try_up(&off).await.expect_err("a node is old");
    assert!(error.message.contains("earlier release"), "{error}");

    let before = cluster.running("db").await.1.pid;
    cluster.change_member(1, |member| member.facts.version = current);
    cluster.up(FILE).await;
    until_reported(&cluster, None, false).await;
    assert_eq!(cluster.running("db").await.1.pid, before);
    crash(&cluster).await;
    until_reported(&cluster, SPLIT, false).await;
    cluster.up(&off).await;
    until_reported(&cluster, None, false).await;
}

#[tokio::test]
async fn the_log_stays_in_the_pool_without_a_warning_where_the_split_could_do_harm() {
    let sidecar = "services: {tool: {image: tool, restart: always, volumes: ['a:/a:ro']}, ";
    // Where the log is after the deployment, if that is certain, and after one more start.
    for (file, first, later) in [
        (with("environment: [A=b]"), SPLIT, SPLIT),
        (with("entrypoint: /upgrade"), IN_POOL, SPLIT),
        (with("entrypoint: [sh, -c, 'rm -r /data/*; serve']"), IN_POOL, IN_POOL),
        (FILE.replace("a: {}", "a: {x-flocker: {size: 1g}}"), None, IN_POOL),
        (FILE.replace("services: {", sidecar), None, IN_POOL),
    ] {
        let cluster = TestCluster::with_containers(1).await;
        assert!(deploy_new(&cluster, FILE).await);
        cluster.up(&file).await;
        cluster.settle().await;
        if first.is_some() {
            until_reported(&cluster, first, false).await;
        }
        crash(&cluster).await;
        until_reported(&cluster, later, false).await;
    }
}

#[tokio::test]
async fn an_image_with_another_major_version_starts_on_an_ordinary_directory() {
    const NEWER: &str = r#"{"Architecture":"any","Config":{"Env":["PG_MAJOR=19"]}}"#;
    let mut cluster = TestCluster::with_containers(1).await;
    assert!(deploy_new(&cluster, FILE).await);
    cluster.up(&FILE.replace("postgres", "postgres:18.1")).await;
    until_reported(&cluster, SPLIT, false).await;
    cluster.override_docker(0, |head| head.contains("/images/").then_some((200, NEWER)));
    cluster.up(&FILE.replace("postgres", "postgres:19")).await;
    until_reported(&cluster, IN_POOL, false).await;
}

#[tokio::test]
async fn a_failed_start_is_repeated_with_the_log_in_the_pool() {
    let cluster = TestCluster::with_containers(1).await;
    assert!(deploy_new(&cluster, FILE).await);
    set_starting(&cluster, true);
    crash(&cluster).await;
    crash(&cluster).await;
    set_starting(&cluster, false);
    until_reported(&cluster, IN_POOL, false).await;
    crash(&cluster).await;
    until_reported(&cluster, SPLIT, false).await;
}

#[tokio::test]
async fn a_wiped_data_directory_is_empty_at_the_next_start() {
    let cluster = TestCluster::with_containers(1).await;
    assert!(deploy_new(&cluster, FILE).await);
    let data = cluster.mounts("db")["/data"].clone();
    fs::remove_dir_all(data.join("global")).expect("removes");
    for file in ["PG_VERSION", "pg_wal/segment"] {
        fs::remove_file(data.join(file)).expect("removes");
    }
    crash(&cluster).await;
    until_reported(&cluster, None, false).await;
    assert!(!data.join("pg_wal").exists());
}
