//! Waits for services that must stay up, and what status calls those that do not.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use crate::agent::wiring::testing::{TestCluster, eventually, name};
use crate::api::{
    ApiError, DownReason, ErrorCode, Operations as _, ProblemKind, ServiceRequest, ServiceState,
};

const STATELESS: &str = "restart: always, expose: [1]";
const STATEFUL: &str = "restart: always, expose: [1], volumes: ['data:/data']";
const TASK: &str = "restart: on-failure";
/// How long a crashing instance lives.
const LIFETIME: Duration = Duration::from_secs(3);
/// A wait that fails for a crash loop ends well within its five minutes.
const PROMPTLY: Duration = Duration::from_secs(90);

/// A project with the services `app` and `db`, which have these keys.
fn file(app: &str, db: &str) -> String {
    format!(
        "services: {{app: {{image: app, {app}}}, db: {{image: db, {db}}}}}\nvolumes: {{data: }}"
    )
}

async fn wait(cluster: &TestCluster, services: &[&str]) -> Result<(), ApiError> {
    let services = services.iter().map(|service| name(service)).collect();
    let request = ServiceRequest::Await { services, within_ms: 300_000 };
    cluster.nodes[0].api.service(request, mpsc::channel(1).0).await.map(drop)
}

/// The next instances of `app` exit with code 3.
async fn crash(cluster: &TestCluster, times: usize) {
    for _ in 0..times {
        let (node, instance) = cluster.running("app").await;
        sleep(LIFETIME).await;
        node.engine.exit(instance.service, 3);
    }
}

/// Waits while `app` keeps crashing, and checks that this fails promptly and with the cause.
async fn fail_to_wait(cluster: &TestCluster, services: &[&str]) {
    let began = Instant::now();
    let error = tokio::select! {
        outcome = Box::pin(wait(cluster, services)) => outcome.expect_err("app keeps crashing"),
        () = Box::pin(crash(cluster, 1000)) => panic!("the wait does not end"),
    };
    assert_eq!(error.code, ErrorCode::Internal, "{error}");
    assert!(error.message.starts_with("service app has "), "{error}");
    assert!(error.message.contains("last failure") && error.message.ends_with('3'), "{error}");
    assert!(began.elapsed() < PROMPTLY, "{:?}", began.elapsed());
}

async fn is_crash_loop_reported(cluster: &TestCluster) -> bool {
    let problems = cluster.nodes[0].api.status_report().await.expect("a status").problems;
    problems.iter().any(|problem| problem.kind == ProblemKind::ServiceCrashing)
}

/// Why `app` is stopped, if it is.
async fn down_reason(cluster: &TestCluster) -> Option<DownReason> {
    let services = cluster.nodes[0].api.status().await.expect("a status").services;
    let app = services.into_iter().find(|service| service.name == name("app"))?;
    assert!(app.reason.is_none() || app.state == ServiceState::Stopped, "{app:?}");
    app.reason
}

#[tokio::test]
async fn each_instance_stays_up_for_its_monitor_once() {
    const MONITOR: Duration = Duration::from_secs(20);
    for (keys, replicas) in [(STATELESS, 2), (STATEFUL, 1)] {
        let cluster = TestCluster::with_containers(2).await;
        let deploy = format!("deploy: {{replicas: {replicas}, update_config: {{monitor: 20s}}}}");
        cluster.up(&file(&format!("{keys}, {deploy}"), STATELESS)).await;
        // One early exit only starts the time again.
        let (outcome, ()) = tokio::join!(wait(&cluster, &["app"]), crash(&cluster, 1));
        outcome.expect("it stays up");
        for (node, instance) in cluster.instances("app").await {
            assert!(node.cx.now().saturating_since(instance.started) >= MONITOR, "{keys}");
        }

        let began = Instant::now();
        wait(&cluster, &["app"]).await.expect("it has stayed up");
        assert!(began.elapsed() < MONITOR / 2, "{keys}: {:?}", began.elapsed());
    }
}

#[tokio::test]
async fn a_crash_loop_fails_every_wait_of_its_project_until_it_is_repaired() {
    for keys in [STATELESS, STATEFUL, TASK] {
        let cluster = TestCluster::with_containers(2).await;
        cluster.up(&file(keys, STATELESS)).await;
        fail_to_wait(&cluster, &["app", "db"]).await;
        assert!(is_crash_loop_reported(&cluster).await, "{keys}");
        fail_to_wait(&cluster, &["db"]).await;

        cluster.up(&file(&format!("{keys}, command: [repaired]"), STATELESS)).await;
        wait(&cluster, &["app", "db"]).await.expect("it is repaired");
    }
}

#[tokio::test]
async fn a_service_may_crash_until_its_database_is_up() {
    let cluster = TestCluster::with_containers(2).await;
    let slow = format!("{STATELESS}, deploy: {{update_config: {{monitor: 50s}}}}");
    cluster.up(&file(STATEFUL, &slow)).await;
    let (outcome, ()) = tokio::join!(wait(&cluster, &["app", "db"]), crash(&cluster, 15));
    outcome.expect("it stays up in the end");
    assert!(!is_crash_loop_reported(&cluster).await);
}

#[tokio::test]
async fn a_service_may_crash_while_a_database_starts_that_is_not_awaited() {
    let cluster = TestCluster::with_containers(2).await;
    cluster.up(&file(STATEFUL, &format!("{STATELESS}, command: [never-ready]"))).await;
    let (outcome, ()) = tokio::join!(wait(&cluster, &["app"]), crash(&cluster, 15));
    outcome.expect("it stays up in the end");
}

#[tokio::test]
async fn a_service_that_exits_before_it_is_ready_fails_the_wait_and_is_restarting() {
    let cluster = TestCluster::with_containers(2).await;
    cluster.up(&file(&format!("{STATELESS}, command: [never-ready]"), STATELESS)).await;
    fail_to_wait(&cluster, &["app", "db"]).await;
    assert_eq!(down_reason(&cluster).await, Some(DownReason::Restarting));

    let stop = ServiceRequest::Stop { service: name("app") };
    cluster.nodes[0].api.service(stop, mpsc::channel(1).0).await.expect("stops");
    assert_eq!(down_reason(&cluster).await, None);
    wait(&cluster, &["app", "db"]).await.expect("a stopped service is in no loop");
}

#[tokio::test]
async fn a_service_without_its_image_is_waiting_for_it() {
    const NO_IMAGE: (u16, &str) = (404, r#"{"message":"no such image"}"#);
    for keys in [STATELESS, STATEFUL] {
        let mut cluster = TestCluster::with_containers(1).await;
        cluster.up(&file(keys, STATELESS)).await;
        cluster.settle().await;
        cluster.override_docker(0, |request| request.contains("/images/").then_some(NO_IMAGE));
        eventually("app waits for its image", async || {
            for (node, instance) in cluster.instances("app").await {
                node.engine.exit(instance.service, 3);
            }
            down_reason(&cluster).await.filter(|reason| *reason == DownReason::WaitingForImage)
        })
        .await;
    }
}
