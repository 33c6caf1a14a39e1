//! What depends on a job stays at its previous version until that job has succeeded.

use std::time::Duration;

use flocker_agent::state::runs::one_off::{SCHEDULED, id_of};
use flocker_model::exec::{Order, Overrides};
use flocker_protocol::session::{Action, Request};
use flocker_records::lifecycle::schedule::History;
use flocker_releases::services;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::agent::wiring::testing::{TestCluster, eventually, name};
use crate::api::{Operations as _, ProjectRequest, SecretRequest, ServiceState};
use crate::engine::Launch;
use crate::manifest::{SecretSource, SecretValue};

const MINUTE: Duration = Duration::from_secs(60);

/// `web` depends on the job, and so does the scheduled `purge`. `front` and the scheduled `report` depend on it only
/// through `cache`, which never changes. Of `worker`, only the secret changes.
fn file(version: &str) -> Value {
    let after_job = json!({"migrate": {"condition": "service_completed_successfully"}});
    let service = |depends_on: &Value| json!({"image": "app", "expose": [1], "environment": {"V": version}, "secrets": ["key"], "depends_on": depends_on});
    let mut services = json!({
        "migrate": {"image": "job", "environment": {"V": version}, "secrets": ["key"]},
        "cache": {"image": "cache", "expose": [1], "depends_on": after_job},
        "web": service(&after_job),
        "worker": service(&after_job),
        "purge": service(&after_job),
        "front": service(&json!(["cache"])),
        "report": service(&json!(["cache"])),
    });
    services["worker"]["environment"]["V"] = json!("same");
    services["web"]["volumes"] = json!(["/data"]);
    for job in ["purge", "report"] {
        services[job]["x-flocker"] = json!({"schedule": "* * * * *"});
    }
    json!({"services": services, "secrets": {"key": {"environment": "KEY"}}})
}

async fn deploy(cluster: &TestCluster, file: &Value, secret: &str) {
    let source = SecretSource::Value(SecretValue::new(secret.into()));
    let set = |request: &mut ProjectRequest| request.project.deployment.secrets[0].source = source;
    cluster.try_up_as("test", &file.to_string(), set).await.unwrap();
}

/// Ends the job, and leaves time for whatever follows from that.
async fn end_job(cluster: &TestCluster, code: i32) {
    let (node, job) = cluster.running("migrate").await;
    node.engine.exit(job.service, code);
    let state = if code == 0 { ServiceState::Completed } else { ServiceState::Failed };
    cluster.until_state("migrate", state).await;
    sleep(MINUTE / 2).await;
}

async fn after_failed_job() -> TestCluster {
    let cluster = TestCluster::with_containers(1).await;
    for (version, secret, code) in [("1", "old", 0), ("2", "new", 1)] {
        deploy(&cluster, &file(version), secret).await;
        end_job(&cluster, code).await;
    }
    cluster
}

/// A container's version and secret.
fn describe(launch: &Launch) -> String {
    format!("{} {}", launch.environment["V"], String::from_utf8_lossy(&launch.secrets[0].value))
}

async fn runs(cluster: &TestCluster, service: &str) -> String {
    let (node, instance) = cluster.running(service).await;
    describe(&node.cx.engine.launch_of(instance.service).unwrap())
}

/// What a run of a scheduled job has that starts from now on.
async fn next_run(cluster: &TestCluster, job: &str) -> String {
    let node = &cluster.nodes[0];
    let id = id_of(node.service(job).id, SCHEDULED);
    node.engine.exit(id, 0);
    sleep(MINUTE).await;
    describe(&eventually("the job runs", async || node.cx.engine.launch_of(id)).await)
}

async fn versions(cluster: &TestCluster) -> [String; 5] {
    [
        runs(cluster, "web").await,
        runs(cluster, "front").await,
        runs(cluster, "worker").await,
        next_run(cluster, "purge").await,
        next_run(cluster, "report").await,
    ]
}

