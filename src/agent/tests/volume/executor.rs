//! Single steps, run by hand on a node whose reconcile loop does not run.

use flocker_agent::context::error::StepError;
use flocker_agent::state::events::About;
use flocker_agent::state::gate::{Permit, Unconditional};
use flocker_agent::volume::executor::run;
use flocker_agent::volume::reconcile::Step;
use flocker_base::{Epoch, Head, WallTime};
use flocker_gossip::lease::VolumeFacts;
use flocker_gossip::model::{VolumeSpec, VoterConfig};
use flocker_records::restores;
use flocker_replicate::BackendError;

use crate::agent::wiring::testing::{DATABASE, TestCluster, TestNode, eventually};

/// One node that has won the lease of a new volume and done nothing else.
async fn leaseholder() -> (TestCluster, VolumeSpec, Epoch) {
    let cluster = TestCluster::without_controllers(1).await;
    cluster.deploy(DATABASE).await;
    let (cx, volume) = (&cluster.nodes[0].cx, cluster.nodes[0].volume("data"));
    let config = VoterConfig::birth(volume.birth.voters.clone());
    cx.leases.observe(VolumeFacts {
        volume: volume.id,
        config,
        lag_limit: volume.policy.lag_limit,
    });
    cx.leases.set_local_head(volume.id, Head::NONE, WallTime::default());
    cx.leases.campaign(volume.id, 0, "test".to_owned());
    let epoch = eventually("the lease is won", async || cx.holds(volume.id)).await;
    (cluster, volume, epoch)
}

async fn step(node: &TestNode, volume: &VolumeSpec, step: Step) -> Result<(), StepError> {
    Box::pin(run(&node.cx, volume, step, None, None)).await
}

#[tokio::test]
async fn promoting_records_the_epoch_and_can_be_repeated() {
    let (cluster, volume, epoch) = leaseholder().await;
    let node = &cluster.nodes[0];
    assert_eq!(node.live(volume.id), None);

    step(node, &volume, Step::Promote { epoch }).await.expect("promotes");
    assert_eq!(node.cx.volumes.promoted.epoch(volume.id), Some(epoch));
    node.write(volume.id, "table", "rows");

    step(node, &volume, Step::Promote { epoch }).await.expect("promotes again");
    assert_eq!(node.read(volume.id, "table"), "rows");
}

#[tokio::test]
async fn steps_under_an_epoch_that_is_not_held_change_nothing() {
    let (cluster, volume, held) = leaseholder().await;
    let (node, epoch) = (&cluster.nodes[0], held.next());
    for refused in [Step::Promote { epoch }, Step::Announce { epoch }] {
        let result = step(node, &volume, refused).await;
        assert!(matches!(result, Err(StepError::LeaseEnded(id)) if id == volume.id), "{result:?}");
    }
    assert_eq!(node.live(volume.id), None);
    assert_eq!(node.cx.volumes.promoted.epoch(volume.id), None);
    assert_eq!(node.cx.placement(volume.id), None);
}

#[tokio::test]
async fn each_announcement_names_this_node_and_raises_the_sequence() {
    let (cluster, volume, epoch) = leaseholder().await;
    let node = &cluster.nodes[0];
    for sequence in [1, 2] {
        step(node, &volume, Step::Announce { epoch }).await.expect("announces");
        let placed = node.cx.placement(volume.id).expect("a placement");
        assert_eq!((placed.holder, placed.epoch, placed.sequence), (node.cx.me, epoch, sequence));
        assert_eq!(placed.replicas, [node.cx.me]);
    }
}

#[tokio::test]
async fn an_announced_volume_that_is_missing_here_is_not_recreated_empty() {
    let (cluster, volume, epoch) = leaseholder().await;
    let node = &cluster.nodes[0];
    step(node, &volume, Step::Announce { epoch }).await.expect("announces");

    let result = step(node, &volume, Step::Promote { epoch }).await;
    assert!(matches!(result, Err(StepError::Backend(BackendError::NoVolume(_)))), "{result:?}");
    assert!(!node.cx.backend.exists(volume.id).expect("the backend answers"));
    assert_eq!(node.cx.volumes.promoted.epoch(volume.id), None);
}

