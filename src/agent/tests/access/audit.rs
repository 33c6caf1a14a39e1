//! The audit log of a cluster.

use super::*;

#[tokio::test]
async fn every_node_has_who_did_what_also_after_the_loss_of_the_node_that_was_asked() {
    let mut world = World::start(3).await;
    refusal(
        world
            .deploy(&TestCluster::load(
                "other",
                "services: {a: {image: app, environment: {A: hunter2}}}",
            ))
            .await,
    );
    let secret = json!({"set": {"name": "other-key", "value": "aHVudGVyMg=="}});
    assert_eq!(world.node().call("wrong", "POST /v1/secrets", &secret).await.0, 401);
    world
        .node()
        .client()
        .on_behalf_of("ada@laptop")
        .secret(&serde_json::from_value(secret).unwrap())
        .await
        .unwrap();
    world.client().status().await.unwrap();
    assert_eq!(world.client().history(&name("shop")).await.unwrap().releases[0].by, "token ci");
    tokio::time::sleep(Duration::from_secs(1)).await;

    world.cluster.isolate(0).await;
    let log = world.cluster.nodes[1].api.audit().await.unwrap();
    let summary = log.entries.iter().skip(1).map(|it| {
        let origin = if it.origin.starts_with("uid ") { "socket" } else { &it.origin };
        (
            it.by.as_str(),
            origin,
            it.action.as_str(),
            it.project.as_ref().map(|own| own.as_str()),
            it.result,
        )
    });
    let expected = [
        ("token ci", "192.0.2.7", "deploy", Some("shop"), AuditResult::Succeeded),
        ("token ci", "192.0.2.7", "deploy", Some("other"), AuditResult::Refused),
        ("no valid token", "192.0.2.7", "secret", None, AuditResult::Refused),
        ("ada@laptop", "socket", "secret set other-key", None, AuditResult::Succeeded),
    ];
    assert_eq!(Vec::from_iter(summary), expected);
    assert!(log.entries[0].action.starts_with("api create-token ci deploy shop"), "{log:?}");
    let file =
        std::fs::read_to_string(world.cluster.nodes[1].cx.node.state_directory.join("audit.jsonl"))
            .unwrap();
    let token = world.ci.rsplit('.').next().unwrap();
    assert!(
        file.contains("ada@laptop")
            && !["hunter2", "aHVudGVy", token].iter().any(|it| file.contains(it))
    );

    world.cluster.heal().await;
    world.cluster.join("node-4").await.unwrap();
    let audit = &world.cluster.nodes[3].cx.access.audit;
    eventually("a new node has a copy", async || (audit.page(None).0.len() >= 5).then_some(()))
        .await;
}
