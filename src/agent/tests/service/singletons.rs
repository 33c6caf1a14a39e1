//! The leases of singletons, on nodes whose containers are fakes. No guard holds those, so the simulation and
//! `tests/hosts/singleton.sh` show that they are frozen.

use std::time::Duration;

use flocker_agent::context::barrier;
use flocker_agent::service::stateless::{executor, singleton};
use flocker_agent::state::stateless::LocalInstance;
use flocker_base::sync::locked;
use flocker_base::{ServiceId, StoreId};
use flocker_gossip::membership::Liveness;
use flocker_records::annotations::SINGLETON_PROPOSAL;
use flocker_records::singletons::{self, Claim, Proposal};

use crate::agent::wiring::testing::{TestCluster, TestNode, eventually};
use crate::engine::Instance;

const BEAT: &str = "services: {beat: {image: beat, restart: always}}";

fn with_order(order: &str) -> String {
    let policy = format!("deploy: {{update_config: {{order: {order}}}}}");
    format!("services: {{beat: {{image: beat, restart: always, {policy}}}}}")
}

/// Deploys the singleton, and returns its id and the index of its node.
async fn deploy(cluster: &TestCluster) -> (ServiceId, usize) {
    cluster.up(BEAT).await;
    cluster.settle().await;
    let (home, _) = cluster.running("beat").await;
    let id = home.service("beat").id;
    let is_known =
        |node: &TestNode| singletons::newest(&node.cx.map_view(), id).is_some_and(|it| it.holds);
    eventually("all know the lease", async || cluster.nodes.iter().all(is_known).then_some(()))
        .await;
    home.cx.services.stateless.until_told(&home.cx.live_peers(), Duration::from_secs(60)).await;
    let index = cluster.nodes.iter().position(|node| node.cx.me == home.cx.me).expect("a node");
    (id, index)
}

async fn successor<'a>(cluster: &'a TestCluster, home: &TestNode) -> (&'a TestNode, Instance) {
    eventually("another node runs it", async || {
        cluster.instances("beat").await.into_iter().find(|(node, _)| node.cx.me != home.cx.me)
    })
    .await
}

/// The nodes and processes that run it.
async fn processes(cluster: &TestCluster) -> Vec<(String, u32)> {
    let all = cluster.instances("beat").await.into_iter();
    all.map(|(node, instance)| (node.cx.name.to_string(), instance.pid)).collect()
}

#[tokio::test]
async fn a_singleton_fails_over_when_its_lease_has_ended_and_does_not_return() {
    let cluster = TestCluster::with_containers(3).await;
    let (id, index) = deploy(&cluster).await;
    let home = &cluster.nodes[index];
    cluster.cut_off(index);
    let (node, instance) = successor(&cluster, home).await;
    assert!(singleton::is_frozen(&home.cx, id));
    assert!(singleton::valid_lease(&node.cx, id).is_some());

    cluster.heal().await;
    cluster.settle().await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(processes(&cluster).await, [(node.cx.name.to_string(), instance.pid)]);
}

#[tokio::test]
async fn on_two_nodes_a_singleton_keeps_running_and_gets_no_successor() {
    let cluster = TestCluster::with_containers(2).await;
    let (id, index) = deploy(&cluster).await;
    let before = processes(&cluster).await;
    cluster.isolate(index).await;
    eventually("the other node says why it waits", async || {
        let failures = cluster.nodes[1 - index].cx.events.failures_of(id);
        failures.into_iter().find(|failure| failure.text.contains("unreachable node"))
    })
    .await;
    tokio::time::sleep(Duration::from_secs(90)).await;
    assert!(singleton::valid_lease(&cluster.nodes[index].cx, id).is_some());
    assert_eq!(processes(&cluster).await, before);
}

#[tokio::test]
async fn on_two_nodes_an_agent_that_stops_hands_over_the_only_vote() {
    let cluster = TestCluster::with_containers(2).await;
    let (id, index) = deploy(&cluster).await;
    let home = &cluster.nodes[index];
    home.cx.shutting_down.store(true, std::sync::atomic::Ordering::Relaxed);
    executor::evacuate(&home.cx.shared(), true).await;
    let lease = singletons::newest(&home.cx.map_view(), id).expect("it has a lease");
    assert!(!lease.config.members().contains(&home.cx.me), "{lease:?}");
    cluster.isolate(index).await;
    let (node, _) = successor(&cluster, home).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(singleton::valid_lease(&node.cx, id).is_some());
}

#[tokio::test]
async fn one_of_two_nodes_starts_a_singleton_that_the_other_cannot_know() {
    let cluster = TestCluster::with_containers(2).await;
    cluster.isolate(1).await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    cluster.up(BEAT).await;
    let (node, _) = cluster.running("beat").await;
    assert!(singleton::valid_lease(&node.cx, node.service("beat").id).is_some());
}

