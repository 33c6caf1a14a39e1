//! A node that lives on without a volume's data.

use std::time::Duration;

use flocker_base::VolumeId;
use flocker_replicate::Destroy;
use tokio::time::sleep;

use crate::agent::wiring::testing::{DUAL_STORAGE, TestCluster, TestNode, eventually};
use crate::api::{Attention, Operations as _, Severity};

fn file(settings: &str) -> String {
    format!(
        "services: {{db: {{image: db, expose: [1], volumes: ['data:/data']}}}}
volumes: {{data: {{x-flocker: {{snapshot-every: 1s, {settings}}}}}}}"
    )
}

/// Deploys the file, and has `content` reach all replicas.
async fn write<'a>(
    cluster: &'a TestCluster,
    file: &str,
    content: &str,
) -> (&'a TestNode, VolumeId) {
    cluster.up(file).await;
    cluster.settle().await;
    let (master, instance) = cluster.running("db").await;
    master.write(instance.volume, "orders", content);
    sleep(Duration::from_secs(10)).await;
    (master, instance.volume)
}

fn lose_live_directory(node: &TestNode, volume: VolumeId) {
    std::fs::remove_dir_all(node.live(volume).unwrap()).unwrap();
}

fn lose_volume(node: &TestNode, volume: VolumeId) {
    node.cx.backend.destroy(volume, &Destroy::Everything).unwrap();
}

async fn assert_continues_elsewhere(
    cluster: &TestCluster,
    lost: &TestNode,
    volume: VolumeId,
    content: &str,
) {
    sleep(Duration::from_secs(30)).await;
    let (master, _) = cluster.running("db").await;
    assert_ne!(master.cx.me, lost.cx.me);
    assert_eq!(master.read(volume, "orders"), content);
    assert_eq!(lost.cx.replicator.head(volume), master.cx.replicator.head(volume));
    assert_eq!(
        lost.cx.backend.check_presence(volume).unwrap(),
        master.cx.backend.check_presence(volume).unwrap()
    );
    assert!(master.event_kinds().await.contains(&"volume.failed-over".to_owned()));
}

async fn critical(node: &TestNode) -> Attention {
    sleep(Duration::from_secs(30)).await;
    assert!(node.instance(&node.service("db")).await.is_none());
    let mut all = node.api.status().await.unwrap().attention;
    all.retain(|entry| entry.severity == Severity::Critical);
    assert!(all[0].text.contains("has lost data on"), "{all:#?}");
    all.remove(0)
}

async fn follow(node: &TestNode, problem: &Attention) {
    node.run(&format!("{} --yes", problem.command.as_deref().unwrap())).await.unwrap();
}

#[tokio::test]
async fn a_replica_takes_over_from_a_master_that_has_lost_data() {
    for (nodes, lose) in [(3, lose_live_directory as fn(&_, _)), (3, lose_volume), (2, lose_volume)]
    {
        let cluster = TestCluster::with_containers(nodes).await;
        let (master, volume) = write(&cluster, &file(""), "paid").await;
        lose(master, volume);
        assert_continues_elsewhere(&cluster, master, volume, "paid").await;
    }
}

#[tokio::test]
async fn the_copy_from_before_a_change_of_storage_is_not_served() {
    let cluster = TestCluster::in_regions(&[DUAL_STORAGE; 3]).await;
    write(&cluster, &file("storage: pool"), "january").await;
    let (master, volume) = write(&cluster, &file("storage: dir"), "february").await;
    let plain = master.cx.backend.outside_pool(volume).unwrap();
    plain.destroy(volume, &Destroy::Everything).unwrap();
    master.engine.crash(master.service("db").id);
    assert_continues_elsewhere(&cluster, master, volume, "february").await;
}

#[tokio::test]
async fn without_a_replica_that_may_take_over_the_service_waits_for_the_advised_promotion() {
    for (nodes, settings) in [(1, ""), (3, "failover: manual")] {
        let cluster = TestCluster::with_containers(nodes).await;
        let (master, volume) = write(&cluster, &file(settings), "paid").await;
        lose_live_directory(master, volume);
        let problem = critical(master).await;
        assert!(problem.text.contains("loses the writes after its snapshot"), "{problem:?}");

        follow(master, &problem).await;
        assert_eq!(cluster.running("db").await.0.read(volume, "orders"), "paid");
        sleep(Duration::from_secs(20)).await;
        assert_eq!(master.api.status().await.unwrap().attention, []);
    }
}

