//! The restart policy applies to each of several instances, unless they are a server's.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker_agent::service::stateless::handover::stranded;
use flocker_base::ServiceId;
use flocker_gossip::map::Edit;
use flocker_gossip::membership::Liveness;
use flocker_gossip::model::ServiceProgress;
use flocker_protocol::upgrade::{ProjectFile, Question};
use flocker_records::annotations::TASK_RUN;
use flocker_records::lifecycle::tasks::INTERRUPTED;
use flocker_records::lifecycle::{Phase, progress, revision};
use flocker_releases_core::upgrade::effects;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::agent::wiring::testing::{TestCluster, eventually, name};
use crate::api::{
    Availability, MarkRequest, Operations as _, PlacementRequest, ServiceRequest, ServiceState,
};
use crate::engine::Engine as _;

/// Long enough for any restart that would happen.
const QUIET: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Process {
    /// An index of the cluster's nodes.
    node: usize,
    instance: ServiceId,
    pid: u32,
}

fn file(keys: &str) -> String {
    format!("services:\n  batch: {{image: app, command: [work], {keys}}}\n")
}

async fn processes(cluster: &TestCluster) -> BTreeSet<Process> {
    let mut all = BTreeSet::new();
    for (host, instance) in cluster.instances("batch").await {
        let node = cluster.nodes.iter().position(|node| node.cx.me == host.cx.me).unwrap();
        all.insert(Process { node, instance: instance.service, pid: instance.pid });
    }
    all
}

/// Waits until so many instances run, and checks that they stay as they are.
async fn until_running(cluster: &TestCluster, count: usize) -> BTreeSet<Process> {
    let found = eventually(&format!("{count} instances run"), async || {
        Some(processes(cluster).await).filter(|all| all.len() == count)
    })
    .await;
    assert_stays(cluster, &found).await;
    found
}

async fn assert_stays(cluster: &TestCluster, expected: &BTreeSet<Process>) {
    sleep(QUIET).await;
    assert_eq!(processes(cluster).await, *expected);
}

/// Ends the first of these, and checks that only the others run on.
async fn end_one(cluster: &TestCluster, running: &mut BTreeSet<Process>, code: i32) {
    let first = running.pop_first().unwrap();
    cluster.nodes[first.node].engine.exit(first.instance, code);
    assert_stays(cluster, running).await;
}

async fn ask(cluster: &TestCluster, request: ServiceRequest) {
    cluster.nodes[0].api.service(request, mpsc::channel(1).0).await.unwrap();
}

async fn drain(cluster: &TestCluster, node: usize) {
    let drain = MarkRequest {
        nodes: vec![cluster.nodes[node].cx.name.to_string()],
        availability: Availability::Drained,
        dry_run: false,
        partial: false,
        within_ms: 60_000,
    };
    let request = PlacementRequest::Mark(drain);
    cluster.nodes[0].api.placement(request, mpsc::channel(1).0).await.unwrap();
}

fn phase(cluster: &TestCluster) -> Phase {
    let node = &cluster.nodes[0];
    node.cx.phase(&node.service("batch"))
}

#[tokio::test]
async fn each_instance_runs_once_until_the_batch_is_restarted() {
    for keys in ["scale: 4, restart: 'no'", "scale: 4"] {
        let cluster = TestCluster::with_containers(3).await;
        cluster.up(&file(keys)).await;
        for (first_code, state) in [(0, ServiceState::Completed), (3, ServiceState::Failed)] {
            let mut running = until_running(&cluster, 4).await;
            end_one(&cluster, &mut running, first_code).await;
            cluster.until_state("batch", ServiceState::Running).await;
            while !running.is_empty() {
                assert_eq!(phase(&cluster), Phase::Active, "{keys}");
                end_one(&cluster, &mut running, 0).await;
            }
            cluster.until_state("batch", state).await;
            let batch = cluster.nodes[0].service("batch");
            let recorded = progress(&cluster.nodes[0].cx.map_view(), batch.id).exited;
            assert_eq!(recorded, Some((revision(&batch), first_code)), "{keys}");
            ask(&cluster, ServiceRequest::Restart { service: name("batch") }).await;
        }
        // A changed definition also runs the instance that has ended.
        let mut before = until_running(&cluster, 4).await;
        end_one(&cluster, &mut before, 0).await;
        cluster.up(&file(keys).replace("work", "other")).await;
        let is_gone = async || processes(&cluster).await.is_disjoint(&before).then_some(());
        eventually("the old instances are gone", is_gone).await;
        until_running(&cluster, 4).await;
    }
}

