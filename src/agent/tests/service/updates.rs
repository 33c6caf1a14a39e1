//! Updates and rollbacks on nodes whose containers are fakes.

use std::collections::HashSet;

use flocker_agent::service::monitor::is_current;
use flocker_agent::service::updates::record_for;
use flocker_base::sync::locked;
use flocker_gossip::map::{Amendment, Edit};
use flocker_gossip::model::ServiceSpec;
use flocker_records::{trials, updates};
use tokio::sync::mpsc;

use crate::agent::wiring::testing::{TestCluster, TestNode, eventually, name};
use crate::api::{
    ApiError, ErrorCode, Operations as _, RollbackRequest, ServiceRequest, ServiceState,
    VolumeReply, VolumeRequest,
};
use crate::engine::Instance;
use crate::engine::fake::NO_SUCH_PROGRAM;

const STATELESS: &str = "deploy: {replicas: 2, update_config: {CONFIG}}";
const STATEFUL: &str = "volumes: ['data:/data'], deploy: {update_config: {CONFIG}}";
/// No update succeeds during a test with this.
const LONG: &str = "monitor: 1h";
/// Long enough to crash an update, and short enough to wait for.
const BRIEF: &str = "monitor: 30s";
const NONE: &str = "monitor: 0s";

fn file(kind: &str, command: &str, config: &str) -> String {
    let rest = kind.replace("CONFIG", config);
    format!(
        "services: {{app: {{image: app, command: [{command}], expose: [1], {rest}}}}}\nvolumes: {{data: }}"
    )
}

async fn wait(cluster: &TestCluster) -> Result<(), ApiError> {
    let request = ServiceRequest::Await { services: vec![name("app")], within_ms: 60_000 };
    cluster.nodes[0].api.service(request, mpsc::channel(1).0).await.map(drop)
}

async fn deployed(kind: &str) -> TestCluster {
    let cluster = TestCluster::with_containers(2).await;
    cluster.up(&file(kind, "v1", NONE)).await;
    wait(&cluster).await.expect("it runs");
    cluster
}

/// Waits for a ready instance of the definition in the map.
async fn new_instance(cluster: &TestCluster) -> (&TestNode, Instance) {
    eventually("a new instance is ready", async || {
        cluster.instances("app").await.into_iter().find(|(node, instance)| {
            let is_ready = node.cx.services.readiness.has(instance.service, instance.epoch)
                || locked(&node.cx.services.stateless.state)
                    .own
                    .get(&instance.service)
                    .is_some_and(|it| it.condition.is_healthy());
            is_ready && is_current(&node.cx, &node.service("app"), instance)
        })
    })
    .await
}

async fn processes(cluster: &TestCluster) -> HashSet<(flocker_base::StoreId, u32)> {
    cluster.instances("app").await.iter().map(|(node, it)| (node.cx.me, it.pid)).collect()
}

async fn warnings(cluster: &TestCluster) -> String {
    format!("{:?}", cluster.nodes[0].api.status().await.expect("a status").attention)
}

async fn roll_back(cluster: &TestCluster, to: Option<u32>, data: bool) -> Result<(), ApiError> {
    let request = RollbackRequest { service: name("app"), to, data };
    cluster.nodes[0].api.rollback(request, mpsc::channel(1).0).await.map(drop)
}

#[tokio::test]
async fn an_update_that_dies_soon_is_rolled_back() {
    for kind in [STATELESS, STATEFUL] {
        let cluster = deployed(kind).await;
        let before = processes(&cluster).await;
        cluster.up(&file(kind, "v2", LONG)).await;
        let (node, new) = new_instance(&cluster).await;
        node.engine.exit(new.service, 1);

        let error = wait(&cluster).await.expect_err("it failed");
        assert!(error.message.contains("rolled back"), "{error}");
        assert_eq!(cluster.nodes[0].service("app").command, ["v1"]);
        cluster.until_state("app", ServiceState::Running).await;
        assert_eq!(processes(&cluster).await == before, kind == STATELESS, "old instances stay");
        assert!(warnings(&cluster).await.contains("rolled back"));
        for node in &cluster.nodes {
            let kind = "service.rolled-back".to_owned();
            let has_event = async || node.event_kinds().await.contains(&kind).then_some(());
            eventually("every node has the event", has_event).await;
        }

        cluster.up(&file(kind, "v1", BRIEF)).await;
        wait(&cluster).await.expect("the failure is dismissed");
        assert!(!warnings(&cluster).await.contains("rolled back"));
    }
}

