//! The reconcile loop, driven by deployments and by what happens to services.

use flocker_gossip::model::ServiceSpec;

mod projects;

use crate::agent::wiring::testing::{DATABASE, TestCluster, TestNode, eventually, name};
use crate::api::Operations as _;
use crate::engine::Instance;
use crate::engine::fake::Operation;

/// One node that serves `db`, and the instance that it runs.
async fn serving() -> (TestCluster, ServiceSpec, Instance) {
    let cluster = TestCluster::start(1).await;
    cluster.deploy(DATABASE).await;
    let node = cluster.master_of(cluster.nodes[0].volume("data").id).await;
    let service = node.service("db");
    let instance = node.instance(&service).await.expect("it runs");
    (cluster, service, instance)
}

/// Waits until another instance than `old` is ready.
async fn replacement(node: &TestNode, service: &ServiceSpec, old: &Instance) -> Instance {
    eventually("the service is replaced", async || {
        let new = node.instance(service).await.filter(|new| new.pid != old.pid)?;
        node.cx.serves(new.volume).map(|_| new)
    })
    .await
}

#[tokio::test]
async fn a_deployed_service_runs_on_its_first_master_only_and_is_replicated() {
    let cluster = TestCluster::start(3).await;
    cluster.deploy(DATABASE).await;
    let (volume, service) = (cluster.nodes[0].volume("data"), cluster.nodes[0].service("db"));
    let master = cluster.master_of(volume.id).await;
    assert_eq!(master.cx.me, volume.birth.master);
    let epoch = master.cx.holds(volume.id);
    for node in &cluster.nodes {
        let expected = epoch.filter(|_| node.cx.me == master.cx.me);
        assert_eq!(node.cx.holds(volume.id), expected);
        assert_eq!(node.instance(&service).await.map(|instance| instance.epoch), expected);
        assert_eq!(node.live(volume.id).is_some(), expected.is_some());
    }

    master.write(volume.id, "table", "rows");
    Box::pin(master.cx.replicator.snapshot_now(volume.id)).await.expect("takes a snapshot");
    let head = master.cx.replicator.head(volume.id).expect("a snapshot").0;
    let replica = cluster.nodes.iter().find(|node| node.cx.me == volume.birth.replicas[1]);
    let replica = replica.expect("a replica");
    let has_it = || replica.cx.replicator.head(volume.id).filter(|(theirs, _)| *theirs >= head);
    eventually("the replica has the snapshot", async || has_it()).await;
}

#[tokio::test]
async fn a_crashed_service_is_restarted_under_the_same_lease() {
    let (cluster, service, old) = serving().await;
    let node = &cluster.nodes[0];
    node.engine.crash(service.id);
    assert_eq!(replacement(node, &service, &old).await.epoch, old.epoch);
    let failures = node.cx.events.failures_of(service.id);
    assert!(failures.iter().any(|it| it.text.contains("ended unexpectedly")), "{failures:?}");
}

#[tokio::test]
async fn a_failed_start_is_reported_and_retried() {
    let cluster = TestCluster::start(1).await;
    let node = &cluster.nodes[0];
    node.engine.fail_next(Operation::Start, 2);
    cluster.deploy(DATABASE).await;
    cluster.master_of(node.volume("data").id).await;
    let failures = node.cx.events.failures_of(node.service("db").id);
    let [failure] = &failures[..] else { panic!("expected one cause: {failures:?}") };
    assert!(failure.text.contains("told to fail at Start"), "{}", failure.text);
    assert_eq!(failure.times, 2);
}

#[tokio::test]
async fn a_changed_service_is_restarted_with_its_data() {
    let (cluster, service, old) = serving().await;
    let node = &cluster.nodes[0];
    node.write(old.volume, "table", "rows");
    cluster.deploy(&DATABASE.replace("[serve]", "[serve, --verbose]")).await;
    let new = replacement(node, &service, &old).await;
    assert_ne!(new.wanted_as, old.wanted_as);
    assert_eq!(new.epoch, old.epoch);
    assert_eq!(node.read(old.volume, "table"), "rows");
}

#[tokio::test]
async fn a_removed_service_stops_and_its_volume_stays() {
    let (cluster, service, old) = serving().await;
    let node = &cluster.nodes[0];
    node.write(old.volume, "table", "rows");
    node.api.remove_service(name("db")).await.expect("removes");
    eventually("the service stops", async || node.instance(&service).await.is_none().then_some(()))
        .await;
    assert_eq!(node.cx.holds(old.volume), Some(old.epoch));
    assert_eq!(node.read(old.volume, "table"), "rows");
}

#[tokio::test]
async fn a_paused_volume_is_left_alone_until_its_lock_is_released() {
    let (cluster, service, old) = serving().await;
    let (node, cx) = (&cluster.nodes[0], &cluster.nodes[0].cx);
    let lock = cx.volumes.locks.acquire(old.volume, "test".to_owned(), cx.now()).expect("unlocked");
    lock.pause_reconcile();
    node.engine.crash(service.id);
    // Far more passes than a restart needs, and longer than the first restart delay.
    let mut passes = cx.local_changes();
    for _ in 0..6 {
        passes.changed().await;
    }
    assert!(node.instance(&service).await.is_none());

    drop(lock);
    assert_eq!(replacement(node, &service, &old).await.epoch, old.epoch);
}