#[tokio::test]
async fn a_dependant_waits_for_all_instances_of_a_job() {
    let cluster = TestCluster::with_containers(2).await;
    let report = "  report: {image: app, restart: always, \
        depends_on: {batch: {condition: service_completed_successfully}}}";
    cluster.up(&(file("scale: 3") + report)).await;
    let mut running = until_running(&cluster, 3).await;
    while !running.is_empty() {
        assert!(cluster.instances("report").await.is_empty());
        end_one(&cluster, &mut running, 0).await;
    }
    cluster.until_state("report", ServiceState::Running).await;
}

#[tokio::test]
async fn scaling_a_task_starts_and_stops_only_the_difference() {
    let cluster = TestCluster::with_containers(2).await;
    let scale = async |instances: u32| {
        ask(&cluster, ServiceRequest::Scale { service: name("batch"), instances }).await;
    };
    cluster.up(&file("restart: 'no'")).await;
    let mut running = until_running(&cluster, 1).await;
    end_one(&cluster, &mut running, 0).await;
    assert_eq!(phase(&cluster), Phase::Exited(0));

    scale(4).await;
    let added = until_running(&cluster, 3).await;
    scale(2).await;
    let mut kept = until_running(&cluster, 1).await;
    assert!(kept.is_subset(&added));
    end_one(&cluster, &mut kept, 0).await;
    assert_eq!(phase(&cluster), Phase::Exited(0));
}

#[tokio::test]
async fn neither_a_lost_node_nor_a_kill_repeats_an_instance() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(&file("scale: 4, restart: 'no'")).await;
    let mut running = until_running(&cluster, 4).await;
    end_one(&cluster, &mut running, 0).await;
    let last = running.pop_last().unwrap();
    let all = BTreeSet::from_iter(running.iter().copied().chain([last]));
    cluster.isolate(last.node).await;
    sleep(QUIET * 4).await;
    assert_stays(&cluster, &all).await;
    cluster.heal().await;
    assert_stays(&cluster, &all).await;

    cluster.nodes[last.node].engine.kill(last.instance).await.unwrap();
    assert_stays(&cluster, &running).await;
    while !running.is_empty() {
        end_one(&cluster, &mut running, 0).await;
    }
    cluster.until_state("batch", ServiceState::Failed).await;
    assert_eq!(phase(&cluster), Phase::Exited(INTERRUPTED));
}

#[tokio::test]
async fn a_drain_starts_again_only_the_instances_that_it_stops() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(&file("scale: 4, restart: 'no'")).await;
    let mut before = until_running(&cluster, 4).await;
    end_one(&cluster, &mut before, 0).await;
    let drained = before.last().unwrap().node;
    drain(&cluster, drained).await;
    sleep(QUIET).await;
    let after = until_running(&cluster, 3).await;
    assert!(after.iter().all(|own| own.node != drained), "{after:?}");
    before.retain(|own| own.node != drained);
    assert!(after.is_superset(&before), "{before:?} {after:?}");
}

