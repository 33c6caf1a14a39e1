//! Which tokens get private values.

use super::*;

/// A project that an administrator deploys. A token needs a grant to enter it.
fn file(password: &str) -> String {
    format!(
        "
services:
  web: {{image: app, privileged: true, environment: {{A: {password}}}, volumes: ['store:/data']}}
volumes:
  store: {{x-flocker: {{after-snapshot: ['true', {password}]}}}}"
    )
}

#[tokio::test]
async fn a_token_gets_values_only_if_it_asks_and_may_enter_the_service() {
    let world = World::start(1).await;
    for password in ["hunter1", "hunter2"] {
        world.cluster.try_up_as("shop-pr-1", &file(password), |_| {}).await.unwrap();
        world.cluster.settle().await;
    }
    let record = world.node().cx.map_view().project(&name("shop-pr-1")).unwrap().spec.clone();
    let service = record.services.values().next().unwrap();
    let volume = record.volumes.values().next().unwrap();
    let calls = [
        ("/v1/services", json!({"show": {"service": service}})),
        ("/v1/revisions", json!(service)),
        ("/v1/volumes", json!({"show": {"volume": volume}})),
    ];
    for may_enter in [false, true] {
        if may_enter {
            world.run("api-token grant ci key=privileged").await;
        }
        for (path, body) in &calls {
            for asks in [false, true] {
                let call = format!("POST {path}?show-values={asks}");
                let (status, reply) = world.node().call(&world.ci, &call, body).await;
                let is_shown = asks && may_enter;
                assert_eq!(
                    (status, reply.contains("hunter"), reply.contains("hidden)")),
                    (200, is_shown, !is_shown),
                    "{call}: {reply}"
                );
            }
        }
    }
}
