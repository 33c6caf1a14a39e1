//! The usage history of whole agents.

use std::time::Duration;

use flocker_api::Operations as _;
use flocker_api::usage::UsageSubject;

use crate::agent::wiring::testing::{TestCluster, name};

#[tokio::test]
async fn any_node_shows_the_usage_of_a_service_and_names_the_nodes_that_are_missing() {
    let cluster = TestCluster::with_containers(3).await;
    let file = "services: {db: {image: app, volumes: ['data:/data']}}\nvolumes: {data: }";
    cluster.try_up_as("shop", file, |_| {}).await.unwrap();
    cluster.settle().await;
    tokio::time::sleep(Duration::from_secs(160)).await;
    for node in &cluster.nodes {
        let history = node.api.usage(UsageSubject::Service(name("db"))).await.unwrap();
        let last = history.points.last().unwrap();
        // The engine's double uses one core and one byte.
        assert!(last.cpu_milli.is_some_and(|cpu| (990..=1010).contains(&cpu)), "{history:?}");
        assert_eq!((last.memory_bytes, history.silent.len()), (Some(1), 0));
        assert!(last.lag_ms.is_some(), "{history:?}");
    }
    let of_third = || cluster.nodes[0].api.usage(UsageSubject::Node("node-3".to_owned()));
    assert_eq!(of_third().await.unwrap().points.last().unwrap().requests, Some(0));
    cluster.isolate(2).await;
    assert_eq!(of_third().await.unwrap().silent, [name("node-3")]);
}
