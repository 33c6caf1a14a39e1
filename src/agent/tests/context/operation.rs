//! Exclusion and the barrier. All times are virtual.

use std::cell::Cell;
use std::time::Duration;

use flocker_agent::context::operation::{MAX_PARAMETER_BYTES, admit, announce, begin};
use flocker_agent::context::{Context, barrier};
use flocker_agent::state::operation_records::own::OwnOperations;
use flocker_agent::state::operation_records::{self, Kind, State, Subject};
use flocker_backup::annotations::BACKUP_UNSHOWN_KEY as COUNTER;
use flocker_protocol::lifecycle::{Batch, Verb};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use crate::agent::wiring::testing::{DATABASE, TestCluster, name};
use crate::api::{ApiError, ErrorCode, Operations as _, ServiceRequest, VolumeRequest};
use crate::engine::fake::NEVER_READY;

fn project() -> Subject {
    Subject::Project(name("test"))
}

fn increment(cx: &Context) -> usize {
    let marks = COUNTER.readable(&cx.map_view(), &()).unwrap_or_default() + "x";
    cx.map.edit_annotated(&[], &[COUNTER.set(&(), &marks)]).unwrap();
    marks.len()
}

async fn set_stopped(cluster: &TestCluster, node: usize, stopped: bool) -> Result<(), ApiError> {
    let service = name("db");
    let request =
        if stopped { ServiceRequest::Stop { service } } else { ServiceRequest::Start { service } };
    cluster.nodes[node].api.service(request, tokio::sync::mpsc::channel(1).0).await.map(drop)
}

#[tokio::test]
async fn simultaneous_operations_take_turns_and_each_sees_the_changes_of_the_last() {
    let cluster = TestCluster::without_controllers(3).await;
    let done = Cell::new(0);
    join_all(cluster.nodes.iter().cycle().take(18).map(async |node| {
        let _operation = begin(&node.cx, project(), Kind::Deploy, "").await.unwrap();
        let before = done.get();
        sleep(Duration::from_millis(20)).await;
        assert_eq!(increment(&node.cx), before + 1);
        done.set(before + 1);
    }))
    .await;
    assert_eq!(done.get(), 18);
}

#[tokio::test]
async fn the_barrier_is_bounded_under_churn_and_with_full_silent_or_old_peers() {
    let cluster = TestCluster::without_controllers(3).await;
    let cx = &cluster.nodes[0].cx;
    let passes_within = async |millis| {
        increment(cx);
        timeout(Duration::from_millis(millis), barrier::catch_up(cx)).await.is_ok()
    };
    assert!(passes_within(200).await);
    assert!(cluster.nodes.iter().all(|node| COUNTER.contains(&node.cx.map_view(), &())));
    let churn = async {
        for node in cluster.nodes.iter().cycle() {
            increment(&node.cx);
            sleep(Duration::from_millis(3)).await;
        }
    };
    tokio::select! {
        () = churn => unreachable!(),
        has_passed = passes_within(2000) => assert!(has_passed),
    }
    cluster.converge().await;
    cluster.nodes[1].fill_disk();
    assert!(passes_within(200).await);
    cluster.cut_off(2);
    assert!(passes_within(2500).await);
    cluster.change_member(2, |member| {
        member.liveness = flocker_gossip::membership::Liveness::Live;
        member.facts.version = "0.3.0+cfff".into();
    });
    assert!(passes_within(200).await);
}

#[tokio::test]
async fn a_long_operation_refuses_commands_on_all_nodes_until_its_driver_is_lost() {
    let cluster = TestCluster::start(3).await;
    cluster.deploy(DATABASE).await;
    let [first, _, last] = &cluster.nodes[..] else { unreachable!() };
    let change = announce(&first.cx, project(), Kind::StorageChange);
    assert!(begin(&last.cx, project(), Kind::Restore, "").await.is_err());
    drop(change);

    let operation = begin(&last.cx, project(), Kind::TakeOver, "again").await.unwrap();
    operation.step("copy").await.unwrap();
    let remove = VolumeRequest::Remove { volume: name("data"), keep_ms: 1000, dry_run: false };
    for error in [
        set_stopped(&cluster, 0, true).await.unwrap_err(),
        first.api.remove_service(name("db")).await.unwrap_err(),
        first.api.volume(remove, tokio::sync::mpsc::channel(1).0).await.unwrap_err(),
        cluster.try_up(DATABASE).await.unwrap_err(),
    ] {
        assert_eq!(
            error.message,
            "the takeover of project test by node-3 is in progress on node-3"
        );
    }
    admit(&first.cx, &Subject::Project(name("other"))).await.unwrap();

    cluster.isolate(2).await;
    cluster.deploy(DATABASE).await;
    cluster.heal().await;
    assert_eq!(operation.step("start").await.unwrap_err().code, ErrorCode::Busy);
    assert!(operation_records::all(&first.cx.map_view()).is_empty());
}

