//! Tests of `flocker_releases::deployment::project_images` on whole agents.

use crate::agent::wiring::testing::TestCluster;

#[tokio::test]
async fn a_new_service_without_its_image_is_planned_but_changes_nothing() {
    let file = "services: {web: {image: web, volumes: [/data]}, db: {image: absent}}";
    for status in [404, 500] {
        let mut cluster = TestCluster::with_containers(1).await;
        cluster.override_docker(0, move |head| head.contains("absent").then_some((status, "{}")));
        cluster.try_up_as("test", file, |request| request.plan = true).await.expect("a plan");
        let error = cluster.try_up(file).await.expect_err("refused");
        assert!(error.message.contains("image 'absent'"), "{error}");
        let view = cluster.nodes[0].cx.map_view();
        assert_eq!(view.services().count() + view.volumes().count() + view.projects().count(), 0);
    }
}

#[tokio::test]
async fn a_peer_finds_the_volumes_of_an_image_that_this_node_cannot_get() {
    let mut cluster = TestCluster::with_containers(2).await;
    cluster.declare_image_volumes();
    cluster.override_docker(0, |head| head.contains("/images/").then_some((500, "{}")));
    cluster.up("services: {db: {image: 'db:volume'}}").await;
    assert!(cluster.nodes[0].service("db").volume.is_some());
}

#[tokio::test]
async fn a_demanded_pull_that_fails_refuses_the_deployment_although_the_image_is_there() {
    let mut cluster = TestCluster::with_containers(1).await;
    cluster.up("services: {web: {image: web}}").await;
    let before = cluster.nodes[0].service("web");
    cluster.override_docker(0, |head| head.contains("/images/create").then_some((500, "{}")));
    let demanding = "services: {web: {image: web, pull_policy: always, environment: [A=1]}}";
    let error = cluster.try_up(demanding).await.expect_err("refused");
    assert!(
        error.message.starts_with("service web: ") && error.message.contains("pull"),
        "{error}"
    );
    assert_eq!(cluster.nodes[0].service("web"), before);
}

#[tokio::test]
async fn a_periodic_pull_is_demanded_only_once_its_period_has_passed() {
    let file = |policy: &str| format!("services: {{web: {{image: web, pull_policy: {policy}}}}}");
    let mut cluster = TestCluster::with_containers(1).await;
    cluster.override_docker(0, |head| head.contains("/images/create").then_some((200, "{}")));
    cluster.up(&file("daily")).await;
    cluster.settle().await;
    let before = cluster.running("web").await.1;
    cluster.override_docker(0, |head| head.contains("/images/create").then_some((500, "{}")));
    tokio::time::sleep(std::time::Duration::from_secs(20)).await;
    for policy in ["daily", "weekly", "every_1h30m", "refresh, pull_refresh_after: 1d"] {
        cluster.try_up(&file(policy)).await.expect(policy);
    }
    cluster.settle().await;
    assert_eq!(cluster.running("web").await.1.started, before.started);
    for policy in ["every_10s", "always"] {
        let error = cluster.try_up(&file(policy)).await.expect_err(policy);
        assert!(error.message.contains("cannot pull"), "{error}");
    }
}