#[tokio::test]
async fn dependants_keep_their_version_and_secret_until_the_job_succeeds() {
    let cluster = after_failed_job().await;
    let node = &cluster.nodes[0];
    assert_eq!(versions(&cluster).await, ["1 old", "1 old", "same old", "1 old", "1 old"]);
    let waits = "the update of job purge is waiting for migrate to complete, which has failed";
    let problems = node.api.status_report().await.unwrap().problems;
    assert!(problems.iter().any(|problem| problem.entry.text.contains(waits)), "{problems:?}");
    let saved = flocker_backup::definitions::capture(&node.cx, None);
    assert_eq!(saved.secrets.values().next().unwrap().bytes(), b"old");

    deploy(&cluster, &file("3"), "newer").await;
    assert_eq!(runs(&cluster, "migrate").await, "3 newer");
    assert_eq!(versions(&cluster).await, ["1 old", "1 old", "same old", "1 old", "1 old"]);
    end_job(&cluster, 0).await;
    let updated = ["3 newer", "3 newer", "same newer", "3 newer", "3 newer"];
    assert_eq!(versions(&cluster).await, updated);

    // A later failure of the job takes nothing back.
    let mut next = file("3");
    next["services"]["migrate"]["environment"]["V"] = json!("4");
    deploy(&cluster, &next, "newer").await;
    end_job(&cluster, 1).await;
    assert_eq!(versions(&cluster).await, updated);
}

#[tokio::test]
async fn restarts_and_runs_have_the_previous_version() {
    let cluster = after_failed_job().await;
    let node = &cluster.nodes[0];
    for (service, expected) in [("web", "1 old"), ("front", "1 old"), ("worker", "same old")] {
        let before = cluster.running(service).await.1.pid;
        Box::pin(services::restart(&node.cx, &name(service), &mpsc::channel(1).0)).await.unwrap();
        sleep(MINUTE / 2).await;
        assert_ne!(cluster.running(service).await.1.pid, before, "{service}");
        assert_eq!(runs(&cluster, service).await, expected);
    }

    let order = Order { command: vec!["id".to_owned()], terminal: None };
    let action = Action::Run { order, overrides: Overrides::default(), entrypoint: None };
    let request = Request::Enter { service: name("front"), container: None, action, hops: 0 };
    let mut stream = node.client().session().await.unwrap();
    request.send(&mut stream).await.unwrap();
    let id = id_of(node.service("front").id, 1);
    let launch = eventually("the command runs", async || node.cx.engine.launch_of(id)).await;
    assert_eq!(describe(&launch), "1 old");
}

#[tokio::test]
async fn the_previous_version_obeys_a_stop_and_a_secret_that_is_set() {
    let cluster = after_failed_job().await;
    let node = &cluster.nodes[0];
    let value = SecretValue::new("manual".into());
    node.api.secret(SecretRequest::Set { name: "key".parse().unwrap(), value }).await.unwrap();
    services::mark_stopped(&node.cx, &name("purge"), true).await.unwrap();
    sleep(MINUTE * 2).await;
    assert_eq!(runs(&cluster, "web").await, "1 manual");
    assert!(node.cx.engine.launch_of(id_of(node.service("purge").id, SCHEDULED)).is_none());
}

#[tokio::test]
async fn a_new_scheduled_job_keeps_its_times_until_the_job_succeeds() {
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    deploy(&cluster, &file("1"), "old").await;
    let history = || History::of(&node.cx.map_view(), node.service("report").id);
    sleep(MINUTE * 2).await;
    assert_eq!(history().runs, []);
    let ended = node.cx.clock.wall();
    end_job(&cluster, 0).await;
    assert!(history().runs[0].scheduled < ended);
}

#[tokio::test]
async fn a_scheduled_job_does_not_wait_for_a_job_that_runs_on_demand() {
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    let on_demand = |request: &mut ProjectRequest| {
        let deployment = &mut request.project.deployment;
        deployment.secrets[0].source = SecretSource::Value(SecretValue::new("old".into()));
        let job = deployment.services.iter_mut().find(|job| job.name.as_str() == "migrate");
        job.unwrap().engine.options_mut().unwrap().change_behaviour(|own| own.on_demand = true);
    };
    cluster.try_up_as("test", &file("1").to_string(), on_demand).await.unwrap();
    sleep(MINUTE * 2).await;
    for job in ["purge", "report"] {
        assert_ne!(History::of(&node.cx.map_view(), node.service(job).id).runs, [], "{job}");
    }
}