#[tokio::test]
async fn a_running_instance_gets_a_lease_and_gives_it_back_without_a_restart() {
    let cluster = TestCluster::with_containers(1).await;
    let node = &cluster.nodes[0];
    cluster.up(&with_order("start-first")).await;
    cluster.settle().await;
    let (id, before) = (node.service("beat").id, processes(&cluster).await);
    let holds_any = || node.cx.leases.all().iter().any(|lease| lease.held.is_some());
    assert!(!holds_any());
    for (order, has_lease) in [("stop-first", true), ("start-first", false), ("stop-first", true)] {
        cluster.up(&with_order(order)).await;
        eventually("the lease follows the policy", async || {
            let is_valid = singleton::valid_lease(&node.cx, id).is_some();
            (is_valid == has_lease && holds_any() == has_lease).then_some(())
        })
        .await;
        assert_eq!(processes(&cluster).await, before);
    }
}

#[tokio::test]
async fn no_successor_starts_while_an_outdated_instance_is_being_created() {
    let cluster = TestCluster::with_containers(1).await;
    let (id, _) = deploy(&cluster).await;
    let (node, instance) = cluster.running("beat").await;
    let state = &node.cx.services.stateless.state;
    let outdated = ServiceId::from_bytes([7; 16]);
    locked(state).own.insert(outdated, LocalInstance::new(id, 0, node.cx.now()));
    node.engine.crash(instance.service);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(processes(&cluster).await.is_empty());
    locked(state).own.remove(&outdated);
    cluster.running("beat").await;
}

#[tokio::test]
async fn a_node_that_cannot_store_a_proposal_is_no_part_of_a_majority() {
    let cluster = TestCluster::with_containers(2).await;
    let cx = &cluster.nodes[0].cx;
    let both = [cx.me, cluster.nodes[1].cx.me];
    assert!(barrier::reaches_majority(cx, &both).await);
    cluster.nodes[1].fill_disk();
    let id = ServiceId::from_bytes([7; 16]);
    let proposal = Proposal::default();
    // No controller removes the proposal of a node that does not exist.
    let key = (id, StoreId::from_bytes([7; 16]));
    cx.map.edit_annotated(&[], &[SINGLETON_PROPOSAL.set(&key, &proposal)]).unwrap();
    assert!(!barrier::reaches_majority(cx, &both).await);
}

#[tokio::test]
async fn of_two_leases_that_lost_nodes_have_proposed_the_later_is_taken() {
    let cluster = TestCluster::with_containers(5).await;
    cluster.up(&with_order("start-first")).await;
    cluster.settle().await;
    let (home, _) = cluster.running("beat").await;
    let id = home.service("beat").id;
    let others: Vec<usize> =
        (0..5).filter(|index| cluster.nodes[*index].cx.me != home.cx.me).collect();
    let store = |other: usize| cluster.nodes[others[other]].cx.me;
    // The first node is never lost, because the test deploys through it.
    let [earlier, later] = [(2, 7), (3, 8)].map(|(other, ballot)| {
        let claim = Claim::proposal(id, 0, [home.cx.me, store(0), store(other)].into());
        let proposal = Proposal { ballot, lease: Some((ballot, claim.clone())) };
        let change = SINGLETON_PROPOSAL.set(&(id, store(other)), &proposal);
        home.cx.map.edit_annotated(&[], &[change]).unwrap();
        claim.lease
    });
    assert_ne!(earlier, later);
    cluster.converge().await;
    cluster.isolate(others[2]).await;
    cluster.isolate(others[3]).await;
    cluster.up(&with_order("stop-first")).await;
    let lease = eventually("it has a lease", async || singleton::valid_lease(&home.cx, id)).await;
    assert_eq!(lease, later);
}

#[tokio::test]
async fn a_lease_whose_only_voter_is_removed_is_replaced() {
    let mut cluster = TestCluster::with_containers(2).await;
    let (id, index) = deploy(&cluster).await;
    let first = singletons::newest(&cluster.nodes[index].cx.map_view(), id).expect("a lease");
    cluster.isolate(index).await;
    let lost = cluster.nodes.remove(index).cx.name.clone();
    let node = &cluster.nodes[0];
    node.run(&format!("flocker node rm {lost} --yes --force")).await.unwrap();
    cluster.running("beat").await;
    let second = eventually("the new lease is published", async || {
        singletons::newest(&node.cx.map_view(), id).filter(|it| it.holds && it.lease != first.lease)
    })
    .await;
    assert_eq!(second.generation, first.generation + 1);
    assert_eq!(singleton::valid_lease(&node.cx, id), Some(second.lease));
}

#[tokio::test]
async fn no_node_takes_over_while_one_of_the_previous_release_is_unreachable() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.isolate(2).await;
    let old = cluster.nodes[2].cx.me;
    let version = cluster.nodes[2].cx.members.borrow().nodes[&old].facts.version.clone();
    let announce = |version: &str| {
        cluster.change_member(2, |member| {
            member.liveness = Liveness::Suspected;
            member.facts.version = version.to_owned();
        });
    };
    announce("0.5.0+c3ffffffff");
    cluster.up(BEAT).await;
    let id = cluster.nodes[0].service("beat").id;
    eventually("a node says why it waits", async || {
        let mut failures = cluster.nodes.iter().flat_map(|node| node.cx.events.failures_of(id));
        failures.find(|failure| failure.text.contains("unreachable node"))
    })
    .await;
    tokio::time::sleep(Duration::from_secs(90)).await;
    assert!(processes(&cluster).await.is_empty());
    announce(&version);
    cluster.running("beat").await;
}
