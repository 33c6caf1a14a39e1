//! Every node in turn is drained, restarted and undrained under load. Then a target and the source are each
//! killed during a drain, and the services are rebalanced.
//!
//! Promised: no request through a running node fails, no acknowledged write is lost, the mark outlasts a
//! restart, and each service ends where it began.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use flocker::api::{Availability, MarkRequest, PlacementRequest, ServiceState, Status};
use flocker_base::{Clock as _, SystemClock};
use flocker_chaos::harness::mesh::{Mesh, PATIENCE, live, since};
use flocker_chaos::invariants::writes;
use flocker_chaos::say;
use flocker_chaos::workload::clients::{Clients, Load};
use flocker_chaos::workload::http::HttpClient;

mod kills;

const NODES: [(&str, &str); 3] = [("eu-1", "eu"), ("eu-2", "eu"), ("eu-3", "eu")];
/// All but the last have a volume.
const SERVICES: [&str; 7] = ["s1", "s2", "s3", "s4", "s5", "s6", "web"];

/// The acknowledged writes of each service.
type Written = BTreeMap<&'static str, BTreeSet<String>>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_is_drained_and_restarted_without_a_failed_request() {
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = run(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn run(mesh: &mut Mesh) -> Result<()> {
    mesh.deploy_text(0, &file(mesh)).await?;
    let (home, mut written) = (places(&settled(mesh, |_| true).await?), Written::new());
    for node in 0..NODES.len() {
        maintain(mesh, node, &home, &mut written).await?;
    }
    kill_during_drain(mesh, 2).await?;
    mesh.nodes()[1].run(&["node", "undrain", NODES[0].0]).await?;
    let at_home = home.iter().filter(|(name, on)| name != "web" && on == NODES[0].0);
    settled(mesh, |it| at_home.clone().all(|place| places(it).contains(place))).await?;
    kill_during_drain(mesh, 0).await?;
    rebalance(mesh).await?;
    for (service, acknowledged) in written.iter().filter(|(name, _)| **name != "web") {
        let mut client = HttpClient::new(mesh.nodes()[0].http(), &format!("{service}.chaos"));
        let log =
            client.get("/entries", PATIENCE).await.map_err(|it| anyhow!("{service}: {it}"))?;
        writes::account(acknowledged, &writes::lines(&log), &BTreeMap::new())?;
    }
    mesh.judge_logs()
}

fn file(mesh: &Mesh) -> String {
    let binary = mesh.binary().display().to_string();
    let mut services = "x-flocker: {placement: spread}\nservices:\n".to_owned();
    let mut volumes = "volumes:\n".to_owned();
    for name in SERVICES {
        let own = format!("x-flocker: {{health: /healthz, routes: ['http://{name}.chaos']}}");
        let mut kind = "deploy: {replicas: 3}".to_owned();
        if name != "web" {
            kind = format!("volumes: ['{name}:/data']");
            let policy = "replicas: 1, remote-replicas: 0";
            let _ = writeln!(volumes, "  {name}: {{x-flocker: {{{policy}}}}}");
        }
        let _ = writeln!(services, "  {name}: {{command: [{binary:?}, tally], {kind}, {own}}}");
    }
    services + &volumes
}

/// The node of each service and instance that runs.
fn places(status: &Status) -> Vec<(String, String)> {
    let mut all = Vec::new();
    for service in status.services.iter().filter(|it| it.state == ServiceState::Running) {
        let master = service.node.iter().filter(|_| service.volume.is_some());
        let instances = service.instances.iter().filter(|it| it.state == ServiceState::Running);
        let nodes = master.chain(instances.map(|it| &it.node));
        all.extend(nodes.map(|node| (service.name.to_string(), node.to_string())));
    }
    all.sort();
    all
}

async fn settled(mesh: &Mesh, also: impl Fn(&Status) -> bool) -> Result<Status> {
    let is_settled =
        |status: &Status| live(status) == NODES.len() && places(status).len() == 9 && also(status);
    for node in 1..NODES.len() {
        mesh.until(node, PATIENCE, "all services run where they should", &is_settled).await?;
    }
    mesh.until(0, PATIENCE, "all services run where they should", is_settled).await
}

fn is_empty(status: &Status, node: &str) -> bool {
    let is_drained = |it: &flocker::api::NodeStatus| it.availability == Availability::Drained;
    status.nodes.iter().any(|it| it.name.as_str() == node && is_drained(it))
        && places(status).iter().all(|(_, on)| on != node)
}

async fn maintain(
    mesh: &mut Mesh,
    node: usize,
    home: &[(String, String)],
    written: &mut Written,
) -> Result<()> {
    let (name, other) = (NODES[node].0, (node + 1) % NODES.len());
    let others = mesh.nodes().iter().filter(|it| it.name() != name);
    let others: Vec<_> = others.map(|it| (it.name().to_owned(), it.http())).collect();
    let clients = SERVICES.map(|service| {
        let load =
            Load { host: &format!("{service}.chaos"), clients: 1, pace: Duration::from_millis(40) };
        (service, Clients::start(&others, load, name))
    });
    let plan = mesh.nodes()[other].run(&["node", "drain", name, "--dry-run"]).await?;
    ensure!(plan.matches(&format!("{name} is drained")).count() == 2, "{plan}");
    ensure!(mesh.status(other).await?.nodes.iter().all(|it| it.availability.is_active()));
    let began = SystemClock.boot();
    mesh.nodes()[other].run(&["node", "drain", name, "--timeout", "60s"]).await?;
    let (took, status) = (since(began), mesh.status(node).await?);
    ensure!(is_empty(&status, name), "the drain ended early: {:?}", places(&status));

    mesh.node_mut(node)?.stop().await?;
    mesh.node_mut(node)?.start(None)?;
    mesh.node_mut(node)?.wait_until_up().await?;
    settled(mesh, |it| is_empty(it, name)).await?;
    mesh.nodes()[node].run(&["node", "undrain", name]).await?;
    settled(mesh, |it| places(it) == home).await?;

    let mut requests = 0;
    for (service, clients) in clients {
        let history = clients.stop().await;
        let totals = history.totals();
        ensure!(totals.refused + totals.unknown == 0, "{service} failed: {:?}", history.reasons());
        ensure!(totals.acknowledged > 10, "{service} got only {} requests", totals.acknowledged);
        requests += totals.acknowledged;
        written.entry(service).or_default().extend(history.acknowledged());
    }
    say(&format!("drain: {name} was empty after {took} ms; none of {requests} requests failed"));
    Ok(())
}

/// The drain continues without its command, whether the services fail over or are moved.
async fn kill_during_drain(mesh: &mut Mesh, victim: usize) -> Result<()> {
    // Writes that no replica has would be kept in a branch, which this test does not read.
    let is_replicated =
        |it: &Status| it.volumes.iter().all(|it| it.replicas.iter().all(|it| it.acked));
    for service in &SERVICES[..6] {
        mesh.nodes()[1].run(&["snapshot", "create", service]).await?;
    }
    settled(mesh, is_replicated).await?;
    let (nodes, availability) = (vec![NODES[0].0.to_owned()], Availability::Drained);
    let request = MarkRequest { nodes, availability, dry_run: false, partial: false, within_ms: 0 };
    let begun = mesh.nodes()[1].client().placement(&PlacementRequest::Mark(request), |_| {}).await;
    ensure!(begun.is_err_and(|it| it.message.starts_with("the drain is not finished")));
    let has_begun = |it: &Status| !it.operations.is_empty() || is_empty(it, NODES[0].0);
    mesh.until(0, PATIENCE, "a move is under way", has_begun).await?;
    mesh.node_mut(victim)?.kill().await?;
    mesh.node_mut(victim)?.start(None)?;
    mesh.node_mut(victim)?.wait_until_up().await?;
    settled(mesh, |it| is_empty(it, NODES[0].0)).await.map(drop)
}

/// Services that were moved by hand do not return after a drain, until `rebalance` moves some.
async fn rebalance(mesh: &Mesh) -> Result<()> {
    let (at, status) = (&mesh.nodes()[1], mesh.status(1).await?);
    for (service, node) in places(&status).iter().filter(|(name, _)| name != "web") {
        let other = if node == NODES[1].0 { NODES[2].0 } else { NODES[1].0 };
        at.run(&["move", service, "--to", other]).await?;
    }
    at.run(&["node", "undrain", NODES[0].0]).await?;
    let before = places(&settled(mesh, |_| true).await?);
    let plan = at.run(&["rebalance", "--dry-run"]).await?;
    ensure!(
        plan.contains("volumes with services, eu-1 of 0")
            && plan.contains("eu-1 2, eu-2 2, eu-3 2"),
        "{plan}\n{before:?}"
    );
    at.run(&["rebalance"]).await?;
    let is_even = |status: &Status| {
        NODES
            .iter()
            .all(|(node, _)| places(status).iter().filter(|(_, on)| on == node).count() == 3)
    };
    settled(mesh, is_even).await.map(drop)
}
