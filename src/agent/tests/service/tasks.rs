//! A task runs once for each time that somebody asks, and a server or a worker with a policy comes back by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flocker_agent::volume::rewinds::note_replacement;
use flocker_gossip::map::Edit;
use flocker_gossip::model::ServiceProgress;
use flocker_moves::migration::evacuate;
use flocker_protocol::upgrade::Question;
use flocker_records::annotations::{REWIND, STARTUP, TASK_RUN};
use flocker_records::lifecycle::tasks::{INTERRUPTED, Run, is_task, runs};
use flocker_records::lifecycle::{Phase, revision};
use flocker_records::startup::Startup;
use flocker_releases_core::upgrade::effects;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::agent::wiring::testing::{TestCluster, TestNode, eventually, name};
use crate::api::{Destination, MoveRequest, Operations as _, ServiceRequest, ServiceState};
use crate::engine::Engine as _;

mod side_effects;

/// Long enough for any restart that would happen.
const QUIET: Duration = Duration::from_secs(40);
const DATA: &str = "volumes: ['data:/data'],";

/// Each service's name and keys. The first three are tasks.
const POLICIES: [(&str, &str); 8] = [
    ("unset", ""),
    ("never", "restart: 'no',"),
    ("none", "deploy: {restart_policy: {condition: none}},"),
    ("failing", "restart: on-failure,"),
    ("limited", "restart: 'on-failure:3',"),
    ("always", "restart: always,"),
    ("unless", "restart: unless-stopped,"),
    ("any", "deploy: {restart_policy: {condition: any}},"),
];

fn file(services: &[(&str, &str)], shared: &str) -> String {
    let line = |(service, keys): &(&str, &str)| {
        format!("  {service}: {{{keys} {shared} image: app, command: [work]}}\n")
    };
    format!("services:\n{}volumes: {{data: }}", String::from_iter(services.iter().map(line)))
}

async fn start(size: u8, file: &str) -> TestCluster {
    let cluster = TestCluster::with_containers(size).await;
    cluster.up(file).await;
    cluster.settle().await;
    // Its replicas get their first snapshots.
    sleep(Duration::from_secs(20)).await;
    cluster
}

/// The nodes and processes of a service's instances.
async fn processes(cluster: &TestCluster, service: &str) -> Vec<(String, u32)> {
    let all = cluster.instances(service).await;
    all.iter().map(|(node, instance)| (node.cx.name.to_string(), instance.pid)).collect()
}

async fn until_replaced(cluster: &TestCluster, service: &str, before: &[(String, u32)]) {
    eventually(&format!("{service} starts again"), async || {
        processes(cluster, service).await.iter().any(|own| !before.contains(own)).then_some(())
    })
    .await;
}

/// The index of the node that runs a service, and another node.
async fn host_and_other<'a>(cluster: &'a TestCluster, service: &str) -> (usize, &'a TestNode) {
    let host = cluster.running(service).await.0.cx.me;
    let index = cluster.nodes.iter().position(|node| node.cx.me == host).unwrap();
    (index, &cluster.nodes[(index + 1) % cluster.nodes.len()])
}

async fn ask(node: &TestNode, request: ServiceRequest) {
    node.api.service(request, mpsc::channel(1).0).await.unwrap();
}

#[tokio::test]
async fn only_a_policy_restarts_a_worker_after_an_error_or_a_kill() {
    for (shared, is_killed) in [(DATA, false), (DATA, true), ("", false), ("", true)] {
        let cluster = start(1, &file(&POLICIES, shared)).await;
        let node = &cluster.nodes[0];
        for (service, _) in POLICIES {
            let id = cluster.running(service).await.1.service;
            if is_killed {
                // As in a fence or a reboot, no exit code is recorded.
                node.engine.kill(id).await.unwrap();
            } else {
                node.engine.exit(id, 1);
            }
        }
        sleep(QUIET).await;
        let ended = Phase::Exited(if is_killed { INTERRUPTED } else { 1 });
        for (index, (service, _)) in POLICIES.into_iter().enumerate() {
            let expected = if index < 3 { (ended.clone(), 0) } else { (Phase::Active, 1) };
            let phase = node.cx.phase(&node.service(service));
            let found = (phase, cluster.instances(service).await.len());
            assert_eq!(found, expected, "{service}, {shared} killed: {is_killed}");
        }
        ask(node, ServiceRequest::Restart { service: name("unset") }).await;
        cluster.until_state("unset", ServiceState::Running).await;
    }
}

