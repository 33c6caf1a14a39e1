//! Earlier snapshots and branches outlast the node that they began on.

use std::time::Duration;

use flocker_base::VolumeId;
use flocker_gossip::membership::Liveness;
use flocker_records::annotations::HISTORY_KNOWN;
use flocker_records::history::reports;
use flocker_replicate::{Guid, Retention};

use crate::agent::wiring::testing::{TestCluster, TestNode, eventually};

/// It begins on `node-3`, without replicas.
const SHOP: &str = "
services:
  db:
    image: db
    expose: [1]
    volumes: ['data:/data']
    deploy: {placement: {x-flocker: {prefer: [node.hostname == node-3]}}}
volumes: {data: {x-flocker: {replicas: 0, remote-replicas: 0}}}
";

struct Shop {
    cluster: TestCluster,
    volume: VolumeId,
    monday: Guid,
    /// The branch with Tuesday's row, and its newest snapshot.
    branch: String,
    tuesday: Guid,
}

impl Shop {
    async fn start() -> Self {
        let cluster = TestCluster::with_containers(3).await;
        cluster.up(SHOP).await;
        cluster.settle().await;
        let volume = cluster.nodes[0].volume("data").id;
        let first = &cluster.nodes[2];
        let write = async |day| {
            first.write(volume, "row", day);
            first.run("flocker snapshot create data").await.unwrap();
            first.cx.backend.list(volume).unwrap().pop().unwrap()
        };
        let monday = write("monday").await;
        write("tuesday").await;
        first.run(&format!("flocker snapshot rollback data {} --yes", monday.head)).await.unwrap();
        write("wednesday").await;
        let branch = first.cx.backend.branches(volume).unwrap().remove(0);
        let tuesday = branch.snapshots[0].guid;
        Self { cluster, volume, monday: monday.guid, branch: branch.name, tuesday }
    }

    async fn run(&self, line: &str) -> Result<String, String> {
        self.cluster.nodes[0].run(&format!("flocker {line}")).await
    }

    /// The rows that a node has in Monday's snapshot and in the branch.
    fn rows(&self, node: &TestNode) -> Vec<String> {
        let row = |snapshot| {
            let mut row = Vec::new();
            node.cx.backend.open(self.volume, snapshot).ok()?.read(b"row", 0, &mut row).ok()?;
            String::from_utf8(row).ok()
        };
        [self.monday, self.tuesday].into_iter().filter_map(row).collect()
    }

    /// Waits until each node has these rows, and no node reports that another lacks something.
    async fn until_all_have(&self, rows: &[&str]) {
        let is_done = |node: &TestNode| {
            node.cx.replicator.head(self.volume).is_some()
                && self.rows(node) == rows
                && reports(&node.cx.map_view(), self.volume).is_empty()
        };
        let what = format!("all nodes have {rows:?}");
        eventually(&what, async || self.cluster.nodes.iter().all(is_done).then_some(())).await;
    }

    async fn with_replicas() -> Self {
        let shop = Self::start().await;
        shop.run("volume set data --replicas 2").await.unwrap();
        shop.until_all_have(&BOTH).await;
        shop
    }

    async fn stop_first_server(&mut self) {
        let stopped = self.cluster.nodes.pop().unwrap().cx.me;
        let is_noticed = || self.cluster.nodes.iter().all(|node| !node.cx.is_live(stopped));
        eventually("the node is missed", async || is_noticed().then_some(())).await;
    }

    fn monday_id(&self) -> String {
        flocker_replicate::short_guid(&self.monday)
    }
}

/// What release 0.5.0 announces.
const OLD_RELEASE: &str = "0.5.0+c3ffffffff";
const BOTH: [&str; 2] = ["monday", "tuesday"];

#[tokio::test]
async fn later_replicas_get_the_history_and_can_return_to_it() {
    let mut shop = Shop::with_replicas().await;
    shop.stop_first_server().await;
    shop.cluster.running("db").await;
    shop.run("node rm node-3 --yes").await.unwrap();
    shop.run(&format!("snapshot rollback data {} --yes", shop.branch)).await.unwrap();
    assert_eq!(shop.cluster.master_of(shop.volume).await.read(shop.volume, "row"), "tuesday");
}

#[tokio::test]
async fn a_drain_for_removal_ends_when_another_node_has_the_history() {
    let mut shop = Shop::start().await;
    shop.run("node drain node-3 --for-removal").await.unwrap();
    shop.stop_first_server().await;
    assert_eq!(shop.rows(shop.cluster.master_of(shop.volume).await), BOTH);
    shop.run("node rm node-3 --yes").await.unwrap();
}