#[tokio::test]
async fn a_restarted_agent_finds_its_operation_interrupted_with_the_parameters_of_its_last_step() {
    let cluster = TestCluster::without_controllers(1).await;
    let cx = &cluster.nodes[0].cx;
    let operation = begin(cx, project(), Kind::Restore, "").await.unwrap();
    assert!(operation.set_parameters(&"x".repeat(MAX_PARAMETER_BYTES)).is_err());
    operation.set_parameters(&1).unwrap();
    operation.step("data").await.unwrap();
    operation.set_parameters(&2).unwrap();
    OwnOperations::load(&cx.map).save(Vec::new()).unwrap();
    let record = operation_records::all(&cx.map_view()).remove(0).record;
    assert_eq!((record.state, record.parameters), (State::Interrupted, 1.into()));
}

#[tokio::test]
async fn a_start_through_a_node_that_has_missed_the_stop_takes_effect_or_fails() {
    let cluster = TestCluster::start(3).await;
    cluster.deploy(DATABASE).await;
    let (master, _) = cluster.running("db").await;
    let stale = cluster.nodes.iter().rposition(|node| node.cx.me != master.cx.me).unwrap();
    cluster.isolate(stale).await;
    set_stopped(&cluster, 0, true).await.unwrap();
    assert_eq!(set_stopped(&cluster, stale, false).await.unwrap_err().code, ErrorCode::Busy);
    let ((), started) = tokio::join!(cluster.heal(), set_stopped(&cluster, stale, false));
    assert_eq!(master.service("db").stopped, started.is_err());
}

#[tokio::test]
async fn a_start_that_never_becomes_ready_is_resumed_once() {
    let cluster = TestCluster::with_containers(1).await;
    let cx = &cluster.nodes[0].cx;
    cluster
        .up(&format!("services: {{web: {{image: web, expose: [1], command: [{NEVER_READY}]}}}}"))
        .await;
    let start = begin(cx, project(), Kind::Start, "").await.unwrap();
    start.set_parameters(&[Batch { verb: Verb::Start, services: vec![name("web")] }]).unwrap();
    start.step("start web").await.unwrap();
    drop(start);
    sleep(Duration::from_secs(120)).await;
    let record = operation_records::all(&cx.map_view()).remove(0).record;
    assert_eq!((record.state, record.attempts_left), (State::Interrupted, 0));
}

#[tokio::test]
async fn an_operation_that_only_waits_gives_way_to_a_repair_and_lets_edits_pass() {
    let cluster = TestCluster::without_controllers(2).await;
    let [first, second] = [0, 1].map(|index| &cluster.nodes[index].cx);
    for (waiting, later, cx) in [
        (Kind::Start, Kind::Deploy, second),
        (Kind::Restart, Kind::Stop, first),
        (Kind::Restore, Kind::Down, second),
        (Kind::Rollback, Kind::Rollback, first),
    ] {
        let operation = begin(first, project(), waiting, "").await.unwrap();
        operation.step("start").await.unwrap();
        let has_ended = Cell::new(false);
        let waiting = async {
            assert_eq!(operation.unless_preempted(std::future::pending::<()>()).await, None);
            has_ended.set(true);
            operation.end(Ok(())).await.unwrap();
        };
        let repairing = async {
            admit(cx, &project()).await.unwrap();
            sleep(Duration::from_secs(1)).await;
            assert!(!has_ended.get());
            let _repair = begin(cx, project(), later, "").await.unwrap();
            assert!(has_ended.get());
        };
        tokio::join!(waiting, repairing);
    }
}
