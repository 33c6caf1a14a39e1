//! What becomes of the data when an update fails, on nodes whose containers are fakes.

use std::path::Path;
use std::time::Duration;

use flocker_agent::context::trials::admit;
use flocker_agent::service::progress::replicate;
use flocker_agent::volume::one_off::Slot;
use flocker_records::updates;
use tokio::sync::mpsc;

use crate::agent::wiring::testing::{TestCluster, TestNode, eventually, name};
use crate::api::{ApiError, Operations as _, RollbackRequest, ServiceRequest};
use crate::engine::Instance;
use crate::engine::fake::NEVER_READY;

const ALONE: &str = "volumes: ['data:/data']}";
const SHARED: &str = "volumes: ['data:/data']}, other: {image: other, volumes: ['data:/data']}";
const BESIDE: &str = "volumes: ['data:/data', 'files:/files:ro']}, \
                      other: {image: other, volumes: ['files:/files']}";

/// A test ends before any version but `v1` can pass its update.
fn file(layout: &str, command: &str) -> String {
    let monitor = if command == "v1" { "0s" } else { "30s" };
    let files = if layout == BESIDE { ", files: " } else { "" };
    format!(
        "services: {{app: {{image: app, command: [{command}], expose: [1], \
         deploy: {{update_config: {{monitor: {monitor}}}}}, {layout}}}\nvolumes: {{data: {files}}}"
    )
}

fn write(path: &Path, content: &str) {
    flocker_base::durable::write_plain(path, content.as_bytes(), 0o600).expect("writes");
}

fn set_orders(cluster: &TestCluster, content: &str) {
    write(&cluster.mounts("app")["/data"].join("orders"), content);
}

fn orders(cluster: &TestCluster) -> String {
    std::fs::read_to_string(cluster.mounts("app")["/data"].join("orders")).expect("reads")
}

fn branches(node: &TestNode, instance: &Instance) -> Vec<String> {
    let all = node.cx.backend.branches(instance.volume).expect("lists");
    all.into_iter().map(|branch| branch.name).collect()
}

async fn deployed(layout: &str) -> TestCluster {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(&file(layout, "v1")).await;
    cluster.settle().await;
    set_orders(&cluster, "500");
    cluster
}

/// Waits until a master runs the service with this command, and it is ready unless it never is.
async fn started<'a>(cluster: &'a TestCluster, command: &str) -> (&'a TestNode, Instance) {
    eventually(&format!("{command} runs"), async || {
        cluster.instances("app").await.into_iter().find(|(node, instance)| {
            let launch = node.cx.engine.launch_of(instance.service);
            launch.is_some_and(|launch| launch.command == [command])
                && node.cx.holds(instance.volume) == Some(instance.epoch)
                && (command == NEVER_READY
                    || node.cx.services.readiness.has(instance.service, instance.epoch))
        })
    })
    .await
}

async fn update<'a>(
    cluster: &'a TestCluster,
    layout: &str,
    command: &str,
) -> (&'a TestNode, Instance) {
    cluster.up(&file(layout, command)).await;
    started(cluster, command).await
}

/// Ends the instance, and returns what a wait for its update says.
async fn fail(node: &TestNode, instance: &Instance) -> ApiError {
    node.engine.exit(instance.service, 1);
    let request = ServiceRequest::Await { services: vec![name("app")], within_ms: 60_000 };
    node.api.service(request, mpsc::channel(1).0).await.expect_err("the update fails")
}

async fn roll_back(node: &TestNode, data: bool) {
    let request = RollbackRequest { service: name("app"), to: None, data };
    node.api.rollback(request, mpsc::channel(1).0).await.expect("rolls back");
}

/// Cuts the master off, and waits until another node runs this command.
async fn fail_over<'a>(
    cluster: &'a TestCluster,
    (master, instance): (&TestNode, &Instance),
    command: &str,
) -> (&'a TestNode, Instance) {
    let index = cluster.nodes.iter().position(|node| node.cx.me == master.cx.me).expect("a node");
    cluster.isolate(index).await;
    let has_lost = async || master.cx.holds(instance.volume).is_none().then_some(());
    eventually("its lease ends", has_lost).await;
    started(cluster, command).await
}

