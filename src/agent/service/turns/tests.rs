//! Members on nodes whose containers are fakes.

use super::*;
use crate::agent::wiring::testing::{TestCluster, eventually};
use crate::engine::fake::NO_SUCH_PROGRAM;

const MEMBERS: [&str; 3] = ["db-1", "db-2", "db-3"];

fn file(command: &str) -> String {
    format!(
        "services: {{db: {{image: db, command: [{command}], expose: [1], volumes: ['data:/data'], \
         deploy: {{replicas: 3}}, x-flocker: {{member-of: db}}}}}}\nvolumes: {{data: }}"
    )
}

async fn deployed() -> TestCluster {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(&file("v1")).await;
    cluster.settle().await;
    cluster
}

async fn starts(cluster: &TestCluster) -> HashSet<(ServiceId, u32)> {
    let all = join_all(MEMBERS.map(|name| cluster.instances(name))).await;
    all.into_iter().flatten().map(|(_, it)| (it.service, it.pid)).collect()
}

#[tokio::test]
async fn a_failed_update_reaches_one_member_and_is_rolled_back_on_all() {
    let cluster = deployed().await;
    let before = starts(&cluster).await;
    cluster.up(&file(NO_SUCH_PROGRAM)).await;
    let is_back = |name: &&str| cluster.nodes[0].service(name).command == ["v1"];
    eventually("all are rolled back", async || MEMBERS.iter().all(is_back).then_some(())).await;
    cluster.settle().await;
    assert_eq!(starts(&cluster).await.intersection(&before).count(), 2);
}

#[tokio::test]
async fn members_that_ask_at_once_get_the_turn_one_after_another() {
    let (cluster, turn) = (deployed().await, tokio::sync::Mutex::new(()));
    let go = async |name| {
        let (node, instance) = cluster.instances(name).await.remove(0);
        let _claim =
            for_move(&node.cx, instance.volume).await.expect("its turn comes").expect("a member");
        let _alone = turn.try_lock().expect("no other member has the turn");
        tokio::time::sleep(Duration::from_secs(1)).await;
    };
    join_all(MEMBERS.map(go)).await;
}

#[tokio::test]
async fn a_new_member_that_depends_on_an_updated_one_does_not_block_it() {
    let member = |name: &str, command: &str, more: &str| {
        format!(
            "{name}: {{image: db, command: [{command}], expose: [1], volumes: ['{name}:/data'], x-flocker: {{member-of: db}}, {more}}}"
        )
    };
    let file = |members: &[String], volumes: &str| {
        format!("services: {{{}}}\nvolumes: {{{volumes}}}", members.join(", "))
    };
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(&file(&[member("a", "v1", ""), member("b", "v1", "")], "a: , b: ")).await;
    cluster.settle().await;
    let grown =
        [member("a", "v2", ""), member("b", "v1", ""), member("c", "v2", "depends_on: [a]")];
    cluster.up(&file(&grown, "a: , b: , c: ")).await;
    eventually("the new member runs", async || cluster.instances("c").await.pop().map(drop)).await;
}