#[tokio::test]
async fn an_update_that_writes_goes_on_until_it_is_given_up() {
    let cluster = deployed(STATEFUL).await;
    cluster.up(&file(STATEFUL, "v2", LONG)).await;
    let (node, new) = new_instance(&cluster).await;
    node.engine.keep_writing(new.service);
    node.engine.set_unhealthy(new.service, true);
    let command = "flocker rollback /app --data";
    eventually("status says what it is doing", async || {
        let said = warnings(&cluster).await;
        (said.contains("shows signs of work (writes)") && said.contains(command)).then_some(())
    })
    .await;

    let request = ServiceRequest::Await { services: vec![name("app")], within_ms: 7_000 };
    let waited = cluster.nodes[0].api.service(request, mpsc::channel(1).0).await;
    let error = waited.map(drop).expect_err("it is not ready");
    assert_eq!(error.code, ErrorCode::TimedOut, "{error}");
    assert!(error.message.contains("shows signs of work (writes)"), "{error}");
    assert!(error.hint.contains(&format!("goes on; to give up: {command}")), "{}", error.hint);

    // The rollback's own wait lasts as long as the update's `monitor`.
    let is_back = async || {
        let service = cluster.nodes[0].service("app");
        (service.command == ["v1"] && !service.stopped).then_some(())
    };
    tokio::select! {
        outcome = roll_back(&cluster, None, true) => outcome.expect("rolls back"),
        () = eventually("the previous version is back", is_back) => {}
    }
    assert!(!warnings(&cluster).await.contains("signs of work"));
}

#[tokio::test]
async fn an_update_that_cannot_start_is_rolled_back() {
    for kind in [STATELESS, STATEFUL] {
        let cluster = deployed(kind).await;
        cluster.up(&file(kind, NO_SUCH_PROGRAM, LONG)).await;
        let error = wait(&cluster).await.expect_err("it failed");
        assert!(error.message.contains("cannot run the program"), "{error}");
        assert_eq!(cluster.nodes[0].service("app").command, ["v1"]);
    }
}

#[tokio::test]
async fn a_paused_update_keeps_both_versions_until_it_is_rolled_back() {
    let cluster = deployed(STATELESS).await;
    let before = processes(&cluster).await;
    cluster.up(&file(STATELESS, "v2", "monitor: 30s, failure_action: pause")).await;
    let (node, new) = new_instance(&cluster).await;
    node.engine.crash(new.service);
    assert!(wait(&cluster).await.expect_err("it failed").message.contains("paused"));
    new_instance(&cluster).await;
    assert_eq!(cluster.nodes[0].service("app").command, ["v2"]);

    roll_back(&cluster, None, false).await.expect("rolls back");
    assert_eq!(processes(&cluster).await, before);
}

#[tokio::test]
async fn a_rollback_takes_the_data_back_only_on_request() {
    let cluster = deployed(STATEFUL).await;
    let (node, first) = cluster.running("app").await;
    assert!(roll_back(&cluster, None, false).await.is_err(), "there is no earlier revision");
    node.write(first.volume, "schema", "1");
    cluster.up(&file(STATEFUL, "v2", NONE)).await;
    wait(&cluster).await.expect("it is updated");
    node.write(first.volume, "schema", "2");
    let state = || (node.service("app").command.concat(), node.read(first.volume, "schema"));

    roll_back(&cluster, None, false).await.expect("rolls back");
    assert_eq!(state(), ("v1".to_owned(), "2".to_owned()));
    roll_back(&cluster, None, false).await.expect("rolls forward");
    assert_eq!(state(), ("v2".to_owned(), "2".to_owned()));
    roll_back(&cluster, Some(1), true).await.expect("rolls back with the data");
    assert_eq!(state(), ("v1".to_owned(), "1".to_owned()));
    cluster.until_state("app", ServiceState::Running).await;
}

#[tokio::test]
async fn a_rollback_with_data_that_has_given_up_does_not_stop_the_service_later() {
    let cluster = deployed(STATEFUL).await;
    let (master, first) = cluster.running("app").await;
    master.write(first.volume, "schema", "1");
    cluster.up(&file(STATEFUL, "v2", NONE)).await;
    cluster.settle().await;
    master.fill_disk();

    let other = cluster.nodes.iter().find(|node| node.cx.me != master.cx.me).expect("a node");
    let request = RollbackRequest { service: name("app"), to: None, data: true };
    let error = other.api.rollback(request, mpsc::channel(1).0).await.expect_err("it gives up");
    assert_eq!(error.code, ErrorCode::TimedOut, "{error}");
    assert_eq!(other.cx.map_view().pending().count(), 0, "{error}");
}

