//! Rules, drains and rebalancing through the API of a cluster in one process.

use std::time::Duration;

use flocker_agent::context::placement::last_move;
use flocker_base::BootTime;
use flocker_base::sync::locked;
use flocker_gossip::map::{Edit, NodeChange};
use flocker_gossip::model::RebalanceMode;
use flocker_moves::migration::{relief, shedding};
use flocker_placement::pressure::{Sample, Utilization};
use flocker_placement::shedding::Disk;
use flocker_releases::deployment::rules::explain;
use flocker_transfers::pairs::set_stopped;
use tokio::sync::mpsc;

mod colocation;
mod following;

use crate::agent::wiring::testing::{TestCluster, eventually, name};
use crate::api::{
    ApiError, Availability, Destination, ErrorCode, MarkRequest, MoveRequest, NodeLabel,
    NodeOperations as _, Operations as _, PlacementReport, PlacementRequest, ServiceState,
};

/// A file with a service `db`, which has a volume, and a stateless one, `web`.
fn file(placement: &str) -> String {
    format!(
        "services:
  db: {{image: db, expose: [1], volumes: ['data:/data'], deploy: {{placement: {placement}}}}}
  web: {{image: web, expose: [1], deploy: {{placement: {placement}}}}}
volumes:
  data: {{x-flocker: {{replicas: 1, remote-replicas: 0}}}}
"
    )
}

const ON_SSD: &str = "{constraints: [node.labels.disk == ssd]}";

async fn label(cluster: &TestCluster, node: &str, disk: &str) {
    let labels = [("disk".to_owned(), Some(disk.to_owned()))].into();
    cluster.nodes[0]
        .api
        .label_node(NodeLabel { node: node.to_owned(), labels })
        .await
        .expect("labels");
}

async fn ask(
    cluster: &TestCluster,
    request: PlacementRequest,
) -> Result<PlacementReport, ApiError> {
    let reply = cluster.nodes[0].api.placement(request, mpsc::channel(1).0).await;
    cluster.converge().await;
    reply
}

fn mark(nodes: &[&str], availability: Availability) -> MarkRequest {
    let nodes = nodes.iter().map(|it| (*it).to_owned()).collect();
    MarkRequest { nodes, availability, dry_run: false, partial: false, within_ms: 60_000 }
}