#[tokio::test]
async fn a_server_with_several_instances_is_restarted_whatever_its_policy() {
    let cluster = TestCluster::with_containers(2).await;
    cluster.up(&file("restart: 'no', expose: [1]")).await;
    ask(&cluster, ServiceRequest::Scale { service: name("batch"), instances: 2 }).await;
    let first = until_running(&cluster, 2).await.pop_first().unwrap();
    cluster.nodes[first.node].engine.exit(first.instance, 0);
    sleep(QUIET).await;
    assert!(!until_running(&cluster, 2).await.contains(&first));
}

#[tokio::test]
async fn the_dry_run_of_an_upgrade_names_a_batch_by_its_file() {
    let cluster = TestCluster::with_containers(1).await;
    // Release 0.5 has stored this policy for every service with several instances.
    cluster.up(&file("scale: 2, restart: always")).await;
    cluster.settle().await;
    let view = cluster.nodes[0].cx.map_view();
    let found = |files| effects(&view, &Question { files, rules: BTreeMap::new() });
    assert!(found(Vec::new()).not_compared.contains("batch"));
    for (keys, is_named) in [("scale: 2", true), ("scale: 2, restart: always", false)] {
        let project = TestCluster::load("test", &file(keys)).project;
        let tasks = found(vec![ProjectFile::from(project)]).tasks;
        assert_eq!(tasks.contains("batch"), is_named, "{keys}");
    }
}

/// Ends this process, and returns those that run once another has taken its place.
async fn until_retried(cluster: &TestCluster, failing: Process) -> BTreeSet<Process> {
    let count = processes(cluster).await.len();
    cluster.nodes[failing.node].engine.exit(failing.instance, 1);
    eventually("it is retried", async || {
        Some(processes(cluster).await).filter(|all| all.len() == count && !all.contains(&failing))
    })
    .await
}

#[tokio::test]
async fn on_failure_counts_the_attempts_of_each_instance_and_ends_it_with_a_success() {
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(&file("scale: 3, restart: 'on-failure:1'")).await;
    let mut running = until_running(&cluster, 3).await;
    end_one(&cluster, &mut running, 0).await;
    for failing in running {
        until_retried(&cluster, failing).await;
    }
    let mut retried = until_running(&cluster, 2).await;
    end_one(&cluster, &mut retried, 4).await;
    assert_eq!(phase(&cluster), Phase::Active);
    end_one(&cluster, &mut retried, 0).await;
    assert_eq!(phase(&cluster), Phase::Exited(4));

    ask(&cluster, ServiceRequest::Restart { service: name("batch") }).await;
    until_running(&cluster, 3).await;
}

#[tokio::test]
async fn on_failure_replaces_only_the_unfinished_instances_of_a_lost_node() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(&file("scale: 6, restart: on-failure")).await;
    let mut running = until_running(&cluster, 6).await;
    let lost = running.first().unwrap().node;
    end_one(&cluster, &mut running, 0).await;
    cluster.isolate(lost).await;
    sleep(QUIET * 4).await;
    let mut others = processes(&cluster).await;
    others.retain(|own| own.node != lost);
    running.retain(|own| own.node != lost);
    assert_eq!((running.len(), others.len()), (4, 5));
    assert!(others.is_superset(&running));
}

#[tokio::test]
async fn an_update_of_workers_with_on_failure_keeps_the_old_ones_until_a_new_one_is_ready() {
    let cluster = TestCluster::with_containers(2).await;
    let keys = "scale: 2, restart: on-failure";
    cluster.up(&file(keys)).await;
    let before = until_running(&cluster, 2).await;
    cluster.up(&file(keys).replace("work", "never-ready")).await;
    sleep(QUIET).await;
    assert!(processes(&cluster).await.is_superset(&before));
}

#[tokio::test]
async fn instances_that_run_the_command_of_their_image_run_once() {
    let cluster = TestCluster::with_containers(2).await;
    cluster.up("services: {batch: {image: app, scale: 2}}").await;
    let mut running = until_running(&cluster, 2).await;
    end_one(&cluster, &mut running, 0).await;
    end_one(&cluster, &mut running, 0).await;
    assert_eq!(phase(&cluster), Phase::Exited(0));
}

