//! Deployments of different projects do not disturb each other. All times are virtual.

use std::cell::RefCell;
use std::time::Duration;

use flocker_agent::context::operation::lock_names;
use flocker_model::{EngineKind, ImagePin};
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::agent::wiring::testing::TestCluster;
use crate::api::{BundleRequest, Operations as _, ProjectOutcome};
use crate::engine::bundle;

const FILE: &str = "services: {web: {image: web}}";

#[tokio::test]
async fn uploads_of_the_same_files_succeed_in_any_order() {
    let cluster = TestCluster::without_controllers(1).await;
    let node = &cluster.nodes[0];
    // Each client has four steps. A set bit gives the turn to the second one.
    for order in (0..=u8::MAX).filter(|order| order.count_ones() == 4) {
        let mut archive = Vec::new();
        bundle::pack_bytes(Some(&[order; 1500]), bundle::Ownership::default(), &mut archive)
            .unwrap();
        let id = bundle::identify(&archive[..]).unwrap();
        let size = archive.len().div_ceil(3);
        let append = |(index, data): (usize, &[u8])| BundleRequest::Append {
            id: id.clone(),
            offset: (index * size) as u64,
            data: data.to_vec(),
        };
        let mut steps: Vec<_> = archive.chunks(size).enumerate().map(append).collect();
        steps.push(BundleRequest::Commit(id.clone()));
        let mut clients = [steps.clone().into_iter(), steps.into_iter()];
        for bit in 0..8 {
            let request = clients[usize::from((order >> bit) & 1)].next().unwrap();
            let reply = node.api.bundle(request).await;
            assert!(reply.is_ok(), "step {bit} of {order:08b}: {reply:?}");
        }
        assert_eq!(std::fs::read(node.cx.bundles.archive(&id)).unwrap(), archive);
    }
}

#[tokio::test]
async fn projects_on_all_nodes_choose_their_names_in_the_order_of_arrival() {
    let cluster = TestCluster::without_controllers(3).await;
    let order = RefCell::new(Vec::new());
    join_all(cluster.nodes.iter().cycle().zip(0..12_u32).map(async |(node, number)| {
        sleep(Duration::from_millis(200) * number).await;
        let _names = lock_names(&node.cx).await.unwrap();
        order.borrow_mut().push(number);
        sleep(Duration::from_secs(5)).await;
        assert_eq!(order.borrow().last(), Some(&number), "another has the lock too");
    }))
    .await;
    assert_eq!(order.into_inner(), Vec::from_iter(0..12));
}

#[tokio::test]
async fn a_deployment_behind_a_slow_project_is_postponed_and_not_refused() {
    let cluster = TestCluster::with_containers(2).await;
    let names = lock_names(&cluster.nodes[1].cx).await.unwrap();
    let outcome = cluster.try_up(FILE).await.expect("it is not refused").outcome;
    assert!(matches!(outcome, ProjectOutcome::Fetching(images) if images.is_empty()));
    assert_eq!(cluster.nodes[0].cx.map_view().projects().count(), 0);
    drop(names);
    cluster.up(FILE).await;
    cluster.running("web").await;
}

#[tokio::test]
async fn a_failed_pull_refuses_only_the_project_that_demands_it() {
    let mut cluster = TestCluster::with_containers(1).await;
    cluster.override_docker(0, |head| head.contains("/images/create").then_some((500, "{}")));
    let demanding = "services: {web: {image: web, pull_policy: always}}";
    let (first, second) = tokio::join!(
        Box::pin(cluster.try_up_as("first", demanding, |_| {})),
        Box::pin(cluster.try_up_as("second", FILE, |_| {})),
    );
    assert!(first.expect_err("its pull fails").message.contains("cannot pull"));
    second.expect("the image is here");
}

#[tokio::test]
async fn a_project_gets_its_own_build_after_another_has_taken_the_tag() {
    const OWN: &str =
        r#"{"Id":"sha256:aaaaaaaaaaaa","Architecture":"any","Config":{"Volumes":{"/data":{}}}}"#;
    const OTHER: &str = r#"{"Id":"sha256:bbbbbbbbbbbb","Architecture":"any"}"#;
    let mut cluster = TestCluster::with_containers(1).await;
    cluster.override_docker(0, |head| {
        let image = if head.contains("aaaaaaaaaaaa") { OWN } else { OTHER };
        (head.contains("/images/web") && head.contains("/json")).then_some((200, image))
    });
    let id = "sha256:aaaaaaaaaaaa";
    let deployed = cluster.try_up_as("test", FILE, |request| {
        if let EngineKind::Container(container) = &mut request.project.deployment.services[0].engine
        {
            container.pin = Some(ImagePin { id: id.to_owned(), ..ImagePin::default() });
        }
    });
    deployed.await.expect("deploys");
    let web = cluster.nodes[0].service("web");
    assert_eq!(web.engine.container().unwrap().pin.as_ref().unwrap().id, id);
    assert!(web.volume.is_some(), "its own image declares a volume");
}
