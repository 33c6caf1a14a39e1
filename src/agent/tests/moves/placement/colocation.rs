//! Projects that are kept together.

use std::collections::BTreeSet;
use std::time::Duration;

use flocker_agent::node::capability::announcement;
use tokio::sync::mpsc;
use tokio::time::sleep;

use super::{ask, mark, until_on};
use crate::agent::wiring::testing::{TestCluster, eventually, name};
use crate::api::{Availability, Destination, MoveRequest, Operations as _, PlacementRequest};

const SHOP: &str = "
volumes: {db: , files: }
services:
  db: {image: db, expose: [1], volumes: ['db:/data']}
  files: {image: files, expose: [1], volumes: ['files:/data']}
  web: {image: web, expose: [1]}
  cache: {image: cache, expose: [1]}
";
const SPREAD: &str = "x-flocker: {placement: spread}";
const WHILE: Duration = Duration::from_secs(10);

/// The index of each instance's node, and its process, except on the `lost` node.
async fn instances(
    cluster: &TestCluster,
    project: &str,
    lost: Option<usize>,
) -> Vec<(usize, String)> {
    let view = cluster.nodes[0].cx.map_view();
    let mut found = Vec::new();
    for service in view.project(&name(project)).expect("it exists").services.values() {
        for (node, instance) in cluster.instances(service.as_str()).await {
            let index = cluster.nodes.iter().position(|other| other.cx.me == node.cx.me);
            found.extend(
                index.filter(|_| index != lost).map(|index| (index, format!("{:?}", instance.pid))),
            );
        }
    }
    found
}

/// Waits until the project's four services run on one node, and returns it.
async fn home(cluster: &TestCluster, project: &str, lost: Option<usize>) -> usize {
    eventually(&format!("{project} is together"), async || {
        let all = instances(cluster, project, lost).await;
        (all.len() == 4 && all.iter().all(|(node, _)| *node == all[0].0)).then(|| all[0].0)
    })
    .await
}

async fn homes(cluster: &TestCluster, projects: &[&str], lost: Option<usize>) -> Vec<usize> {
    let mut counts = vec![0; cluster.nodes.len()];
    for project in projects {
        counts[home(cluster, project, lost).await] += 1;
    }
    counts
}

#[tokio::test]
async fn projects_spread_and_stay_whole_in_a_drain_and_a_failover() {
    let cluster = TestCluster::with_containers(3).await;
    let projects = ["a", "b", "c", "d", "e", "f"];
    for project in projects {
        cluster.try_up_as(project, SHOP, |_| {}).await.expect("deploys");
    }
    cluster.settle().await;
    assert_eq!(homes(&cluster, &projects, None).await, [2, 2, 2]);
    for (availability, expected) in
        [(Availability::Drained, [3, 3, 0]), (Availability::Active, [2, 2, 2])]
    {
        ask(&cluster, PlacementRequest::Mark(mark(&["node-3"], availability)))
            .await
            .expect("marks");
        sleep(WHILE).await;
        assert_eq!(homes(&cluster, &projects, None).await, expected);
    }

    cluster.isolate(2).await;
    sleep(Duration::from_secs(2)).await;
    let mut early = Vec::new();
    for project in projects {
        early.push(instances(&cluster, project, Some(2)).await);
    }
    assert_eq!(homes(&cluster, &projects, Some(2)).await, [3, 3, 0]);
    for (project, early) in projects.iter().zip(early) {
        let all = instances(&cluster, project, Some(2)).await;
        assert!(early.len() >= 2, "stateless services do not wait for the volumes");
        assert!(early.iter().all(|instance| all.contains(instance)), "{project} started twice");
    }
}

#[tokio::test]
async fn the_replicas_of_a_project_share_nodes_also_after_a_repair() {
    let cluster = TestCluster::with_containers(6).await;
    cluster.up(SHOP).await;
    cluster.settle().await;
    let master = home(&cluster, "test", None).await;
    let cx = &cluster.nodes[master].cx;
    let holders = |volume| {
        BTreeSet::from_iter(
            cx.placement(cluster.nodes[0].volume(volume).id).expect("it is placed").replicas,
        )
    };
    assert_eq!(holders("db"), holders("files"));
    let leaving =
        cx.name_of(holders("db").into_iter().find(|node| *node != cx.me).expect("a replica"));
    ask(&cluster, PlacementRequest::Mark(mark(&[leaving.as_str()], Availability::Retired)))
        .await
        .expect("drains");
    assert_eq!(holders("db"), holders("files"));
}

