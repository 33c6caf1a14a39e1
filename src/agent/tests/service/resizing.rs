//! Ensembles that grow and shrink, on nodes whose containers are fakes.

use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::service::resizing::{order_restart, step_down};
use flocker_agent::service::turns;
use flocker_agent::state::gate::{Facts, Intent, Obstacle, may_disrupt};
use flocker_agent::state::turns::{Claim, Wait};
use flocker_base::ServiceId;
use flocker_base::sync::locked;
use flocker_records::primaries::Primary;
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::agent::wiring::testing::{TestCluster, eventually, name};
use crate::api::{ApiError, Operations as _, ServiceRequest};
use crate::engine::fake::{NEVER_READY, NO_SUCH_PROGRAM};

fn set(commands: &[&str]) -> String {
    format!(
        "services: {{db: {{image: db, command: [{}], expose: [1], volumes: ['data:/data'], \
         deploy: {{replicas: {}}}, x-flocker: {{member-of: db}}}}}}\nvolumes: {{data: }}",
        commands[0],
        commands.len()
    )
}

/// Separate services with the names of a set's members. Each depends on the first.
fn named(commands: &[&str]) -> String {
    let member = |(number, command)| {
        let needs = if number == 1 { "" } else { "db-1" };
        let service = format!(
            "db-{number}: {{image: db, command: [{command}], expose: [1], depends_on: [{needs}], \
             volumes: ['data{number}:/data'], x-flocker: {{member-of: db}}}}, "
        );
        (service, format!("data{number}: , "))
    };
    let (services, volumes): (String, String) = (1..).zip(commands).map(member).unzip();
    format!("services: {{{services}}}\nvolumes: {{{volumes}}}")
}

async fn deployed(file: &str) -> TestCluster {
    deployed_on(1, file).await
}

async fn deployed_on(nodes: u8, file: &str) -> TestCluster {
    let cluster = TestCluster::with_containers(nodes).await;
    cluster.up(file).await;
    cluster.settle().await;
    cluster
}

async fn deploy(cluster: &TestCluster, file: &str) {
    cluster.try_up_as("test", file, |request| request.remove_orphans = true).await.unwrap();
}

/// The process of each of five members.
async fn processes(cluster: &TestCluster) -> [Option<u32>; 5] {
    let mut all = [None; 5];
    for (number, process) in (1..).zip(&mut all) {
        let member = format!("db-{number}");
        if cluster.nodes[0].cx.map_view().service_named(&name(&member)).is_some() {
            *process = cluster.instances(&member).await.pop().map(|(_, instance)| instance.pid);
        }
    }
    all
}

/// Deploys a file, and expects members to start (`+`), restart (`r`) and leave (`-`) in this order.
async fn expect_order(cluster: &TestCluster, file: &str, expected: &str) {
    let mut known = processes(cluster).await;
    let mut order = String::new();
    let watch = async {
        while order.len() < expected.len() {
            sleep(Duration::from_millis(100)).await;
            // A restart can follow a removal within one interval.
            for (index, process) in processes(cluster).await.into_iter().enumerate().rev() {
                match (known[index], process) {
                    (None, Some(_)) => order.push('+'),
                    (Some(old), Some(new)) if old != new => order.push('r'),
                    (Some(_), None) if index >= 3 => order.push('-'),
                    _ => continue,
                }
                known[index] = process;
            }
        }
    };
    let watch = tokio::time::timeout(Duration::from_secs(180), Box::pin(watch));
    let (watched, ()) = tokio::join!(watch, Box::pin(deploy(cluster, file)));
    assert_eq!(order, expected, "{watched:?}");
}

async fn grows_and_shrinks(nodes: u8, file: fn(&[&str]) -> String) {
    let cluster = deployed_on(nodes, &file(&["three"; 3])).await;
    expect_order(&cluster, &file(&["five"; 5]), "++rrr").await;
    cluster.settle().await;
    expect_order(&cluster, &file(&["three"; 3]), "-rrr-").await;
    wait_for(&cluster, "db-1").await.unwrap();
}

async fn wait_for(cluster: &TestCluster, service: &str) -> Result<(), ApiError> {
    let request = ServiceRequest::Await { services: vec![name(service)], within_ms: 120_000 };
    cluster.nodes[0].api.service(request, mpsc::channel(64).0).await.map(drop)
}