#[tokio::test]
async fn the_newest_revisions_and_their_snapshots_are_kept() {
    let cluster = deployed(STATEFUL).await;
    let (node, first) = cluster.running("app").await;
    for version in 2..=7 {
        node.write(first.volume, "schema", &version.to_string());
        cluster.up(&file(STATEFUL, &format!("v{version}"), NONE)).await;
        wait(&cluster).await.expect("it is updated");
    }
    let list = node.api.revisions(name("app")).await.expect("lists");
    let kept: Vec<_> = list.revisions.iter().map(|it| (it.number, it.snapshot.is_some())).collect();
    assert_eq!(kept, [(6, true), (5, true), (4, true), (3, false), (2, false)]);

    let request = VolumeRequest::Snapshots { volume: name("data"), most: 100 };
    let reply = node.api.volume(request, mpsc::channel(1).0).await;
    let Ok(VolumeReply::Snapshots(list)) = reply else { panic!("{reply:?}") };
    let labels: Vec<_> = list.snapshots.into_iter().flat_map(|it| it.labels).collect();
    assert_eq!(labels, ["app-revision-6", "app-revision-5", "app-revision-4"]);
    let error = roll_back(&cluster, Some(2), true).await.expect_err("its snapshot is gone");
    assert!(error.message.contains("no snapshot"), "{error}");
    assert_eq!(node.service("app").command, ["v7"]);
}

#[tokio::test]
async fn an_update_that_exits_with_success_is_rolled_back() {
    for kind in [STATELESS, STATEFUL] {
        let kind = format!("restart: on-failure, {}", kind.replace("replicas: 2", "replicas: 1"));
        let cluster = deployed(&kind).await;
        cluster.up(&file(&kind, "v2", LONG)).await;
        let (node, new) = new_instance(&cluster).await;
        node.engine.exit(new.service, 0);
        assert!(wait(&cluster).await.expect_err("it failed").message.contains("rolled back"));
        cluster.until_state("app", ServiceState::Running).await;
        assert_eq!(cluster.nodes[0].service("app").command, ["v1"]);
    }
}

#[tokio::test]
async fn the_exit_of_an_updated_task_does_not_start_its_previous_version() {
    for (policy, code) in [("", 0), ("restart: 'no',", 1)] {
        for data in ["", "volumes: ['data:/data'],"] {
            let kind = format!("{policy} {data} deploy: {{update_config: {{CONFIG}}}}");
            let task = |command, config| file(&kind, command, config).replace("expose: [1], ", "");
            let cluster = TestCluster::with_containers(1).await;
            cluster.up(&task("v1", NONE)).await;
            wait(&cluster).await.expect("it runs");
            cluster.up(&task("v2", LONG)).await;
            let (node, new) = new_instance(&cluster).await;
            node.engine.exit(new.service, code);
            let ended = if code == 0 { ServiceState::Completed } else { ServiceState::Failed };
            cluster.until_state("app", ended).await;
            let service = node.service("app");
            assert_eq!(service.command, ["v2"], "{kind}");
            assert!(trials::undecided(&node.cx.map_view(), &service).is_none(), "{kind}");
        }
    }
}

#[tokio::test]
async fn an_update_is_still_on_trial_after_a_restart() {
    let cluster = deployed(STATELESS).await;
    cluster.up(&file(STATELESS, "v2", LONG)).await;
    let (cx, service) = (&cluster.nodes[0].cx, cluster.nodes[0].service("app"));
    let restarted = ServiceSpec { restarts: 1, ..service };
    let amendment = Amendment::to(cx.map_view().service(&service.id).expect("listed"), &restarted);
    let record = record_for(cx, &amendment).expect("the update goes on");
    cx.map.edit([Edit::Amend(amendment), record]).expect("edits");
    assert!(updates::pending(&cx.map_view(), &restarted).is_some_and(|it| it.update.reversible));
}

#[tokio::test]
async fn retries_of_a_failing_update_keep_the_snapshot_from_before_the_first() {
    let cluster = deployed(STATEFUL).await;
    let (node, first) = cluster.running("app").await;
    node.write(first.volume, "schema", "intact");
    for attempt in 1..=4 {
        cluster.up(&file(STATEFUL, "v2", BRIEF)).await;
        let (node, new) = new_instance(&cluster).await;
        flocker_agent::context::trials::admit(&node.cx, new.address).await;
        node.write(first.volume, "schema", &format!("damaged {attempt}"));
        node.engine.exit(new.service, 1);
        let error = wait(&cluster).await.expect_err("it failed");
        assert_eq!(error.hint.contains("first attempt"), attempt > 1, "{}", error.hint);
        new_instance(&cluster).await;
    }
    let kept = node.api.revisions(name("app")).await.expect("lists").revisions;
    assert_eq!(kept.iter().map(|it| it.number).collect::<Vec<_>>(), [4, 2, 1]);
    roll_back(&cluster, Some(1), true).await.expect("rolls back with the data");
    assert_eq!(cluster.running("app").await.0.read(first.volume, "schema"), "intact");
}