#[tokio::test]
async fn a_volume_that_is_gone_continues_on_the_advised_replica() {
    let cluster = TestCluster::with_containers(2).await;
    let (master, volume) = write(&cluster, &file("failover: manual"), "paid").await;
    lose_volume(master, volume);
    follow(master, &critical(master).await).await;
    assert_continues_elsewhere(&cluster, master, volume, "paid").await;
}

#[tokio::test]
async fn an_older_pool_is_noticed_although_it_has_the_newest_snapshot() {
    let cluster = TestCluster::with_containers(1).await;
    let (master, volume) =
        write(&cluster, &file("lag-limit: 2h").replace("1s", "1h"), "paid").await;
    let backend = &master.cx.backend;
    let earlier = backend.read_stamp(volume).unwrap();
    sleep(Duration::from_secs(20)).await;
    let present = backend.read_stamp(volume).unwrap();
    backend.write_stamp(&earlier).unwrap();
    critical(master).await;
    critical(master).await;

    backend.write_stamp(&present).unwrap();
    sleep(Duration::from_secs(30)).await;
    assert_eq!(cluster.running("db").await.0.read(volume, "orders"), "paid");
}

#[tokio::test]
async fn files_that_are_put_back_end_the_loss() {
    let cluster = TestCluster::with_containers(1).await;
    let (node, volume) = write(&cluster, &file(""), "paid").await;
    let live = node.live(volume).unwrap();
    let away = live.with_extension("away");
    node.write(volume, "orders", "unsnapshotted");
    std::fs::rename(&live, &away).unwrap();
    critical(node).await;

    std::fs::rename(&away, &live).unwrap();
    eventually("it runs again", async || node.instance(&node.service("db")).await).await;
    assert_eq!(node.read(volume, "orders"), "unsnapshotted");
}

#[tokio::test]
async fn a_volume_without_any_copy_is_not_started_empty() {
    let cluster = TestCluster::with_containers(1).await;
    let (node, volume) = write(&cluster, &file(""), "paid").await;
    lose_volume(node, volume);
    let problem = critical(node).await;
    assert!(problem.text.contains("restore a backup") && problem.command.is_none(), "{problem:?}");
    assert!(!node.cx.backend.exists(volume).unwrap());
}

#[tokio::test]
async fn a_lost_replica_is_sent_again_at_once() {
    let cluster = TestCluster::with_containers(2).await;
    let (master, volume) = write(&cluster, &file(""), "paid").await;
    let replica = cluster.nodes.iter().find(|node| node.cx.me != master.cx.me).unwrap();
    lose_volume(replica, volume);
    sleep(Duration::from_secs(15)).await;
    assert_eq!(
        replica.cx.backend.list(volume).unwrap().last(),
        master.cx.backend.list(volume).unwrap().last()
    );
}

#[tokio::test]
async fn a_member_that_has_lost_its_data_is_replaced_as_advised() {
    let member = |service: &str| {
        format!(
            "{service}: {{image: db, expose: [1], volumes: ['{service}:/data'], x-flocker: {{member-of: all}}}}"
        )
    };
    let services = ["db", "db2", "db3"].map(member).join(", ");
    let file = format!("services: {{{services}}}\nvolumes: {{db: , db2: , db3: }}");
    let cluster = TestCluster::with_containers(3).await;
    let (node, volume) = write(&cluster, &file, "paid").await;
    lose_volume(node, volume);
    let problem = critical(node).await;
    assert_eq!(problem.command.as_deref(), Some("flocker service replace db --empty"));

    follow(node, &problem).await;
    assert_eq!(cluster.running("db").await.0.cx.me, node.cx.me);
    assert!(!node.live(volume).unwrap().join("orders").exists());
}

#[tokio::test]
async fn a_node_that_cannot_store_a_volume_gets_no_new_one() {
    let cluster = TestCluster::with_containers(4).await;
    cluster.up(&file("replicas: 3")).await;
    cluster.settle().await;
    let unfit = cluster.nodes[1..]
        .iter()
        .find(|node| node.cx.holds(node.volume("data").id).is_none())
        .unwrap();
    unfit.cx.health.set_pool_loss(Some("its pool is missing"));
    sleep(Duration::from_secs(10)).await;
    let both = file("replicas: 3")
        .replace("services: {", "services: {new: {image: db, volumes: ['new:/data']}, ");
    cluster
        .up(&both.replace("volumes: {data", "volumes: {new: {x-flocker: {replicas: 3}}, data"))
        .await;
    sleep(Duration::from_secs(10)).await;
    let node = &cluster.nodes[0];
    let replicas = node.cx.placement(node.volume("new").id).unwrap().replicas;
    assert!(replicas.len() == 3 && !replicas.contains(&unfit.cx.me), "{replicas:?}");
}
