//! Refusals through the API, on nodes whose containers are fakes.

use std::time::Duration;

use tokio::sync::mpsc;

use crate::agent::wiring::testing::{TestCluster, eventually, name};
use crate::api::{
    ApiError, BundleRequest, ErrorCode, Operations as _, RollbackRequest, ServiceRequest,
    VolumeRequest,
};
use crate::engine::bundle;

/// The members `a`, `b` and `c`. Only `a` has this command.
fn members(command: &str) -> String {
    let member = |(name, command)| {
        format!(
            "{name}: {{image: db, command: [{command}], expose: [1], volumes: ['{name}:/data'], x-flocker: {{member-of: db}}}}"
        )
    };
    let services = [("a", command), ("b", "v1"), ("c", "v1")].map(member).join(", ");
    format!("services: {{{services}}}\nvolumes: {{a: , b: , c: }}")
}

async fn stop(cluster: &TestCluster, service: &str) {
    let request = ServiceRequest::Stop { service: name(service) };
    cluster.nodes[0].api.service(request, mpsc::channel(1).0).await.unwrap();
    cluster.converge().await;
}

/// Takes a snapshot of the volume `a`, and rolls back to it.
async fn roll_back(cluster: &TestCluster) -> Result<(), ApiError> {
    let api = &cluster.nodes[0].api;
    api.volume(VolumeRequest::Snapshot { volume: name("a") }, mpsc::channel(1).0).await.unwrap();
    let request =
        VolumeRequest::Rollback { volume: name("a"), snapshot: "newest".into(), dry_run: false };
    api.volume(request, mpsc::channel(1).0).await.map(drop)
}

#[tokio::test]
async fn while_a_member_is_down_another_is_rolled_back_only_once_it_is_stopped() {
    let cluster = TestCluster::with_containers(3).await;
    for command in ["v1", "v2"] {
        cluster.up(&members(command)).await;
        cluster.settle().await;
        cluster.touch("a", "/data", command);
    }
    roll_back(&cluster).await.expect("all members are up");
    stop(&cluster, "b").await;
    let (master, before) = cluster.running("a").await;
    let state = || (master.service("a"), master.cx.backend.branches(before.volume).unwrap());
    let unchanged = state();

    let refusal = roll_back(&cluster).await.unwrap_err();
    assert_eq!(refusal.code, ErrorCode::Busy);
    assert!(refusal.message.ends_with("while b is down"), "{refusal:?}");
    assert!(refusal.hint.ends_with("flocker rollback --all --data"), "{refusal:?}");
    let request = RollbackRequest { service: name("a"), to: None, data: true };
    for node in &cluster.nodes {
        let outcome = node.api.rollback(request.clone(), mpsc::channel(1).0).await;
        assert_eq!(outcome.unwrap_err(), refusal);
    }
    assert_eq!(cluster.running("a").await.1.pid, before.pid);
    assert_eq!(state(), unchanged);

    stop(&cluster, "a").await;
    cluster.nodes[0].api.rollback(request, mpsc::channel(1).0).await.unwrap();
    assert_eq!(cluster.files("a", "/data"), ["v1"]);
}

#[tokio::test]
async fn a_rollback_does_not_interrupt_a_job() {
    let cluster = TestCluster::with_containers(1).await;
    let file = "services: {migrate: {image: app, volumes: ['a:/data']}, web: {image: app, \
                depends_on: {migrate: {condition: service_completed_successfully}}}}\nvolumes: {a: }";
    cluster.up(file).await;
    let (node, job) = cluster.running("migrate").await;
    node.write(job.volume, "file", "written");
    assert_eq!(roll_back(&cluster).await.unwrap_err().message, "the job migrate is running");
    assert_eq!(cluster.running("migrate").await.1.pid, job.pid);
    stop(&cluster, "migrate").await;
    roll_back(&cluster).await.unwrap();
}

#[tokio::test]
async fn a_service_that_makes_a_members_volume_a_group_waits_for_the_members_turn() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(&members("v1")).await;
    cluster.settle().await;
    let (master, before) = cluster.running("a").await;
    let (other, sibling) = cluster.running("b").await;
    let turn = other.cx.services.turns.claim(sibling.service);
    let file = members("v1")
        .replace("services: {", "services: {tool: {image: tool, volumes: ['a:/a', 'more:/more']}, ")
        .replace("volumes: {", "volumes: {more: , ");
    cluster.up(&file).await;
    let waits =
        async || master.event_kinds().await.into_iter().find(|kind| kind == "service.waiting");
    eventually("the member waits", waits).await;
    assert_eq!(cluster.running("a").await.1.pid, before.pid);
    drop(turn);
    cluster.settle().await;
}