async fn until_on(cluster: &TestCluster, service: &str, node: &str) {
    eventually(&format!("{service} runs on {node} alone"), async || {
        matches!(&cluster.instances(service).await[..], [(on, _)] if on.cx.name == name(node))
            .then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_constraint_is_refused_until_a_node_meets_it_and_services_follow_the_label() {
    let cluster = TestCluster::with_containers(3).await;
    let cx = &cluster.nodes[0].cx;
    label(&cluster, "node-1", "hdd").await;
    let root = cx.map.root();
    let error = cluster.try_up(&file(ON_SSD)).await.expect_err("no node has the label");
    assert_eq!(error.code, ErrorCode::CannotPlace);
    for reason in
        ["node-1 does not match 'node.labels.disk == ssd' (it is 'hdd')", "node-3 does not"]
    {
        assert!(error.message.contains(reason), "{error}");
    }
    assert_eq!(cx.map.root(), root, "a refused deployment changes nothing");

    label(&cluster, "node-2", "ssd").await;
    cluster.up(&file(ON_SSD)).await;
    until_on(&cluster, "db", "node-2").await;
    until_on(&cluster, "web", "node-2").await;
    let volume = cluster.nodes[0].volume("data").id;
    cluster.master_of(volume).await.write(volume, "row", "kept");
    let pid = cluster.running("db").await.1.pid;

    let drain = mark(&["node-2"], Availability::Drained);
    let error =
        ask(&cluster, PlacementRequest::Mark(drain)).await.expect_err("it has no other place");
    assert!(error.message.contains("db cannot move: node-1 does not match"), "{error}");
    assert!(error.message.contains("web cannot move"), "{error}");
    let view = cx.map_view();
    assert!(view.nodes().all(|it| view.node_marks(&it.store).availability.is_active()));

    label(&cluster, "node-2", "hdd").await;
    let blocked =
        async || cluster.nodes[1].event_kinds().await.contains(&"placement.blocked".to_owned());
    eventually("the move is blocked", async || blocked().await.then_some(())).await;
    assert_eq!(cluster.running("db").await.1.pid, pid, "it is not stopped");
    let status = cluster.nodes[0].api.status().await.expect("a status");
    assert!(status.attention.iter().any(|it| it.text.starts_with("service db stays on node-2")));

    label(&cluster, "node-3", "ssd").await;
    until_on(&cluster, "db", "node-3").await;
    until_on(&cluster, "web", "node-3").await;
    assert_eq!(cluster.master_of(volume).await.read(volume, "row"), "kept");

    let pid = cluster.running("db").await.1.pid;
    cluster.up(&file("{x-flocker: {prefer: [node.hostname == node-1]}}")).await;
    let report =
        ask(&cluster, PlacementRequest::Rebalance { dry_run: true }).await.expect("a plan");
    assert_eq!(
        report.moves[0].reason,
        "node-1 matches 1 of its 1 preference(s) and node-3 matches 0"
    );
    assert_eq!(cluster.running("db").await.1.pid, pid, "a changed rule restarts nothing");
    let lines = explain(cx, &cluster.nodes[0].service("db"));
    let standing = "placed on node-3: node-1 matches 1 more preference(s)".to_owned();
    assert!(lines.contains(&standing), "{lines:?}");
}

#[tokio::test]
async fn a_drain_for_removal_moves_services_idle_volumes_replicas_and_votes() {
    let cluster = TestCluster::with_containers(4).await;
    let others = mark(&["node-2", "node-3", "node-4"], Availability::Cordoned);
    ask(&cluster, PlacementRequest::Mark(others.clone())).await.expect("cordons");
    cluster.up(&(file("{}") + "  idle: {x-flocker: {replicas: 1, remote-replicas: 0}}\n")).await;
    until_on(&cluster, "db", "node-1").await;
    let to = Destination::Node(name("node-2"));
    let moved = cluster.nodes[0]
        .api
        .move_service(MoveRequest { service: name("db"), to }, mpsc::channel(1).0);
    assert_eq!(moved.await.expect_err("it is refused").message, "node node-2 is cordoned");
    let others = MarkRequest { availability: Availability::Active, ..others };
    ask(&cluster, PlacementRequest::Mark(others)).await.expect("uncordons");

    let drain = PlacementRequest::Mark(mark(&["node-1"], Availability::Retired));
    assert_eq!(ask(&cluster, drain).await.expect("drains").moves.len(), 2);
    let node = cluster.nodes[0].api.node("node-1".to_owned()).await.expect("a node");
    assert_eq!((node.volumes, node.node.availability), (Vec::new(), Availability::Retired));
    assert!(cluster.nodes[0].cx.engine.instances().await.is_empty());
    for placed in cluster.nodes[0].cx.map_view().placements() {
        assert_eq!((placed.replicas.len(), placed.voters.voters.len()), (2, 3));
    }
}

#[tokio::test]
async fn a_drain_starts_no_move_of_a_member_while_a_stopped_member_leaves_no_majority() {
    let member = "{image: db, expose: [1], volumes: [/data], x-flocker: {member-of: db}}";
    let cluster = TestCluster::with_containers(4).await;
    cluster.up(&format!("services: {{a: {member}, b: {member}, c: {member}}}")).await;
    cluster.settle().await;
    let first = &cluster.nodes[0];
    set_stopped(&first.cx, &first.service("c"), true).await.unwrap();
    cluster.until_state("c", ServiceState::Stopped).await;
    let (node, instance) = cluster.running("a").await;
    let drain = NodeChange::Availability(Availability::Drained);
    first.cx.map.edit([Edit::ChangeNode(node.cx.me, drain)]).unwrap();

    for _ in 0..60 {
        tokio::time::sleep(Duration::from_millis(500)).await;
        assert!(!node.cx.volumes.locks.is_locked(instance.volume), "it has begun a move");
    }
    let why = locked(&node.cx.moves.balance).failures[&instance.volume].why.clone();
    assert_eq!(why, "c is down, so no majority would remain");

    set_stopped(&first.cx, &first.service("c"), false).await.unwrap();
    eventually("the member has moved", async || {
        let instances = cluster.instances("a").await;
        matches!(&instances[..], [(on, _)] if on.cx.me != node.cx.me).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_drain_moves_a_stopped_member_whose_update_is_pending() {
    let file = |version: u8| {
        let member = format!(
            "{{image: 'db:{version}', expose: [1], volumes: [/data], x-flocker: {{member-of: db}}}}"
        );
        format!("services: {{a: {member}, b: {member}, c: {member}}}")
    };
    let cluster = TestCluster::with_containers(4).await;
    cluster.up(&file(1)).await;
    cluster.settle().await;
    let first = &cluster.nodes[0];
    let (node, instance) = cluster.running("a").await;
    set_stopped(&first.cx, &first.service("a"), true).await.unwrap();
    cluster.until_state("a", ServiceState::Stopped).await;
    cluster.up(&file(2)).await;

    let drain = NodeChange::Availability(Availability::Drained);
    first.cx.map.edit([Edit::ChangeNode(node.cx.me, drain)]).unwrap();
    eventually("its volume has moved", async || {
        (cluster.master_of(instance.volume).await.cx.me != node.cx.me).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_rebalance_moves_nothing_while_a_node_of_the_region_is_suspected() {
    let cluster = TestCluster::in_regions(&["eu", "eu", "eu", "us"]).await;
    let prefer = |node| file(&format!("{{x-flocker: {{prefer: [node.hostname == {node}]}}}}"));
    cluster.up(&prefer("node-1")).await;
    let volume = cluster.nodes[0].volume("data").id;
    until_on(&cluster, "db", "node-1").await;
    cluster.master_of(volume).await;
    cluster.up(&prefer("node-2")).await;

    cluster.isolate(2).await;
    for dry_run in [true, false] {
        let report =
            ask(&cluster, PlacementRequest::Rebalance { dry_run }).await.expect("a report");
        let why = "1 move(s) cannot be made while node-3 is suspected to be down";
        assert!(report.moves.is_empty() && report.obstacles[0].starts_with(why), "{report:?}");
    }
    assert!(cluster.nodes[0].cx.holds(volume).is_some());

    cluster.heal().await;
    cluster.isolate(3).await;
    let plan = ask(&cluster, PlacementRequest::Rebalance { dry_run: true }).await.expect("a plan");
    assert_eq!((plan.moves.len(), plan.obstacles.len()), (1, 0), "{plan:?}");
}

/// A cluster in the mode `advise`, to which the test feeds the measurements.
async fn advising() -> TestCluster {
    let cluster = TestCluster::with_containers(3).await;
    cluster.stop_task("pressure");
    ask(&cluster, PlacementRequest::SetMode(RebalanceMode::Advise)).await.expect("sets it");
    cluster.up(&file("{}")).await;
    cluster
}

#[tokio::test]
async fn a_node_under_pressure_advises_a_move_and_in_auto_mode_makes_it() {
    let cluster = advising().await;
    let volume = cluster.nodes[0].volume("data").id;
    let hot = cluster.master_of(volume).await;
    let cpu = |cpu_milli| Utilization { cpu_milli, memory: 1, io_milli: 0 };
    for (node, minute) in
        cluster.nodes.iter().flat_map(|it| (0..=5).map(move |minute| (it, minute)))
    {
        locked(&node.cx.moves.balance).monitor.observe(Sample {
            at: BootTime::from_millis(minute * 60_000),
            capacity: Utilization { cpu_milli: 4000, memory: 100, io_milli: 1000 },
            used: cpu(if node.cx.me == hot.cx.me { 4000 } else { 400 }),
            volumes: [(volume, cpu(2000))].into(),
            ..Sample::default()
        });
    }
    let advice = relief::relieve(&hot.cx.moves).await.expect("it is under pressure");
    assert!(
        advice.starts_with("'flocker move db --to node-") && advice.ends_with("at 60%"),
        "{advice}"
    );
    ask(&cluster, PlacementRequest::SetMode(RebalanceMode::Off)).await.expect("sets it");
    assert_eq!(relief::relieve(&hot.cx.moves).await, None);
    assert!(hot.cx.serves(volume).is_some());

    ask(&cluster, PlacementRequest::SetMode(RebalanceMode::Auto)).await.expect("sets it");
    let done = relief::relieve(&hot.cx.moves).await.expect("it is under pressure");
    assert!(done.starts_with("db moved to node-"), "{done}");
    let target = cluster.master_of(volume).await;
    assert!(
        locked(&target.cx.moves.balance).monitor.headroom().is_err(),
        "the target settles first"
    );
    let lines = explain(&hot.cx, &hot.service("db"));
    assert!(
        lines[0].contains("under CPU pressure (100% used); the move leaves it at 50%"),
        "{lines:?}"
    );

    let drain = mark(&[target.cx.name.as_str()], Availability::Drained);
    ask(&cluster, PlacementRequest::Mark(drain)).await.expect("drains");
    let last = eventually("the drain is recorded", async || {
        last_move(&hot.cx.map_view(), volume).filter(|it| it.text.contains("drained")).cloned()
    });
    assert!(last.await.rest_minutes >= 59, "a drain does not end its rest");
}

#[tokio::test]
async fn services_are_placed_near_and_apart_and_instances_follow_a_move() {
    let file = |rule: &str| {
        format!(
            "x-flocker: {{placement: spread}}
services:
  a: {{image: db, volumes: ['a:/data'], deploy: {{placement: {{x-flocker: {{near: [db]}}}}}}}}
  db: {{image: db, expose: [1], volumes: ['db:/data']}}
  web: {{image: web, expose: [1], deploy: {{placement: {{x-flocker: {{near: [db]}}}}}}}}
  z: {{image: db, volumes: ['z:/data'], deploy: {{placement: {{x-flocker: {rule}}}}}}}
volumes: {{a: , db: , z: }}
"
        )
    };
    let cluster = TestCluster::with_containers(3).await;
    for (rule, cause) in [
        ("{near: [web]}", "web is not a deployed service with a volume"),
        ("{apart: [typo]}", "typo is not a deployed service"),
        ("{near: [z]}", "name each other"),
    ] {
        let error = cluster.try_up(&file(rule)).await.expect_err(rule);
        assert!(error.message.contains(cause), "{error}");
    }
    cluster.up(&file("{apart: [db]}")).await;
    let on = async |service| cluster.running(service).await.0.cx.name.clone();
    let (first, other) = (on("db").await, on("z").await);
    assert!(on("a").await == first && other != first);
    until_on(&cluster, "web", first.as_str()).await;

    cluster.master_of(cluster.nodes[0].volume("db").id).await;
    let request = MoveRequest { service: name("db"), to: Destination::Node(other.clone()) };
    cluster.nodes[0].api.move_service(request, mpsc::channel(1).0).await.expect("moves");
    until_on(&cluster, "web", other.as_str()).await;
    cluster.converge().await;
    let plan = ask(&cluster, PlacementRequest::Rebalance { dry_run: true }).await.expect("a plan");
    let target = |service| plan.moves.iter().find(|it| it.name == name(service)).map(|it| &it.to);
    assert_eq!(target("a"), Some(&other));
    assert!(target("z").is_some_and(|it| *it != other), "{plan:?}");
}

#[tokio::test]
async fn a_project_stays_in_one_region_and_its_instances_follow_its_data() {
    let cluster = TestCluster::in_regions(&["eu", "us", "us", "ap"]).await;
    let volume = "{x-flocker: {replicas: 0, remote-replicas: 1}}";
    cluster
        .up(&format!(
            "x-flocker: {{placement: spread}}
services:
  a: {{image: db, volumes: ['a:/data']}}
  db: {{image: db, volumes: ['db:/data'], deploy: {{placement: {{x-flocker: {{prefer: [node.region == ap]}}}}}}}}
  side: {{image: db, volumes: ['db:/data']}}
  web: {{image: web, expose: [1]}}
volumes: {{a: {volume}, db: {volume}}}
"
        ))
        .await;
    for service in ["a", "db", "web"] {
        until_on(&cluster, service, "node-4").await;
    }
    cluster.master_of(cluster.nodes[0].volume("db").id).await;
    let request = MoveRequest { service: name("db"), to: Destination::Node(name("node-1")) };
    cluster.nodes[0].api.move_service(request, mpsc::channel(1).0).await.expect("moves");
    until_on(&cluster, "web", "node-1").await;
    cluster.converge().await;
    let plan = ask(&cluster, PlacementRequest::Rebalance { dry_run: true }).await.expect("a plan");
    let target = |service| plan.moves.iter().find(|it| it.name == name(service)).map(|it| &it.to);
    // A group is named after the service with the lowest id, which is random.
    let group = target("db").or(target("side"));
    assert_eq!((group, target("a")), (Some(&name("node-4")), None), "{plan:?}");
}

#[tokio::test]
async fn a_replica_leaves_a_disk_that_stays_nearly_full() {
    let cluster = advising().await;
    let volume = cluster.nodes[0].volume("data").id;
    let master = cluster.master_of(volume).await;
    let (cx, replicas) = (&master.cx, || master.cx.placement(volume).expect("placed").replicas);
    master.write(volume, "file", "data");
    let snapshot = crate::api::VolumeRequest::Snapshot { volume: name("data") };
    master.api.volume(snapshot, mpsc::channel(1).0).await.expect("a snapshot");
    let full = *replicas().iter().find(|it| **it != cx.me).expect("a replica");
    let disk = |node| {
        if node == full {
            Disk { bytes: 1, percent: 90 }
        } else {
            Disk { bytes: 1 << 40, percent: 10 }
        }
    };
    let disks = cluster.nodes.iter().map(|it| (it.cx.me, disk(it.cx.me))).collect();
    let at = |minute: u64| BootTime::from_millis(minute * 60_000);
    for (node, minute) in cluster.nodes.iter().flat_map(|it| [(it, 0), (it, 5)]) {
        locked(&node.cx.moves.balance)
            .monitor
            .observe(Sample { at: at(minute), ..Sample::default() });
    }
    let has_begun = async |minute| {
        shedding::step(&cx.moves, &disks, at(minute)).await;
        locked(&cx.volumes.replacement).is_some()
    };
    assert!(!has_begun(0).await && !has_begun(3).await, "the mode is advise");
    ask(&cluster, PlacementRequest::SetMode(RebalanceMode::Auto)).await.expect("sets it");
    assert!(has_begun(63).await);
    eventually("the replica is replaced", async || {
        (replicas().len() == 2 && !replicas().contains(&full)).then_some(())
    })
    .await;
    assert!(!has_begun(64).await);
    assert!(
        locked(&cx.moves.balance).full_disks[&full].shed >= 10,
        "it sheds no more until its use falls"
    );
}