#[tokio::test]
async fn rules_win_and_replicas_and_members_still_spread() {
    let cluster = TestCluster::with_containers(3).await;
    cluster
        .up("
volumes: {db: , set: }
services:
  db: {image: db, expose: [1], volumes: ['db:/data']}
  fixed: {image: web, expose: [1], deploy: {placement: {constraints: [node.hostname == node-2]}}}
  job: {image: job, restart: 'no'}
  many: {image: web, expose: [1], deploy: {replicas: 3}}
  set: {image: set, expose: [1], volumes: ['set:/data'], x-flocker: {instances: 2}}
")
        .await;
    cluster.settle().await;
    for service in ["db", "fixed", "job"] {
        until_on(&cluster, service, "node-2").await;
    }
    let nodes: BTreeSet<_> =
        cluster.instances("many").await.iter().map(|(node, _)| node.cx.me).collect();
    assert_eq!(nodes.len(), 3);
    assert_ne!(cluster.running("set-1").await.0.cx.me, cluster.running("set-2").await.0.cx.me);

    let request = MoveRequest { service: name("db"), to: Destination::Node(name("node-3")) };
    cluster.nodes[0].api.move_service(request, mpsc::channel(1).0).await.expect("moves");
    sleep(WHILE).await;
    until_on(&cluster, "fixed", "node-2").await;
}

#[tokio::test]
async fn a_project_without_volumes_shares_a_node() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up("services: {a: &web {image: web, expose: [1]}, b: *web, c: *web, d: *web}").await;
    let first = home(&cluster, "test", None).await;
    cluster.isolate(first).await;
    home(&cluster, "test", Some(first)).await;
}

#[tokio::test]
async fn the_key_spreads_a_project_until_it_is_removed() {
    let cluster = TestCluster::with_containers(3).await;
    let rebalance = async || {
        cluster.settle().await;
        ask(&cluster, PlacementRequest::Rebalance { dry_run: false })
            .await
            .expect("a report")
            .moves
            .len()
    };
    cluster.up(&format!("{SPREAD}{SHOP}")).await;
    assert_eq!(rebalance().await, 0);
    assert_ne!(cluster.running("db").await.0.cx.me, cluster.running("files").await.0.cx.me);

    let notes = cluster.try_up(SHOP).await.expect("deploys").notes;
    assert!(notes.iter().any(|note| note.contains("kept together from now on")), "{notes:?}");
    assert_eq!(rebalance().await, 1);
    home(&cluster, "test", None).await;

    cluster.up(&format!("{SPREAD}{SHOP}")).await;
    assert_eq!(rebalance().await, 1);
}

#[tokio::test]
async fn a_project_from_before_an_upgrade_moves_only_in_a_rebalance() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.change_member(2, |member| member.facts.version = "0.3.0+c1fffff".to_owned());
    cluster.up(SHOP).await;
    cluster.settle().await;
    let before = instances(&cluster, "test", None).await;
    let plan = async || {
        ask(&cluster, PlacementRequest::Rebalance { dry_run: true }).await.expect("a plan")
    };
    assert!(plan().await.moves.is_empty());

    cluster.change_member(2, |member| member.facts.version = announcement());
    cluster.up(SHOP).await;
    let offer = plan().await;
    assert_eq!(offer.moves[0].reason, "it joins the rest of project test");
    assert!(offer.notes[0].contains("would be kept together"), "{offer:?}");
    sleep(WHILE).await;
    assert_eq!(instances(&cluster, "test", None).await, before);

    ask(&cluster, PlacementRequest::Rebalance { dry_run: false }).await.expect("a report");
    home(&cluster, "test", None).await;
    let after = instances(&cluster, "test", None).await;
    let starts = offer.containers.iter().map(|change| usize::from(change.starts)).sum::<usize>();
    assert_eq!(starts, after.iter().filter(|instance| !before.contains(instance)).count());
    assert_eq!(plan().await.summary, "no move would improve the placement");
}