#[tokio::test]
async fn a_set_grows_and_shrinks_in_order() {
    Box::pin(grows_and_shrinks(1, set)).await;
}

#[tokio::test]
async fn named_members_grow_and_shrink_in_order() {
    Box::pin(grows_and_shrinks(3, named)).await;
}

#[tokio::test]
async fn new_members_that_cannot_join_yet_do_not_block_the_restarts() {
    let cluster = deployed(&named(&["v1"; 3])).await;
    expect_order(&cluster, &named(&["v2", "v2", "v2", NEVER_READY, NEVER_READY]), "++rrr").await;
}

#[tokio::test]
async fn no_member_restarts_until_a_new_one_that_does_not_start_is_removed() {
    let cluster = deployed(&named(&["v1"; 3])).await;
    let before = processes(&cluster).await;
    deploy(&cluster, &named(&["v2", "v2", "v2", NO_SUCH_PROGRAM])).await;
    sleep(Duration::from_secs(45)).await;
    assert_eq!(processes(&cluster).await, before);
    expect_order(&cluster, &named(&["v2"; 3]), "rrr").await;
}

#[tokio::test]
async fn members_that_need_no_restart_let_all_others_leave() {
    let cluster = deployed(&set(&["v1"; 5])).await;
    expect_order(&cluster, &set(&["v1"; 3]), "--").await;
}

#[tokio::test]
async fn a_failed_shrink_keeps_a_spare_member_and_can_be_undone() {
    let cluster = deployed(&set(&["v1"; 5])).await;
    deploy(&cluster, &set(&[NO_SUCH_PROGRAM; 3])).await;
    let error = wait_for(&cluster, "db").await.unwrap_err();
    assert!(error.message.contains("was rolled back"), "{error}");
    cluster.settle().await;
    sleep(Duration::from_secs(20)).await;
    assert_eq!(processes(&cluster).await.iter().flatten().count(), 4);
    expect_order(&cluster, &set(&["v1"; 5]), "+").await;
}

#[tokio::test]
async fn a_failed_update_draws_no_advice_to_roll_a_members_data_back() {
    let cluster = deployed(&named(&["v1"; 3])).await;
    deploy(&cluster, &named(&["v1", "v1", NO_SUCH_PROGRAM])).await;
    let error = wait_for(&cluster, "db-3").await.unwrap_err();
    assert!(error.message.contains("was rolled back"), "{error}");
    assert!(!error.hint.contains("rollback db-3"), "{}", error.hint);
}

fn make_primary(cx: &Context, id: ServiceId) {
    let primary = Primary { id, name: "leader".into(), members: Vec::new(), elected: Some(id) };
    *locked(&cx.network.primaries) = vec![primary];
}

#[tokio::test]
async fn a_member_that_is_elected_while_it_claims_its_turn_goes_last() {
    let file = |commands| {
        set(commands)
            .replace("member-of: db", "member-of: db, primary: {name: leader, test: 'false'}")
    };
    let cluster = deployed(&file(&["v1"; 4])).await;
    deploy(&cluster, &file(&["v2"; 3])).await;
    let (node, _) = cluster.running("db-1").await;
    let (cx, service) = (&node.cx, node.service("db-1"));
    let mut member = eventually("another member waits for the election", async || {
        let member = turns::consult(cx, &service, Claim::default()).await;
        member.first(|state| state.is_waiting).map(|_| member)
    })
    .await;
    assert!(!member.is_primary);

    make_primary(cx, service.id);
    order_restart(cx, &service, &mut member);
    let facts = Facts { claimant: Some(member), ..Facts::default() };
    let obstacle = may_disrupt(&facts, Intent::Restart).err();
    assert_eq!(obstacle, Some(Obstacle::Turn(name("db-1"), Wait::Primary)));
}

#[tokio::test]
async fn a_leaving_primary_restarts_once() {
    let cluster = deployed(&set(&["v1"; 4])).await;
    deploy(&cluster, &set(&[NO_SUCH_PROGRAM; 3])).await;
    let (node, before) = cluster.running("db-4").await;
    let id = before.service;
    let elect = || {
        make_primary(&node.cx, id);
        step_down(&node.cx);
        turns::state(&node.cx, id).has_stepped_down
    };
    assert!(!elect());
    eventually("it has stepped down", async || elect().then_some(())).await;
    assert_ne!(cluster.running("db-4").await.1.pid, before.pid);
    assert!(elect());
}
