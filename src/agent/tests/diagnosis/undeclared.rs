//! Tests of `flocker_agent::diagnosis::undeclared` on whole agents.

use flocker_agent::diagnosis::undeclared::examine;

use crate::agent::wiring::testing::TestCluster;

#[tokio::test]
async fn only_a_likely_cluster_is_a_problem() {
    let file = "
services:
  db: &db {image: postgres, expose: [1], volumes: [/data]}
  db-replica: *db
  users: &single {image: mongo, command: --replSet one, expose: [1], volumes: [/data]}
  orders: *single
  m1: &member {image: mongo, command: --replSet two, expose: [1], volumes: [/data]}
  m2: *member
  m3: *member";
    let cluster = TestCluster::with_containers(1).await;
    cluster.up(file).await;
    let view = cluster.nodes[0].cx.map_view();
    let found = examine(&view, &view.projects().next().expect("is deployed").spec);
    assert_eq!(found.len(), 1);
    assert!(found[0].entry().text.contains("m3 may replicate"));
}