#[tokio::test]
async fn a_member_and_the_job_that_regroups_its_volume_do_not_wait_for_each_other() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(&members("v1")).await;
    cluster.settle().await;
    let file = members("v1")
        .replace(
            "a: {image",
            "a: {depends_on: {tool: {condition: service_completed_successfully}}, image",
        )
        .replace("services: {", "services: {tool: {image: tool, volumes: ['a:/a', 'more:/more']}, ")
        .replace("volumes: {", "volumes: {more: , ");
    cluster.up(&file).await;
    let (node, job) = cluster.running("tool").await;
    node.engine.exit(job.service, 0);
    assert!(cluster.running("a").await.1.started >= job.started);
}

#[tokio::test]
async fn a_service_does_not_start_on_old_files_while_a_member_that_shares_them_awaits_its_turn() {
    let cluster = TestCluster::with_containers(3).await;
    let file = members("v1")
        .replace("'a:/data'", "'a:/data', './conf:/conf'")
        .replace("services: {", "services: {tool: {image: tool, volumes: ['./conf:/conf']}, ");
    let deploy = async |content: &str| {
        let local = tempfile::tempdir().unwrap();
        flocker_base::durable::write_plain(&local.path().join(content), b"text", 0o600).unwrap();
        let mut data = Vec::new();
        bundle::pack(local.path(), bundle::Ownership::default(), &mut data).unwrap();
        let id = bundle::identify(&data[..]).unwrap();
        let api = &cluster.nodes[0].api;
        api.bundle(BundleRequest::Append { id: id.clone(), offset: 0, data }).await.unwrap();
        api.bundle(BundleRequest::Commit(id.clone())).await.unwrap();
        let deploying = cluster.try_up_as("test", &file, |request| {
            request.project.storage.local_files().for_each(|files| files.bundle = Some(id.clone()));
        });
        deploying.await.unwrap();
    };
    deploy("old").await;
    cluster.settle().await;
    let (other, sibling) = cluster.running("b").await;
    let turn = other.cx.services.turns.claim(sibling.service);
    deploy("new").await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(cluster.instances("tool").await.is_empty());
    drop(turn);
    cluster.settle().await;
    assert_eq!(cluster.files("tool", "/conf"), ["new"]);
}

/// The job `task` needs `db`, and shares its volume.
const WITH_JOB: &str = "services: {db: {image: db, restart: always, volumes: ['a:/data']}, \
    task: {image: app, volumes: ['a:/a'], depends_on: [db]}, \
    web: {image: app, depends_on: {task: {condition: service_completed_successfully}}}}\nvolumes: {a: }";

fn with_other_storage() -> String {
    WITH_JOB.replace("{a: }", "{a: {x-flocker: {storage: dir}}}")
}

fn with_other_layout() -> String {
    WITH_JOB.replace("'a:/data'", "'a:/data', 'b:/more'").replace("{a: }", "{a: , b: }")
}

/// Deploys a change while the job runs, and checks that it stops nothing.
async fn change_beside_job(changed: &str) -> TestCluster {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(WITH_JOB).await;
    let pids = async || [cluster.running("task").await.1.pid, cluster.running("db").await.1.pid];
    let before = pids().await;
    cluster.up(changed).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(pids().await, before);
    assert!(cluster.nodes[0].event_kinds().await.iter().any(|kind| kind == "service.waiting"));
    cluster
}

async fn until_replaced(cluster: &TestCluster, service: &str, pid: u32) {
    eventually("it restarts", async || (cluster.running(service).await.1.pid != pid).then_some(()))
        .await;
}

#[tokio::test]
async fn a_change_of_layout_waits_for_a_job() {
    let cluster = change_beside_job(&with_other_layout()).await;
    let (node, db) = cluster.running("db").await;
    node.engine.exit(node.service("task").id, 0);
    until_replaced(&cluster, "db", db.pid).await;
}

#[tokio::test]
async fn a_change_of_layout_does_not_wait_for_a_job_that_needs_its_service() {
    let cluster = change_beside_job(&with_other_layout()).await;
    let (node, db) = cluster.running("db").await;
    node.engine.crash(db.service);
    until_replaced(&cluster, "db", db.pid).await;
}

#[tokio::test]
async fn a_change_of_storage_waits_for_a_job_also_after_a_crash() {
    let cluster = change_beside_job(&with_other_storage()).await;
    let (node, job) = cluster.running("task").await;
    node.engine.crash(node.service("db").id);
    let (_, db) = cluster.running("db").await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(cluster.running("task").await.1.pid, job.pid);
    assert_eq!(cluster.running("db").await.1.pid, db.pid);
    node.engine.exit(job.service, 0);
    until_replaced(&cluster, "db", db.pid).await;
}
