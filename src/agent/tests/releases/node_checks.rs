//! Tests of `flocker_releases::deployment::node_checks` on whole agents.

use crate::agent::wiring::testing::TestCluster;

#[tokio::test]
async fn a_remapping_docker_is_no_reason_to_refuse() {
    const INFO: &str = r#"{"SecurityOptions":["name=userns"]}"#;
    let mut cluster = TestCluster::with_containers(1).await;
    cluster.override_docker(0, |head| head.contains("/info").then_some((200, INFO)));
    let file =
        "services: {db: {image: db, volumes: [/data]}, web: {image: web, userns_mode: host}}";
    let reply = format!("{:?}", cluster.try_up(file).await.expect("deployed"));
    assert!(reply.contains("'userns_mode: host' (db)"), "{reply}");
}