#[tokio::test]
async fn the_data_of_a_version_that_served_no_client_goes_back_with_its_code() {
    // Being ready is not serving.
    for command in [NEVER_READY, "v2"] {
        let cluster = deployed(ALONE).await;
        let (node, new) = update(&cluster, ALONE, command).await;
        set_orders(&cluster, "half");
        replicate(&node.cx, new.volume).await;
        let converted = node.cx.replicator.head(new.volume).expect("a snapshot").0;

        node.engine.exit(new.service, 1);
        let is_back = async || (node.service("app").command == ["v1"]).then_some(());
        eventually("the definition is rolled back", is_back).await;
        assert_eq!(orders(&cluster), "500");
        let is_current = |other: &&TestNode| {
            other.cx.replicator.head(new.volume).is_some_and(|(head, _)| head > converted)
        };
        assert!(cluster.nodes.iter().filter(is_current).count() > 1, "a replica has it too");

        started(&cluster, "v1").await;
        let kept = branches(node, &new);
        assert_eq!(kept.len(), 1, "{kept:?}");
        let status = format!("{:?}", node.api.status().await.expect("a status").attention);
        assert!(status.contains(&format!("is kept as branch {}", kept[0])), "{status}");

        // It goes back only once.
        set_orders(&cluster, "501");
        node.engine.exit(new.service, 1);
        started(&cluster, "v1").await;
        assert_eq!((orders(&cluster), branches(node, &new)), ("501".to_owned(), kept));
    }
}

#[tokio::test]
async fn the_data_of_a_version_that_served_a_client_stays() {
    let cluster = deployed(ALONE).await;
    let (node, new) = update(&cluster, ALONE, "v2").await;
    admit(&node.cx, new.address).await;
    set_orders(&cluster, "501");
    let error = fail(node, &new).await;
    assert!(error.message.contains("its data stays"), "{error}");
    assert!(error.hint.contains("flocker deploy"), "{}", error.hint);
    assert!(error.hint.contains("flocker rollback app --data"), "{}", error.hint);
    started(&cluster, "v1").await;
    assert_eq!(orders(&cluster), "501");

    roll_back(node, true).await;
    assert_eq!(orders(&cluster), "500");
}

#[tokio::test]
async fn a_version_that_wrote_nothing_leaves_no_branch() {
    let cluster = deployed(ALONE).await;
    let (node, new) = update(&cluster, ALONE, NEVER_READY).await;
    let error = fail(node, &new).await;
    assert!(error.message.ends_with("its data is intact"), "{error}");
    started(&cluster, "v1").await;
    assert!(branches(node, &new).is_empty());
}

#[tokio::test]
async fn giving_up_two_unproven_updates_returns_to_the_data_from_before_the_first() {
    let cluster = deployed(ALONE).await;
    update(&cluster, ALONE, NEVER_READY).await;
    set_orders(&cluster, "half");
    update(&cluster, ALONE, "v3").await;
    assert_eq!(orders(&cluster), "half", "a repaired version can go on converting");
    update(&cluster, ALONE, "v1").await;
    assert_eq!(orders(&cluster), "500");
}

#[tokio::test]
async fn what_a_passed_update_wrote_never_goes_back_by_itself() {
    let cluster = deployed(ALONE).await;
    cluster.up(&file(ALONE, "v2").replace("30s", "0s")).await;
    cluster.settle().await;
    set_orders(&cluster, "501");
    update(&cluster, ALONE, "v1").await;
    assert_eq!(orders(&cluster), "501");
}

#[tokio::test]
async fn only_the_members_that_it_can_write_to_go_back() {
    let cluster = deployed(BESIDE).await;
    let (node, new) = update(&cluster, BESIDE, NEVER_READY).await;
    set_orders(&cluster, "half");
    cluster.touch("other", "/files", "upload");
    fail(node, &new).await;
    started(&cluster, "v1").await;
    cluster.running("other").await;
    assert_eq!(orders(&cluster), "500");
    assert_eq!(cluster.files("other", "/files"), ["upload"]);
}

#[tokio::test]
async fn a_run_that_never_ends_delays_the_set_back_only_for_a_while() {
    let cluster = deployed(BESIDE).await;
    let (node, new) = update(&cluster, BESIDE, NEVER_READY).await;
    set_orders(&cluster, "half");
    let other = node.service("other");
    Box::pin(Slot::start_detached(&node.cx, &other, |_| {})).await.expect("starts");
    node.engine.exit(new.service, 1);
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(branches(node, &new).is_empty(), "the run has time to finish");
    started(&cluster, "v1").await;
    cluster.running("other").await;
    assert_eq!(orders(&cluster), "500");
}

