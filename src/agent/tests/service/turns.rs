//! Members on nodes whose containers are fakes.

use std::collections::HashSet;
use std::time::Duration;

use flocker_agent::service::gate;
use flocker_agent::service::turns::{consult, not_tried};
use flocker_agent::state::gate::{Facts, Intent, may_disrupt};
use flocker_agent::state::turns::Claim;
use flocker_base::ServiceId;
use flocker_gossip::map::{Amendment, Edit};
use flocker_gossip::model::ServiceSpec;
use flocker_records::{ensembles, updates};
use futures_util::future::join_all;

use crate::agent::wiring::testing::{TestCluster, eventually};
use crate::api::{Operations as _, ProblemKind, ServiceRequest};
use crate::engine::fake::{NEVER_READY, NO_SUCH_PROGRAM};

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
    let lagging_view = cluster.nodes[0].cx.map_view();
    cluster.up(&file(NO_SUCH_PROGRAM)).await;
    let is_back = |name: &&str| cluster.nodes[0].service(name).command == ["v1"];
    eventually("all are rolled back", async || MEMBERS.iter().all(is_back).then_some(())).await;
    cluster.settle().await;
    assert_eq!(starts(&cluster).await.intersection(&before).count(), 2);

    let (node, view) = (&cluster.nodes[0], cluster.nodes[0].cx.map_view());
    let cause = |member: &str| updates::rolled_back(&view, &node.service(member)).unwrap().1;
    let tried = MEMBERS.into_iter().find(|member| !cause(member).contains("not tried")).unwrap();
    for other in MEMBERS.into_iter().filter(|member| *member != tried) {
        let expected = format!("it was not tried, because that of {tried} failed");
        assert!(cause(other).ends_with(&expected), "{}", cause(other));
        // A member that learns of the failure from this one.
        let name = node.service(other).name;
        assert_eq!(not_tried(&view, &name), Some(expected));
        assert_eq!(not_tried(&lagging_view, &name), None);
    }
}

#[tokio::test]
async fn a_member_without_docker_keeps_running_and_does_not_take_the_turn() {
    let mut cluster = deployed().await;
    let before = starts(&cluster).await;
    cluster.override_docker(0, |_| Some((500, "{}")));
    let cx = &cluster.nodes[0].cx;
    eventually("Docker is lost", async || cx.docker.lost().then_some(())).await;
    let member = cx.engine.instances().await.remove(0);
    cx.services.readiness.restart(member.service);
    cx.wake.for_volume(member.volume);
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert_eq!(starts(&cluster).await, before);
    assert!(!cx.services.turns.is_claimed(member.service));
}

#[tokio::test]
async fn members_that_ask_at_once_get_the_turn_one_after_another() {
    let (cluster, turn) = (deployed().await, tokio::sync::Mutex::new(()));
    let go = async |name| {
        let (node, instance) = cluster.instances(name).await.remove(0);
        let _claim =
            gate::wait(&node.cx, Intent::Move, instance.volume).await.expect("its turn comes");
        let _alone = turn.try_lock().expect("no other member has the turn");
        tokio::time::sleep(Duration::from_secs(1)).await;
    };
    join_all(MEMBERS.map(go)).await;
}

#[tokio::test]
async fn status_names_an_update_that_waits_for_a_stopped_member() {
    let cluster = deployed().await;
    let node = &cluster.nodes[0];
    let stop = ServiceRequest::Stop { service: node.service("db-3").name };
    node.api.service(stop, tokio::sync::mpsc::channel(64).0).await.unwrap();
    cluster.up(&file("v2")).await;
    cluster.converge().await;
    let problems = node.api.status_report().await.unwrap().problems;
    let stalled =
        problems.iter().find(|problem| problem.kind == ProblemKind::UpdateStalled).unwrap();
    assert_eq!(stalled.entry.command.as_deref(), Some("flocker service start /db-3"));
}

#[tokio::test]
async fn status_names_an_update_that_waits_for_a_member_on_a_dead_node() {
    let cluster = deployed().await;
    cluster.isolate(2).await;
    cluster.up(&file("v2")).await;
    let stalled = eventually("the update is named", async || {
        let problems = cluster.nodes[0].api.status_report().await.unwrap().problems;
        problems.into_iter().find(|problem| problem.kind == ProblemKind::UpdateStalled)
    })
    .await;
    assert!(stalled.entry.text.ends_with("is down"), "{stalled:?}");
}

