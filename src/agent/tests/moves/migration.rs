//! Moves between nodes, requested through the API as the CLI requests them.

use flocker_agent::volume::handover::TAKEOVER_DEADLINE;
use flocker_base::VolumeId;
use tokio::sync::mpsc;

use crate::agent::wiring::testing::{DATABASE, TestCluster, TestNode, eventually, name};
use crate::api::{
    ApiError, Destination, ErrorCode, MoveReport, MoveRequest, Operations as _, StepState,
};
use crate::engine::fake::Operation;

async fn cluster() -> TestCluster {
    let cluster = TestCluster::start(3).await;
    cluster.deploy(DATABASE).await;
    cluster
}

/// The volume, its master, which has just written to it, and the node with its replica.
async fn written(cluster: &TestCluster) -> (VolumeId, &TestNode, &TestNode) {
    let volume = cluster.nodes[0].volume("data");
    let source = cluster.master_of(volume.id).await;
    let target = cluster.nodes.iter().find(|node| node.cx.me == volume.birth.replicas[1]);
    source.write(volume.id, "table", "rows");
    (volume.id, source, target.expect("a replica"))
}

/// Asks `via` to move `db`. Returns the outcome and the steps that completed.
async fn move_db(via: &TestNode, to: &TestNode) -> (Result<MoveReport, ApiError>, Vec<String>) {
    let (progress, mut lines) = mpsc::channel(64);
    let request = MoveRequest { service: name("db"), to: Destination::Node(to.cx.name.clone()) };
    let outcome = via.api.move_service(request, progress).await;
    let lines = std::iter::from_fn(|| lines.try_recv().ok());
    (outcome, lines.filter(|line| line.state == StepState::Done).map(|line| line.step).collect())
}

#[tokio::test]
async fn a_move_brings_the_service_and_its_latest_writes_to_the_target() {
    let cluster = cluster().await;
    let (volume, source, target) = written(&cluster).await;
    let (service, before) = (source.service("db"), source.cx.holds(volume).expect("a lease"));

    let (report, steps) = move_db(target, target).await;
    let report = report.expect("moves");
    assert_eq!(steps, ["pre-copy", "drain", "stop", "last-snapshot", "release", "start"]);
    assert_eq!((&report.from, &report.to), (&source.cx.name, &target.cx.name));
    assert!(report.epoch > before);
    assert_eq!(target.instance(&service).await.map(|it| it.epoch), Some(report.epoch));
    assert_eq!(target.read(volume, "table"), "rows");
    assert!(source.instance(&service).await.is_none());
    assert_eq!(source.cx.holds(volume), None);

    eventually("the source is a replica", async || source.live(volume).is_none().then_some(()))
        .await;
    let branches = source.cx.backend.branches(volume).expect("lists the branches");
    assert!(branches.is_empty(), "writes were left behind: {branches:?}");
}

#[tokio::test]
async fn a_move_waits_for_a_service_that_is_slow_to_start() {
    let cluster = cluster().await;
    let (volume, source, target) = written(&cluster).await;
    target.engine.set_starting(true);
    let slowly = async {
        eventually("the target has the lease", async || target.cx.holds(volume)).await;
        tokio::time::sleep(TAKEOVER_DEADLINE).await;
        target.engine.set_starting(false);
    };

    let ((report, _), ()) = tokio::join!(move_db(source, target), slowly);
    assert_eq!(Some(report.expect("moves").epoch), target.cx.holds(volume));
    assert_eq!(target.read(volume, "table"), "rows");
}

#[tokio::test]
async fn a_service_that_cannot_start_on_the_target_goes_back_with_its_data() {
    let cluster = cluster().await;
    let (volume, source, target) = written(&cluster).await;
    let (service, before) = (source.service("db"), source.cx.holds(volume).expect("a lease"));
    target.engine.fail_next(Operation::Start, u32::MAX);

    let (outcome, steps) = move_db(source, target).await;
    let error = outcome.expect_err("the move is undone");
    assert_eq!(steps.last().map(String::as_str), Some("release"));
    assert_eq!(error.code, ErrorCode::CannotPlace, "{error}");
    assert!(error.message.contains("told to fail at Start"), "{error}");
    assert!(error.hint.contains(&format!("is running on {}", source.cx.name)), "{}", error.hint);
    assert!(source.instance(&service).await.is_some_and(|it| it.epoch > before));
    assert_eq!(source.read(volume, "table"), "rows");
    assert_eq!(target.cx.holds(volume), None);
    assert!(target.event_kinds().await.contains(&"move.undone".to_owned()));
}

#[tokio::test]
async fn a_service_that_cannot_be_stopped_keeps_running_and_can_be_moved_later() {
    let cluster = cluster().await;
    let (volume, source, target) = written(&cluster).await;
    let service = source.service("db");
    let before = source.instance(&service).await.expect("it runs");
    source.engine.fail_next(Operation::Stop, 1);

    let (outcome, steps) = move_db(source, target).await;
    let error = outcome.expect_err("the move fails");
    assert!(error.message.contains("cannot stop db"), "{error}");
    assert_eq!(steps, ["pre-copy", "drain"]);
    assert_eq!(source.instance(&service).await.map(|it| it.pid), Some(before.pid));
    assert_eq!(source.cx.serves(volume), Some(before.epoch));

    move_db(source, target).await.0.expect("the second attempt succeeds");
    assert_eq!(target.read(volume, "table"), "rows");
}

#[tokio::test]
async fn a_target_that_is_shutting_down_is_refused_before_anything_stops() {
    let cluster = cluster().await;
    let (volume, source, target) = written(&cluster).await;
    let service = source.service("db");
    let before = source.instance(&service).await.expect("it runs");
    target.cx.shutting_down.store(true, std::sync::atomic::Ordering::Relaxed);

    let (outcome, steps) = move_db(source, target).await;
    assert_eq!(outcome.expect_err("refused").code, ErrorCode::CannotPlace);
    assert!(steps.is_empty(), "{steps:?}");
    assert_eq!(source.instance(&service).await.map(|it| it.pid), Some(before.pid));
    assert_eq!(source.cx.serves(volume), Some(before.epoch));
}