#[tokio::test]
async fn an_update_that_has_changed_a_shared_volume_is_paused() {
    let cluster = deployed(SHARED).await;
    let (node, new) = update(&cluster, SHARED, NEVER_READY).await;
    set_orders(&cluster, "half");
    cluster.touch("other", "/data", "upload");
    let error = fail(node, &new).await;
    assert!(error.message.contains("is paused"), "{error}");
    assert!(error.message.contains("another container may have written"), "{error}");
    assert!(error.hint.contains("flocker rollback /app --data"), "{}", error.hint);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert_eq!(node.service("app").command, [NEVER_READY]);

    cluster.up(&file(SHARED, "v1")).await;
    started(&cluster, "v1").await;
    assert_eq!(cluster.files("other", "/data"), ["orders", "upload"]);
}

#[tokio::test]
async fn an_early_failure_beside_another_writer_is_rolled_back() {
    let cluster = deployed(SHARED).await;
    let (node, new) = update(&cluster, SHARED, NEVER_READY).await;
    set_orders(&cluster, "500 501");
    cluster.touch("other", "/data", "upload");
    assert!(fail(node, &new).await.message.contains("rolled back"));
    started(&cluster, "v1").await;
    assert_eq!(orders(&cluster), "500 501");
    assert_eq!(cluster.files("other", "/data"), ["orders", "upload"]);
}

#[tokio::test]
async fn a_new_master_knows_whether_clients_were_served() {
    for (is_served, expected) in [(false, "500"), (true, "new")] {
        let cluster = deployed(ALONE).await;
        let (master, first) = update(&cluster, ALONE, "v2").await;
        if is_served {
            admit(&master.cx, first.address).await;
        }
        set_orders(&cluster, "new");
        replicate(&master.cx, first.volume).await;

        let (node, second) = fail_over(&cluster, (master, &first), "v2").await;
        node.engine.exit(second.service, 1);
        started(&cluster, "v1").await;
        assert_eq!(node.read(second.volume, "orders"), expected);
    }
}

#[tokio::test]
async fn a_failover_after_the_set_back_keeps_later_writes() {
    let cluster = deployed(ALONE).await;
    let (master, new) = update(&cluster, ALONE, NEVER_READY).await;
    set_orders(&cluster, "half");
    fail(master, &new).await;
    started(&cluster, "v1").await;
    set_orders(&cluster, "501");
    replicate(&master.cx, new.volume).await;
    let (node, _) = fail_over(&cluster, (master, &new), "v1").await;
    assert_eq!(node.read(new.volume, "orders"), "501");
}

#[tokio::test]
async fn a_member_that_has_changed_its_data_keeps_it_and_its_new_version() {
    let layout = "volumes: ['data:/data'], x-flocker: {member-of: db}}";
    let cluster = deployed(layout).await;
    let (node, new) = update(&cluster, layout, NEVER_READY).await;
    set_orders(&cluster, "half");
    let error = fail(node, &new).await;
    assert!(error.hint.contains("flocker rollback --all -p "), "{error}: {}", error.hint);
    let service = node.service("app");
    assert!(updates::pending(&node.cx.map_view(), &service).is_some());
    assert_eq!(orders(&cluster), "half");
}

#[tokio::test]
async fn a_member_that_listens_while_it_converts_its_data_has_not_been_ready() {
    let layout = "volumes: ['data:/data'], x-flocker: {member-of: db}}";
    let cluster = deployed(layout).await;
    let (node, new) = update(&cluster, layout, NEVER_READY).await;
    node.engine.set_unhealthy(new.service, true);
    let is_routable = async || node.cx.services.readiness.has(new.service, new.epoch).then_some(());
    eventually("its port is open", is_routable).await;
    set_orders(&cluster, "half");

    node.engine.exit(new.service, 1);
    eventually("the update is paused", async || {
        let view = node.cx.map_view();
        updates::pending(&view, &node.service("app"))?.failure.map(str::to_owned)
    })
    .await;
    assert_eq!(node.service("app").command, [NEVER_READY]);
}