#[tokio::test]
async fn each_member_of_a_set_follows_the_policy() {
    let cluster = TestCluster::with_containers(2).await;
    cluster.up(&file("scale: 2, restart: 'no', volumes: [/data]")).await;
    for (member, code, state) in
        [("batch-1", 0, ServiceState::Completed), ("batch-2", 1, ServiceState::Failed)]
    {
        let (node, instance) = cluster.running(member).await;
        node.engine.exit(instance.service, code);
        cluster.until_state(member, state).await;
        sleep(QUIET).await;
        assert!(cluster.instances(member).await.is_empty(), "{member}");
    }
}

#[tokio::test]
async fn an_added_instance_does_not_get_the_files_of_one_that_has_ended() {
    for keys in ["restart: 'no'", "restart: on-failure"] {
        let cluster = TestCluster::with_containers(1).await;
        let node = &cluster.nodes[0];
        node.engine.keep_layers(node.directory.path().join("fake-layers"));
        cluster.up(&file(&format!("scale: 2, {keys}"))).await;
        let mut running = until_running(&cluster, 2).await;
        let ended = node.engine.layer_of(running.first().unwrap().instance);
        end_one(&cluster, &mut running, 0).await;
        ask(&cluster, ServiceRequest::Scale { service: name("batch"), instances: 3 }).await;
        for own in until_running(&cluster, 2).await {
            assert_ne!(node.engine.layer_of(own.instance), ended, "{keys}");
        }
    }
}

#[tokio::test]
async fn scaling_up_runs_the_difference_after_an_exit_that_was_recorded_without_marks() {
    for keys in ["restart: 'no'", "restart: on-failure"] {
        let cluster = TestCluster::with_containers(2).await;
        cluster.up(&file(&format!("scale: 2, {keys}"))).await;
        until_running(&cluster, 2).await;
        // This is all that a restore or release 0.5 leaves.
        let node = &cluster.nodes[0];
        let batch = node.service("batch");
        let exited = Some((revision(&batch), 0));
        let record = ServiceProgress { exited, ..ServiceProgress::new(batch.id) };
        let removals = TASK_RUN.remove_under(&node.cx.map_view(), &batch.id);
        node.cx.map.edit_annotated(&[Edit::PutProgress(Box::new(record))], &removals).unwrap();
        until_running(&cluster, 0).await;

        ask(&cluster, ServiceRequest::Scale { service: name("batch"), instances: 5 }).await;
        until_running(&cluster, 3).await;
    }
}

#[tokio::test]
async fn all_instances_keep_running_while_a_node_of_release_0_5_may_wait_for_them() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.isolate(2).await;
    cluster.change_member(2, |member| {
        member.liveness = Liveness::Suspected;
        member.facts.version = "0.5.0+c3ffffffff".to_owned();
    });
    cluster.up(&file("scale: 2, restart: 'no'")).await;
    let first = until_running(&cluster, 2).await.pop_first().unwrap();
    until_retried(&cluster, first).await;
}

#[tokio::test]
async fn the_files_of_an_ended_instance_hold_up_no_drain() {
    for keys in ["restart: 'no'", "restart: on-failure"] {
        let cluster = TestCluster::with_containers(3).await;
        for node in &cluster.nodes {
            node.engine.keep_layers(node.directory.path().join("fake-layers"));
        }
        cluster.up(&file(&format!("scale: 3, {keys}"))).await;
        let mut running = until_running(&cluster, 3).await;
        let drained = running.first().unwrap().node;
        end_one(&cluster, &mut running, 0).await;
        drain(&cluster, drained).await;
        assert_stays(&cluster, &running).await;
        assert!(stranded(&cluster.nodes[drained].cx).is_empty(), "{keys}");
    }
}
