//! Images that are missing, pruned or incomplete, on nodes whose Docker is a fake.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use flocker_agent::context::images::copies;
use flocker_agent::service::images::fetch::{self, have};
use flocker_agent::service::images::{KNOWN_FOR, look, wanted_here};
use flocker_base::sync::locked;
use flocker_gossip::model::{ContainerOptions, ImagePin, PullPolicy};
use flocker_records::{images, lifecycle};
use tokio::sync::mpsc;

use crate::agent::wiring::testing::{TestCluster, eventually, name};
use crate::api::{Operations as _, ServiceRequest, ServiceState};

const NO_IMAGE: (u16, &str) = (404, r#"{"message":"no such image"}"#);
const INCOMPLETE: (u16, &str) = (200, r#"{"Id":"sha256:0123456789abcdef","Architecture":""}"#);

fn file(image: &str) -> String {
    format!(
        "services: {{app: {{image: {image}, expose: [1], volumes: ['data:/data']}}}}\nvolumes: {{data: }}"
    )
}

#[tokio::test]
async fn only_a_persistent_docker_error_marks_an_image_as_missing() {
    let mut cluster = TestCluster::with_containers(1).await;
    // One inspection makes up to two requests.
    for (errors, is_missing) in [(6, false), (u32::MAX, true)] {
        let requests = AtomicU32::new(0);
        cluster.override_docker(0, move |request| {
            (request.contains("/images/app") && requests.fetch_add(1, Ordering::SeqCst) < errors)
                .then_some((500, r#"{"message":"internal error"}"#))
        });
        let cx = &cluster.nodes[0].cx;
        let (image, pause) = look(Arc::clone(cx), None, "app".to_owned(), KNOWN_FOR).await;
        assert_eq!((cx.images.missing(&image).is_some(), pause), (is_missing, KNOWN_FOR));
    }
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
    let error =
        fetch::have_pinned(cx, None, ("app", &pin), &options).await.expect_err("it is missing");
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
    let has_image = async || images.missing("app").is_none().then_some(());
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
            assert_eq!(container.expect("a container").unwrap().image, expected);
            assert!(wanted_here(&node.cx).contains_key(expected));
        }
    }
}

async fn until_warning(cluster: &TestCluster, text: &str) {
    eventually(text, async || {
        let status = cluster.nodes[0].api.status().await.ok()?;
        status.attention.iter().any(|entry| entry.text.contains(text)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_failed_pull_is_repeated_ever_more_seldom() {
    assert_eq!(
        [1, 2, 3, 7, u32::MAX].map(|count| fetch::pull_backoff(count).as_secs()),
        [15, 30, 60, 600, 600]
    );
    let mut cluster = TestCluster::with_containers(1).await;
    cluster.up(&file("app")).await;
    let pulls = Arc::new(AtomicU32::new(0));
    let counter = Arc::clone(&pulls);
    cluster.override_docker(0, move |request| {
        counter.fetch_add(request.contains("/images/create").into(), Ordering::SeqCst);
        request.contains("/images/").then_some(NO_IMAGE)
    });
    until_warning(&cluster, "image app of service app is on no live node").await;
    have(&cluster.nodes[0].cx, None, "app").await.expect_err("it is still missing");
    assert_eq!(pulls.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn three_of_five_nodes_keep_an_image_and_a_lost_holder_is_replaced() {
    let cluster = TestCluster::with_containers(5).await;
    cluster.up("services: {app: {image: app}}").await;
    let cx = &cluster.nodes[0].cx;
    let holders = async || {
        let holders = copies(cx, &cx.map_view()).pop()?.holders;
        (holders.len() >= 3).then_some(holders)
    };
    let first = eventually("three nodes have it", holders).await;
    for lost in (1..5).filter(|node| first.contains(&cluster.nodes[*node].cx.me)).take(2) {
        cluster.isolate(lost).await;
    }
    assert_ne!(eventually("three live nodes have it", holders).await, first);
}

#[tokio::test]
async fn the_only_copy_of_an_image_is_a_warning_and_holds_up_a_removal() {
    use crate::api::NodeOperations as _;

    let mut cluster = TestCluster::with_containers(2).await;
    cluster.override_docker(0, |request| request.contains("/images/").then_some(NO_IMAGE));
    cluster.up("services: {app: {image: app}}").await;
    let holder = &cluster.nodes[1].cx.name;
    until_warning(&cluster, &format!("image app of service app is only on {holder}")).await;
    let details = cluster.nodes[0].api.node(holder.to_string()).await.expect("a node");
    assert!(details.removal_needs_force.concat().contains("image of service app"));
}

#[tokio::test]
async fn services_run_only_on_the_architecture_of_their_image_or_their_constraint() {
    const BUILT: (u16, &str) = (200, r#"{"Id":"sha256:aa","Architecture":"amd64"}"#);
    let mut cluster = TestCluster::with_containers(2).await;
    let pulled = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&pulled);
    cluster.override_docker(0, |request| request.contains("/images/built").then_some(BUILT));
    cluster.override_docker(1, move |request| {
        flag.fetch_or(request.contains("/images/create"), Ordering::SeqCst);
        request.contains("/images/built").then_some(NO_IMAGE)
    });
    for (node, architecture) in cluster.nodes.iter().zip(["amd64", "arm64"]) {
        *locked(&node.cx.images.architecture) = Some(architecture.to_owned());
        eventually("the architecture is known", async || {
            let view = cluster.nodes[0].cx.map_view();
            (images::architecture(&view, node.cx.me).as_deref() == Some(architecture)).then_some(())
        })
        .await;
    }
    cluster
        .up("x-flocker: {placement: spread}
services:
  web: {image: built, deploy: {replicas: 2}}
  one: {image: built, volumes: [/data]}
  two: {image: built, volumes: [/data]}
  arm: {image: app, deploy: {placement: {constraints: [node.platform.arch == aarch64]}}}")
        .await;
    cluster.settle().await;
    for (service, expected) in [("web", 0), ("one", 0), ("two", 0), ("arm", 1)] {
        let instances = cluster.instances(service).await;
        assert!(
            instances.iter().all(|(node, _)| node.cx.me == cluster.nodes[expected].cx.me),
            "{service}"
        );
    }
    until_warning(&cluster, "it does not exist for arm64").await;
    assert!(!pulled.load(Ordering::SeqCst), "a registry's image of that name is not the built one");
}