#[tokio::test]
async fn a_failure_that_has_passed_does_not_explain_a_restart_that_waits() {
    let cluster = deployed().await;
    let (node, first) = cluster.running("db-1").await;
    node.engine.crash(first.service);
    let has_failed = async || node.cx.events.failures_of(first.service).pop();
    eventually("the crash is noted", has_failed).await;
    cluster.settle().await;
    let stop = ServiceRequest::Stop { service: node.service("db-3").name };
    node.api.service(stop, tokio::sync::mpsc::channel(64).0).await.unwrap();
    cluster.converge().await;

    node.cx.services.readiness.restart(first.service);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(!node.cx.is_current(&node.service("db-1")), "it waits for the stopped member");
    let problems = node.api.status_report().await.unwrap().problems;
    let is_stalled = problems.iter().any(|problem| problem.kind == ProblemKind::UpdateStalled);
    assert!(!is_stalled, "{problems:?}");
}

/// The members `a`, `b` and so on, with these commands. Each depends on `a`.
fn chain(commands: &[&str]) -> String {
    let member = |(name, command)| {
        let needs = if name == 'a' { "" } else { "a" };
        let service = format!(
            "{name}: {{image: db, command: [{command}], expose: [1], volumes: ['{name}:/data'], \
             depends_on: [{needs}], x-flocker: {{member-of: db}}}}, "
        );
        (service, format!("{name}: , "))
    };
    let (services, volumes): (String, String) = ('a'..).zip(commands).map(member).unzip();
    format!("services: {{{services}}}\nvolumes: {{{volumes}}}")
}

async fn pair() -> TestCluster {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(&chain(&["v1"; 2])).await;
    cluster.running("b").await;
    cluster.settle().await;
    cluster
}

async fn until_updated(cluster: &TestCluster, name: &str) {
    eventually("it runs its new definition", async || {
        let (node, _) = cluster.instances(name).await.pop()?;
        let service = node.service(name);
        (service.command == ["v2"] && node.cx.is_current(&service)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_new_member_that_depends_on_an_updated_one_does_not_block_it() {
    let cluster = pair().await;
    cluster.up(&chain(&["v2", "v1", "v2"])).await;
    until_updated(&cluster, "c").await;
}

#[tokio::test]
async fn a_sick_member_gets_its_update_before_the_sibling_that_it_depends_on() {
    let cluster = TestCluster::with_containers(3).await;
    cluster.up(&chain(&["v1", NEVER_READY])).await;
    eventually("b starts", async || cluster.instances("b").await.pop().map(drop)).await;
    cluster.up(&chain(&["v2"; 2])).await;
    until_updated(&cluster, "b").await;
    until_updated(&cluster, "a").await;
}

#[tokio::test]
async fn a_primary_may_restart_while_its_only_replica_is_stopped() {
    let cluster = pair().await;
    let (node, _) = cluster.running("b").await;
    let view = node.cx.map_view();
    let listed = view.service(&node.service("b").id).expect("a service");
    let stopped = ServiceSpec { stopped: true, ..listed.spec.clone() };
    node.cx.map.edit([Edit::Amend(Amendment::to(listed, &stopped))]).expect("stops");
    cluster.converge().await;
    let (node, _) = cluster.running("a").await;
    let (cx, primary) = (&node.cx, node.service("a"));
    let claimant = Some(consult(cx, &primary, Claim::default()).await);
    may_disrupt(&Facts { claimant, ..Facts::default() }, Intent::Restart).expect("may restart");
}

#[tokio::test]
async fn a_completed_setup_container_does_not_count_as_a_member_that_is_down() {
    let cluster = TestCluster::with_containers(3).await;
    let service = |name, command| {
        format!(
            "{name}: {{image: kafka, entrypoint: [sh, -c], command: [{command}], restart: 'no', volumes: [/data], environment: [KAFKA_ZOOKEEPER_CONNECT=z:2181]}}"
        )
    };
    let all = [service("a", "serve"), service("b", "serve"), service("topics", NEVER_READY)];
    cluster.up(&format!("services: {{z: {{image: zookeeper}}, {}}}", all.join(", "))).await;
    let (node, setup) =
        eventually("it starts", async || cluster.instances("topics").await.pop()).await;
    let count = || ensembles::siblings(&node.cx.map_view(), &node.service("a")).len();
    assert_eq!(count(), 3);
    node.engine.exit(setup.service, 0);
    eventually("two members remain", async || (count() == 2).then_some(())).await;
}
