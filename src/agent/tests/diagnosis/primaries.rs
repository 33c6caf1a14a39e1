//! Tests of `flocker_agent::diagnosis::primaries` on whole agents.

use std::collections::BTreeMap;

use flocker_agent::diagnosis::primaries::routed;
use flocker_base::sync::locked;
use flocker_records::view::networks_of;

use crate::agent::wiring::testing::{TestCluster, name};

async fn pair(first: &str, second: &str) -> TestCluster {
    let member = |name, keys| {
        format!(
            "{name}: {{image: db, expose: [1], volumes: [/data], x-flocker: {{member-of: db, {keys}}}}}"
        )
    };
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(&format!("services: {{{}, {}}}", member("a", first), member("b", second))).await;
    cluster
}

#[tokio::test]
async fn only_its_own_routes_lead_to_a_fixed_primary() {
    let cluster = pair("fixed-primary: true", "").await;
    assert_eq!(routed(&cluster.nodes[0].cx), BTreeMap::from([(name("a"), name("a"))]));
}

#[tokio::test]
async fn the_routes_of_all_members_lead_to_an_elected_primary() {
    let key = "primary: {name: leader, test: 'false'}";
    let cluster = pair(key, key).await;
    let node = &cluster.nodes[0];
    assert!(routed(&node.cx).is_empty());
    let mut primaries = flocker_records::directory::primaries(&networks_of(&node.cx.map_view()));
    primaries[0].elected = Some(node.service("b").id);
    *locked(&node.cx.network.primaries) = primaries;
    let expected = BTreeMap::from([(name("a"), name("b")), (name("b"), name("b"))]);
    assert_eq!(routed(&node.cx), expected);
}
