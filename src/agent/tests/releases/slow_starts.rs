//! Each command that pauses a service warns if its learnt start outlasts the time for which requests are held.

use std::time::Duration;

use flocker_gossip::model::Availability;
use flocker_records::annotations::STARTUP;
use flocker_records::startup::Startup;
use tokio::sync::mpsc;

use crate::agent::wiring::testing::{TestCluster, name};
use crate::api::{MarkRequest, Operations as _, PlacementRequest, ProjectOutcome, ServiceRequest};

const WARNING: &str = "service db: its last start took 45 s, and requests are held for 30 s";

fn file(settings: &str) -> String {
    format!(
        "services: {{db: {{image: db, volumes: ['data:/data'], {settings}}}}}\nvolumes: {{data: }}"
    )
}

async fn slow_cluster() -> TestCluster {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(&file("")).await;
    cluster.settle().await;
    let (node, mut learnt) = (&cluster.nodes[0], Startup::default());
    learnt.learn_time(Duration::from_secs(45));
    let record = STARTUP.set(&node.service("db").id, &learnt);
    node.cx.map.edit_annotated(&[], &[record]).expect("it is recorded");
    cluster.converge().await;
    cluster
}

#[tokio::test]
async fn a_deployment_and_its_plan_warn_if_they_replace_the_container() {
    let cluster = slow_cluster().await;
    for (settings, is_plan, warns) in [
        ("", true, false),
        ("pull_policy: never", true, false),
        ("environment: [A=1]", true, true),
        ("environment: [A=1]", false, true),
    ] {
        let file = file(settings);
        let reply = cluster.try_up_as("test", &file, |request| request.plan = is_plan).await;
        let warnings = match reply.expect("it is accepted").outcome {
            ProjectOutcome::Planned(plan) => plan.warnings,
            ProjectOutcome::Deployed(reply) => reply.warnings,
            ProjectOutcome::Fetching(images) => panic!("{images:?}"),
        };
        assert_eq!(warnings.concat().contains(WARNING), warns, "{settings}: {warnings:?}");
    }
}

#[tokio::test]
async fn a_restart_warns_first() {
    let cluster = slow_cluster().await;
    let (progress, mut lines) = mpsc::channel(64);
    let request = ServiceRequest::Restart { service: name("db") };
    cluster.nodes[0].api.service(request, progress).await.expect("it restarts");
    let first = lines.try_recv().expect("a line");
    assert!(first.text.starts_with(WARNING), "{first:?}");
}

#[tokio::test]
async fn a_drain_warns_in_its_preview_and_before_it_begins() {
    let cluster = slow_cluster().await;
    let node = cluster.running("db").await.0;
    for dry_run in [true, false] {
        let (progress, mut lines) = mpsc::channel(64);
        let request = PlacementRequest::Mark(MarkRequest {
            nodes: vec![node.cx.name.to_string()],
            availability: Availability::Drained,
            dry_run,
            partial: false,
            within_ms: 60_000,
        });
        let report = node.api.placement(request, progress).await.expect("it drains");
        assert!(report.notes.concat().contains(WARNING), "{report:?}");
        assert!(dry_run || lines.try_recv().is_ok_and(|line| line.text.starts_with(WARNING)));
    }
}
