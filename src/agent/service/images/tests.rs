//! Images that are missing, pruned or incomplete, on nodes whose Docker is a fake.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::mpsc;

use super::*;
use crate::agent::wiring::testing::{TestCluster, eventually, name};
use crate::api::{Operations as _, ServiceRequest, ServiceState};

const NO_IMAGE: (u16, &str) = (404, r#"{"message":"no such image"}"#);
const INCOMPLETE: (u16, &str) = (200, r#"{"Id":"sha256:0123456789abcdef","Architecture":""}"#);

fn file(image: &str) -> String {
    format!(
        "services: {{app: {{image: {image}, expose: [1], volumes: ['data:/data']}}}}\nvolumes: {{data: }}"
    )
}

#[test]
fn what_was_dear_in_vain_is_tried_the_more_seldom() {
    let seconds = |took| pause_after(Duration::from_secs(took)).as_secs();
    assert_eq!([0, 3, 60, 1800].map(seconds), [15, 15, 240, 600]);
}

#[test]
fn an_image_that_a_rollback_wants_again_is_checked_at_once() {
    let (mut schedule, now) = (Schedule::default(), BootTime::ZERO);
    let begins = |schedule: &mut Schedule, image: &str| {
        !schedule.begin(now, [(image.to_owned(), ())].into()).is_empty()
    };
    assert!(begins(&mut schedule, "app:1"));
    assert!(!begins(&mut schedule, "app:1"), "its check is running");
    schedule.end("app:1".to_owned(), now + KNOWN_FOR);
    assert!(!begins(&mut schedule, "app:1"), "it was just checked");
    assert!(begins(&mut schedule, "app:2"));
    assert!(begins(&mut schedule, "app:1"));
}

#[test]
fn an_image_for_another_processor_does_not_run() {
    assert!(!runs_on("arm64", "amd64") && !runs_on("amd64", "arm64"));
    assert!(runs_on("amd64", "amd64") && runs_on("386", "amd64") && runs_on("arm", "arm64"));
}

#[tokio::test]
async fn an_incomplete_image_is_not_usable_though_it_has_the_pinned_id() {
    let mut cluster = TestCluster::with_containers(1).await;
    cluster.override_docker(0, |request| request.contains("/images/").then_some(INCOMPLETE));
    let cx = &cluster.nodes[0].cx;
    let pin = ImagePin {
        id: "sha256:0123456789abcdef".to_owned(),
        architecture: "any".to_owned(),
        digest: None,
        created: 0,
        source: None,
    };
    let options = ContainerOptions { pull_policy: PullPolicy::Never, ..Default::default() };
    let error = have_pinned(cx, None, ("app", &pin), &options).await.expect_err("it is missing");
    assert!(error.to_string().contains("cannot be pulled"), "{error}");

    let error = have(cx, None, "app").await.expect_err("a pull leaves it as it is");
    assert!(error.to_string().contains("incomplete"), "{error}");
}

#[tokio::test]
async fn a_replica_gets_a_pruned_image_back() {
    let mut cluster = TestCluster::with_containers(2).await;
    cluster.up(&file("app")).await;
    let master = cluster.running("app").await.0.cx.me;
    let replica = cluster.nodes.iter().position(|it| it.cx.me != master).expect("a replica");
    let images = &cluster.nodes[replica].cx.images;
    let has_image = async || locked(&images.at_hand).contains("app").then_some(());
    eventually("the replica has the image", has_image).await;

    let pulled = Arc::new(AtomicBool::new(false));
    let is_back = Arc::clone(&pulled);
    cluster.override_docker(replica, move |request| {
        let is_pull = request.contains("/images/create");
        let is_here = pulled.fetch_or(is_pull, Ordering::SeqCst) || is_pull;
        (!is_here && request.contains("/images/")).then_some(NO_IMAGE)
    });
    eventually("the image is back", async || is_back.load(Ordering::SeqCst).then_some(())).await;
}

#[tokio::test]
async fn an_update_to_a_missing_image_is_rolled_back_so_replicas_can_take_over() {
    let mut cluster = TestCluster::with_containers(2).await;
    for node in 0..2 {
        cluster.override_docker(node, |request| request.contains("mistyped").then_some(NO_IMAGE));
    }
    cluster.up(&file("app")).await;
    cluster.until_state("app", ServiceState::Running).await;
    cluster.up(&file("mistyped")).await;

    let request = ServiceRequest::Await { services: vec![name("app")], within_ms: 60_000 };
    let (progress, mut lines) = mpsc::channel(1000);
    let error =
        cluster.nodes[0].api.service(request, progress).await.expect_err("the update fails");
    assert!(error.message.contains("rolled back"), "{error}");
    let last = std::iter::from_fn(|| lines.try_recv().ok()).last().expect("progress");
    assert_eq!(last.text, "is back at its previous definition");
    cluster.converge().await;
    for node in &cluster.nodes {
        assert_eq!(node.service("app").engine.container().expect("a container").image, "app");
        assert!(wanted_here(&node.cx).contains_key("app"));
    }
}

#[tokio::test]
async fn every_node_would_start_the_image_that_one_got_under_the_same_tag() {
    const OLD: &str = r#"{"Id":"sha256:aa","Architecture":"any","Created":"2025-01-01T00:00:00Z"}"#;
    const NEW: &str = r#"{"Id":"sha256:bb","Architecture":"any","Created":"2025-02-01T00:00:00Z"}"#;
    let mut cluster = TestCluster::with_containers(2).await;
    for (images, expected) in [([OLD, OLD], "app:latest-aa"), ([OLD, NEW], "app:latest-bb")] {
        for (node, image) in images.into_iter().enumerate() {
            let is_tag = |request: &str| request.contains("latest/json");
            cluster.override_docker(node, move |request| is_tag(request).then_some((200, image)));
        }
        cluster.up(&file("'app:latest'")).await;
        for node in &cluster.nodes {
            let container = lifecycle::container(&node.cx.map_view(), &node.service("app"));
            assert_eq!(container.expect("a container").image, expected);
            assert!(wanted_here(&node.cx).contains_key(expected));
        }
    }
}