#[tokio::test]
async fn a_failover_repeats_no_task_and_brings_back_servers_and_workers() {
    let servers = [
        ("port", "expose: [1], restart: 'no',"),
        ("checked", "healthcheck: {test: probe},"),
        ("needed", ""),
        ("user", "restart: always, depends_on: [needed],"),
    ];
    let services = [&POLICIES[..], &servers[..]].concat();
    // Its image exposes a port.
    let database = format!("services:\n  db: {{{DATA} image: db}}\n");
    let cluster = start(3, &file(&services, DATA).replace("services:\n", &database)).await;
    let (master, other) = host_and_other(&cluster, "db").await;
    let lost = cluster.nodes[master].cx.me;
    let runs_elsewhere = async |service: &str| {
        cluster.instances(service).await.iter().any(|(node, _)| node.cx.me != lost)
    };
    cluster.isolate(master).await;
    for service in services[3..].iter().map(|(service, _)| *service).chain(["db"]) {
        eventually(service, async || runs_elsewhere(service).await.then_some(())).await;
    }
    sleep(QUIET).await;
    for (service, _) in &services[..3] {
        assert!(!runs_elsewhere(service).await, "{service}");
        assert_eq!(other.cx.phase(&other.service(service)), Phase::Exited(INTERRUPTED));
    }
    let problems = other.api.status().await.unwrap().attention;
    let advice = Some("flocker service restart never");
    assert!(problems.iter().any(|own| own.command.as_deref() == advice), "{problems:#?}");
}

#[tokio::test]
async fn a_task_on_an_unreachable_node_is_neither_replaced_nor_ended() {
    let cluster = start(3, &file(&POLICIES[..1], "")).await;
    let before = processes(&cluster, "unset").await;
    let (host, other) = host_and_other(&cluster, "unset").await;
    cluster.isolate(host).await;
    sleep(QUIET * 2).await;
    assert_eq!(processes(&cluster, "unset").await, before);
    let status = other.api.status().await.unwrap();
    assert_eq!(status.services[0].state, ServiceState::Unknown);
    let says = |text| status.attention.iter().any(|problem| problem.text.contains(text));
    assert!(says("unset may still be running") && !says("is not running"), "{status:#?}");
    cluster.heal().await;
    sleep(QUIET).await;
    assert_eq!(processes(&cluster, "unset").await, before);
}

#[tokio::test]
async fn a_command_starts_the_task_that_it_has_stopped_but_moves_none_that_says_no() {
    let cluster = start(2, &file(&POLICIES[..2], DATA)).await;
    let (host, other) = host_and_other(&cluster, "unset").await;
    let host = &cluster.nodes[host];
    let move_away = async || {
        let to = Destination::Node(other.cx.name.clone());
        let request = MoveRequest { service: name("unset"), to };
        host.api.move_service(request, mpsc::channel(64).0).await
    };
    let refusal = move_away().await.map(drop).unwrap_err();
    assert!(refusal.message.contains("never is running"), "{refusal}");

    ask(host, ServiceRequest::Stop { service: name("never") }).await;
    let before = processes(&cluster, "unset").await;
    move_away().await.unwrap();
    until_replaced(&cluster, "unset", &before).await;
    ask(host, ServiceRequest::Start { service: name("never") }).await;
    assert_eq!(cluster.running("never").await.0.cx.me, other.cx.me);
}

