//! What goes wrong around a task does not start it again: its update, its neighbour, or its volume's move.

use super::*;
use crate::api::{Availability, MarkRequest, PlacementRequest};
use crate::engine::fake::Operation;

/// Every version but the first is watched for longer than a test lasts.
fn import(version: u8, keys: &str, order: &str) -> String {
    let monitor = if version == 1 { "0s" } else { "1h" };
    let update = format!("deploy: {{update_config: {{monitor: {monitor}, order: {order}}}}},");
    file(&[("import", keys)], &format!("environment: {{VERSION: '{version}'}}, {update}"))
}

/// Deploys a version that crashes, and returns the error of the wait for it with its hint.
async fn fail_update(cluster: &TestCluster, file: &str) -> String {
    let before = processes(cluster, "import").await;
    cluster.up(file).await;
    until_replaced(cluster, "import", &before).await;
    sleep(Duration::from_secs(2)).await;
    for (node, instance) in cluster.instances("import").await {
        if !before.contains(&(node.cx.name.to_string(), instance.pid)) {
            node.engine.exit(instance.service, 1);
        }
    }
    let request = ServiceRequest::Await { services: vec![name("import")], within_ms: 60_000 };
    let waited = cluster.nodes[0].api.service(request, mpsc::channel(1).0).await;
    let error = waited.map(drop).unwrap_err();
    sleep(QUIET).await;
    format!("{}; {}", error.message, error.hint)
}

#[tokio::test]
async fn a_failed_update_restores_a_task_without_starting_it() {
    for keys in [DATA, ""] {
        let cluster = start(2, &import(1, keys, "stop-first")).await;
        let node = &cluster.nodes[0];
        let first = node.service("import");
        let second = import(2, keys, "stop-first");
        let plan = cluster.try_up_as("test", &second, |request| request.plan = true).await.unwrap();
        assert!(plan.notes.concat().contains("is not started again"), "{plan:?}");

        let said = fail_update(&cluster, &second).await;
        for part in ["was rolled back", "is not started again", "flocker service restart import"] {
            assert!(said.contains(part), "{said}");
        }
        assert_eq!(node.service("import"), first);
        assert_eq!(processes(&cluster, "import").await, []);
        assert_eq!(node.cx.phase(&first), Phase::Exited(INTERRUPTED));
        ask(node, ServiceRequest::Restart { service: name("import") }).await;
        cluster.until_state("import", ServiceState::Running).await;
    }
}

#[tokio::test]
async fn a_failed_update_leaves_a_task_running_that_it_has_not_stopped() {
    let cluster = start(2, &import(1, "", "start-first")).await;
    let before = processes(&cluster, "import").await;
    let said = fail_update(&cluster, &import(2, "", "start-first")).await;
    assert!(said.contains("was rolled back"), "{said}");
    assert_eq!(processes(&cluster, "import").await, before);
}

#[tokio::test]
async fn a_failed_update_brings_back_a_worker_with_a_policy_or_a_health_check() {
    for keys in ["restart: always,", "healthcheck: {test: probe},"] {
        let keys = format!("{DATA} {keys}");
        let cluster = start(1, &import(1, &keys, "stop-first")).await;
        let said = fail_update(&cluster, &import(2, &keys, "stop-first")).await;
        assert!(said.contains("was rolled back") && !said.contains("not started"), "{said}");
        cluster.until_state("import", ServiceState::Running).await;
    }
}

#[tokio::test]
async fn a_task_in_anothers_network_starts_again_after_its_restart_but_not_its_crash() {
    let services = [("vpn", "restart: always,"), ("import", "network_mode: 'service:vpn',")];
    let cluster = start(1, &file(&services, "")).await;
    let node = &cluster.nodes[0];
    let before = processes(&cluster, "import").await;
    ask(node, ServiceRequest::Restart { service: name("vpn") }).await;
    until_replaced(&cluster, "import", &before).await;
    sleep(QUIET).await;

    let before = processes(&cluster, "vpn").await;
    node.engine.crash(node.service("vpn").id);
    until_replaced(&cluster, "vpn", &before).await;
    sleep(QUIET).await;
    assert_eq!(processes(&cluster, "import").await, []);
    assert_eq!(node.cx.phase(&node.service("import")), Phase::Exited(INTERRUPTED));
}

#[tokio::test]
async fn a_drain_whose_move_has_failed_waits_for_the_task_that_it_restarted() {
    let cluster = start_beside_database(2).await;
    let (host, target) = host_and_other(&cluster, "db").await;
    let host = &cluster.nodes[host];
    let before = processes(&cluster, "unset").await;
    target.engine.fail_next(Operation::Start, u32::MAX);
    let drain = |within_ms| {
        let nodes = vec![host.cx.name.to_string()];
        let availability = Availability::Drained;
        let mark = MarkRequest { nodes, availability, dry_run: false, partial: false, within_ms };
        host.api.placement(PlacementRequest::Mark(mark), mpsc::channel(1).0)
    };
    drain(0).await.unwrap_err();
    until_replaced(&cluster, "unset", &before).await;
    let restarted = processes(&cluster, "unset").await;
    target.engine.fail_next(Operation::Start, 0);

    let error = drain(60_000).await.unwrap_err();
    assert!(error.message.contains("a failed move has restarted unset"), "{error}");
    assert_eq!(processes(&cluster, "unset").await, restarted);
    host.engine.exit(host.service("unset").id, 0);
    drain(60_000).await.unwrap();
}