#[tokio::test]
async fn unreplicated_writes_are_kept_when_the_volume_becomes_a_replica() {
    let (cluster, volume, epoch) = leaseholder().await;
    let node = &cluster.nodes[0];
    step(node, &volume, Step::Promote { epoch }).await.expect("promotes");
    node.write(volume.id, "table", "not replicated");

    step(node, &volume, Step::KeepTail { epoch }).await.expect("demotes");
    assert_eq!(node.live(volume.id), None);
    assert_eq!(node.cx.volumes.promoted.epoch(volume.id), None);
    let branches = node.cx.backend.branches(volume.id).expect("lists the branches");
    let [branch] = &branches[..] else { panic!("expected one branch: {branches:?}") };
    assert!(branch.name.starts_with("tail-node-1-"), "{}", branch.name);
    let tip = branch.snapshots.last().expect("a snapshot").guid;
    let mut content = Vec::new();
    let snapshot = node.cx.backend.open(volume.id, tip).expect("opens");
    snapshot.read(b"table", 0, &mut content).expect("reads");
    assert_eq!(content, b"not replicated");
}

#[tokio::test]
async fn stepping_down_releases_the_lease_and_records_an_event() {
    let (cluster, volume, epoch) = leaseholder().await;
    let node = &cluster.nodes[0];
    step(node, &volume, Step::GiveUp { epoch }).await.expect("steps down");
    assert_eq!(node.cx.holds(volume.id), None);
    assert_eq!(node.event_kinds().await, ["volume.given-up"]);
}

#[tokio::test]
async fn errors_and_events_show_names_in_place_of_ids() {
    use crate::api::{ApiError, Operations as _};

    let cluster = TestCluster::without_controllers(1).await;
    cluster.deploy(DATABASE).await;
    let (node, cx) = (&cluster.nodes[0], &cluster.nodes[0].cx);
    let text = format!("node {}: {}", cx.me, StepError::LeaseEnded(node.volume("data").id));
    let named =
        format!("node {}: the lease on volume data expired before the step finished", cx.name);
    assert_eq!(node.api.describe(ApiError::internal(text.clone())).message, named);
    cx.events.add(cx.clock.wall(), "test", About::Cluster("data"), text);
    let events = cx.events.after(0, std::time::Duration::ZERO).await.events;
    assert!(events.iter().any(|event| event.text == named), "{events:?}");
}

#[tokio::test]
async fn after_a_recorded_handover_a_member_starts_only_on_the_target() {
    let cluster = TestCluster::with_containers(3).await;
    let member = "{image: db, expose: [1], volumes: ['data:/data'], x-flocker: {member-of: db}}";
    cluster.up(&format!("services: {{db: {member}}}\nvolumes: {{data: }}")).await;
    cluster.settle().await;
    let (source, before) = cluster.running("db").await;
    let (cx, id) = (&source.cx, before.volume);
    let replica = async || {
        cluster.nodes.iter().find(|it| it.cx.me != cx.me && it.cx.replicator.head(id).is_some())
    };
    let target = eventually("it has a replica", replica).await;
    // The target is silent, and the source has seen no grant, as after a restart.
    let silence = target.cx.volumes.locks.acquire(id, String::new(), cx.now()).expect("unlocked");
    silence.pause_reconcile();
    let record =
        flocker_records::ensembles::record_handover(id, (cx.me, before.epoch), target.cx.me);
    cx.map.edit_annotated(&[], &[record]).expect("recorded");
    flocker_agent::volume::services::stop_all(cx, id, &Permit::always(Unconditional::Unwanted))
        .await
        .expect("stops");
    eventually("the source releases", async || cx.holds(id).is_none().then_some(())).await;
    cx.reopen(id);
    let (volume, placement) = (source.volume("data"), cx.placement(id));
    let tries = flocker_agent::volume::reconcile::Tries::default();
    let seen = flocker_agent::volume::observe::observe(
        cx,
        &volume,
        placement.as_ref(),
        (None, None),
        None,
        tries,
    );
    assert_eq!(flocker_agent::volume::reconcile::next_step(&seen), Step::Rest);
    drop(silence);
    eventually("the target runs it", async || target.cx.instance_of(id)).await;
}

#[tokio::test]
async fn no_service_starts_on_a_volume_that_awaits_its_restore() {
    let (cluster, volume, epoch) = leaseholder().await;
    let node = &cluster.nodes[0];
    let service = node.service("db").id;
    step(node, &volume, Step::Promote { epoch }).await.expect("promotes");
    for (mark, starts) in
        [(restores::begin_restore(volume.id), false), (restores::end_restore(volume.id), true)]
    {
        node.cx.map.edit_annotated(&[], &[mark]).unwrap();
        Box::pin(run(&node.cx, &volume, Step::Start { epoch }, Some(service), None)).await.unwrap();
        assert_eq!(node.engine.is_running(service), starts);
    }
}