#[tokio::test]
async fn an_only_copy_holds_up_a_drain_and_is_removed_only_by_force() {
    let mut shop = Shop::start().await;
    for node in 0..2 {
        shop.cluster.change_member(node, |member| member.facts.version = OLD_RELEASE.to_owned());
        shop.cluster.nodes[node].stop_task("history");
    }
    let late = shop.run("node drain node-3 --for-removal --timeout 40s").await.unwrap_err();
    assert!(late.contains("the history of data is still on node-3"), "{late}");
    assert!(late.contains("until it is upgraded"), "{late}");
    assert_eq!(shop.rows(&shop.cluster.nodes[2]), BOTH, "the surplus replica stays");

    shop.stop_first_server().await;
    let refusal = shop.run("node rm node-3 --yes").await.unwrap_err();
    let lost = format!("only copy of branch {}, earlier snapshots of volume data", shop.branch);
    assert!(refusal.contains(&lost), "{refusal}");
    shop.run("node rm node-3 --yes --force").await.unwrap();
    let view = || shop.cluster.nodes[0].cx.map_view();
    assert!(view().nodes().any(|node| node.spec.removed));
}

#[tokio::test]
async fn a_surplus_replica_goes_once_its_history_is_copied() {
    let shop = Shop::start().await;
    shop.run("node drain node-3 --for-removal").await.unwrap();
    let first = &shop.cluster.nodes[2];
    let is_gone = async || (!first.cx.backend.exists(shop.volume).unwrap()).then_some(());
    eventually("the surplus replica is discarded", is_gone).await;
    assert_eq!(shop.rows(shop.cluster.master_of(shop.volume).await), BOTH);
}

#[tokio::test]
async fn what_was_deleted_during_an_outage_does_not_come_back() {
    let shop = Shop::with_replicas().await;
    shop.cluster.isolate(1).await;
    shop.run(&format!("snapshot rm data {} --yes", shop.monday_id())).await.unwrap();
    shop.run(&format!("volume branch drop data {} --yes", shop.branch)).await.unwrap();
    assert_eq!(shop.rows(&shop.cluster.nodes[1]), BOTH);
    shop.cluster.heal().await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    shop.until_all_have(&[]).await;
}

#[tokio::test]
async fn what_is_removed_for_space_is_not_copied_again_and_again() {
    let shop = Shop::with_replicas().await;
    let replica = &shop.cluster.nodes[0];
    replica.cx.backend.prune(shop.volume, &Retention::newest(1)).unwrap();
    shop.cluster.isolate(0).await;
    shop.cluster.heal().await;
    let is_reported = async || reports(&replica.cx.map_view(), shop.volume).pop();
    eventually("the others notice", is_reported).await;
    tokio::time::sleep(Duration::from_secs(90)).await;
    assert_eq!(shop.rows(replica), ["tuesday"]);
}

#[tokio::test]
async fn what_has_expired_is_not_copied() {
    let shop = Shop::start().await;
    let first = &shop.cluster.nodes[2];
    // A reader keeps it on the first server.
    let _mounted = first.cx.replicator.keep(shop.volume, shop.monday);
    shop.run("volume set data --keep-all 1s --keep-hourly 0s --keep-daily 0s").await.unwrap();
    tokio::time::sleep(Duration::from_secs(15)).await;
    shop.run("volume set data --replicas 2").await.unwrap();
    let replica = &shop.cluster.nodes[0];
    let has_branch = async || (!shop.rows(replica).is_empty()).then_some(());
    eventually("the branch is copied", has_branch).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(shop.rows(first), BOTH);
    assert_eq!(shop.rows(replica), ["tuesday"]);
}

#[tokio::test]
async fn a_node_that_never_reported_is_removed_only_by_force() {
    let mut shop = Shop::with_replicas().await;
    shop.cluster.change_member(2, |member| {
        member.facts.version = OLD_RELEASE.to_owned();
        member.liveness = Liveness::Suspected;
    });
    let first = shop.cluster.nodes[2].cx.me;
    shop.stop_first_server().await;
    shop.cluster.nodes[0].cx.map.edit_annotated(&[], &[HISTORY_KNOWN.remove(&first)]).unwrap();
    let refusal = shop.run("node rm node-3 --yes").await.unwrap_err();
    assert!(refusal.contains("node-3 has never said whether it has the only copy"), "{refusal}");
}