/// A server and a task on one volume.
async fn start_beside_database(size: u8) -> TestCluster {
    let database = format!("services:\n  db: {{{DATA} image: db, expose: [1]}}\n");
    start(size, &file(&POLICIES[..1], DATA).replace("services:\n", &database)).await
}

async fn assert_stays_interrupted(cluster: &TestCluster) {
    sleep(QUIET).await;
    let (node, _) = cluster.running("db").await;
    assert_eq!(node.cx.phase(&node.service("unset")), Phase::Exited(INTERRUPTED));
    assert!(cluster.instances("unset").await.is_empty());
}

#[tokio::test]
async fn a_node_that_steps_down_by_itself_repeats_no_task() {
    let cluster = start_beside_database(3).await;
    let (host, _) = cluster.running("db").await;
    cluster.stop_task("clock");
    host.cx.health.set_clock(Some("its clock is fast".to_owned()));
    Box::pin(evacuate::move_all_away(&host.cx.moves)).await;
    assert_stays_interrupted(&cluster).await;
    assert_ne!(cluster.running("db").await.0.cx.me, host.cx.me);
}

#[tokio::test]
async fn a_move_that_is_undone_does_not_start_a_task_a_third_time() {
    let cluster = start_beside_database(2).await;
    let (host, target) = host_and_other(&cluster, "db").await;
    let [db, task] = ["db", "unset"].map(|service| target.service(service).id);
    target.engine.set_starting(true);
    let crash_database = async {
        eventually("the task starts", async || target.engine.is_running(task).then_some(())).await;
        loop {
            if target.engine.is_running(db) {
                target.engine.crash(db);
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    let request =
        MoveRequest { service: name("db"), to: Destination::Node(target.cx.name.clone()) };
    tokio::select! {
        moved = cluster.nodes[host].api.move_service(request, mpsc::channel(64).0) => {
            let error = moved.map(drop).unwrap_err();
            assert!(error.message.contains("failed to start"), "{error}");
        }
        () = crash_database => {}
    }
    assert_stays_interrupted(&cluster).await;
}

#[tokio::test]
async fn another_node_gets_time_to_record_the_exit_of_its_task() {
    for is_recorded in [true, false] {
        let cluster = start(2, &file(&POLICIES[..1], "")).await;
        let (node, instance) = cluster.running("unset").await;
        let (_, other) = host_and_other(&cluster, "unset").await;
        let task = node.service("unset");
        // As if the task had just ended on the other node, and were due on this one.
        let view = node.cx.map_view();
        let run = Run { node: other.cx.me, ..runs(&view, &task)[0] };
        let mut marks = TASK_RUN.remove_under(&view, &task.id);
        marks.push(run.mark(task.id, revision(&task)));
        node.cx.map.edit_annotated(&[], &marks).unwrap();
        node.engine.kill(instance.service).await.unwrap();
        sleep(Duration::from_secs(30)).await;
        assert_eq!(node.cx.phase(&task), Phase::Active);
        if is_recorded {
            let exited = Some((revision(&task), 0));
            let record = ServiceProgress { exited, ..ServiceProgress::new(task.id) };
            other.cx.map.edit_annotated(&[Edit::PutProgress(Box::new(record))], &[]).unwrap();
        }
        sleep(QUIET).await;
        let code = if is_recorded { 0 } else { INTERRUPTED };
        assert_eq!(node.cx.phase(&task), Phase::Exited(code));
        assert!(cluster.instances("unset").await.is_empty());
    }
}

#[tokio::test]
async fn a_failover_of_its_database_leaves_a_task_running() {
    let own = "depends_on: [db], deploy: {placement: {constraints: [node.hostname == node-1]}},";
    let database = format!(
        "x-flocker: {{placement: spread}}\nservices:\n  db: {{{DATA} image: db, expose: [1]}}\n"
    );
    let services = [POLICIES[0], POLICIES[1], POLICIES[5]];
    let cluster = start(3, &file(&services, own).replace("services:\n", &database)).await;
    let second = &cluster.nodes[1];
    if cluster.running("db").await.0.cx.me != second.cx.me {
        let to = Destination::Node(second.cx.name.clone());
        let request = MoveRequest { service: name("db"), to };
        second.api.move_service(request, mpsc::channel(64).0).await.unwrap();
        sleep(Duration::from_secs(20)).await;
    }
    let tasks = async || [processes(&cluster, "unset").await, processes(&cluster, "never").await];
    let before = tasks().await;
    let worker = processes(&cluster, "always").await;
    cluster.isolate(1).await;
    until_replaced(&cluster, "always", &worker).await;
    sleep(QUIET).await;
    assert_eq!(tasks().await, before);
}

#[tokio::test]
async fn a_slow_dependant_delays_no_other_project() {
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    for (project, command, port) in [("batch", "never-ready", 81), ("chat", "serve", 82)] {
        let file = format!(
            "services:
  {project}-db: {{image: db, expose: [1], volumes: ['{project}-data:/data']}}
  {project}-app: {{image: app, command: [{command}], ports: ['{port}:1'], depends_on: [{project}-db]}}
volumes: {{{project}-data: }}"
        );
        cluster.try_up_as(project, &file, |_| {}).await.unwrap();
        cluster.running(&format!("{project}-app")).await;
    }
    sleep(Duration::from_secs(10)).await;
    for project in ["batch", "chat"] {
        let app = format!("{project}-app");
        let before = processes(&cluster, &app).await;
        note_replacement(&node.cx, node.volume(&format!("{project}-data")).id).await;
        until_replaced(&cluster, &app, &before).await;
    }
    let batch = REWIND.readable(&node.cx.map_view(), &node.volume("batch-data").id);
    assert!(batch.unwrap().is_pending, "the chat has waited for the batch");
}

#[tokio::test]
async fn the_dry_run_of_an_upgrade_names_the_services_that_lose_their_restarts() {
    let services = [&POLICIES[..], &[("server", "expose: [1],"), ("pair", "scale: 2,")]].concat();
    let cluster = start(1, &file(&services, "")).await;
    let question = Question { files: Vec::new(), rules: BTreeMap::new() };
    let found = effects(&cluster.nodes[0].cx.map_view(), &question);
    assert_eq!(Vec::from_iter(found.tasks), ["never", "none", "pair", "unset"]);
}

#[tokio::test]
async fn a_side_port_makes_a_server_of_a_declared_task_only_once_it_has_clients() {
    let cluster = start(1, &file(&POLICIES[..2], "")).await;
    let node = &cluster.nodes[0];
    let services = [node.service("unset"), node.service("never")];
    let open = BTreeSet::from([9000]);
    for (used, expected) in [(BTreeSet::new(), [false, true]), (open.clone(), [false, false])] {
        let mut startup = Startup::default();
        startup.learn_ports(&open, &used, &BTreeSet::new(), true);
        let changes = services.each_ref().map(|service| STARTUP.set(&service.id, &startup));
        node.cx.map.edit_annotated(&[], &changes).unwrap();
        sleep(Duration::from_secs(5)).await;
        let view = node.cx.map_view();
        assert_eq!(services.each_ref().map(|service| is_task(&view, service)), expected);
        assert_eq!(services.each_ref().map(|it| !runs(&view, it).is_empty()), expected);
    }
    let before = processes(&cluster, "unset").await;
    node.engine.crash(cluster.running("unset").await.1.service);
    until_replaced(&cluster, "unset", &before).await;
}

#[tokio::test]
async fn a_policy_that_leaves_the_file_ends() {
    let cluster = start(1, &file(&[("import", "restart: always,")], "")).await;
    let before = processes(&cluster, "import").await;
    cluster.up(&file(&[("import", "")], "")).await;
    until_replaced(&cluster, "import", &before).await;
    cluster.settle().await;
    let (node, instance) = cluster.running("import").await;
    node.engine.exit(instance.service, 1);
    cluster.until_state("import", ServiceState::Failed).await;
}
