//! Services without volumes: four instances on three nodes take turns, are replaced under load, lose a node, and run
//! on while an agent restarts. Then a set of three with a volume each.
//!
//! Promised: each instance of a region gets its share of that region's requests; a new definition fails none; of those under way when a
//! node dies no more fail than there were on it, which is one a client at most; an agent's restart ends no instance.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use flocker::api::{ServiceState, ServiceStatus, Status};
use flocker_base::{Clock as _, SystemClock};
use flocker_chaos::harness::mesh::{HOST, Mesh, PATIENCE, since};
use flocker_chaos::harness::processes;
use flocker_chaos::say;
use flocker_chaos::workload::clients::{Clients, Load};
use flocker_chaos::workload::history::History;
use flocker_chaos::workload::http::HttpClient;

const NODES: [(&str, &str); 3] = [("eu-1", "eu"), ("eu-2", "eu"), ("us-1", "us")];
const INSTANCES: usize = 4;
const CLIENTS: usize = 2;
/// Time under load.
const WHILE: Duration = Duration::from_secs(2);
/// Fewer requests say nothing.
const ENOUGH: usize = 100;
/// What an instance may get more or less than its share, of a hundred requests.
const UNEVEN: usize = 3;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn instances_take_turns_and_are_replaced_without_a_failed_request() {
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = many(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_members_of_a_set_have_a_volume_and_an_address_each() {
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = set(&mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn many(mesh: &mut Mesh) -> Result<()> {
    deploy(mesh, "one").await?;
    let status = settled(mesh, &[0, 1, 2], |_| true).await?;
    let nodes: BTreeSet<_> = web(&status)?.instances.iter().map(|i| i.node.as_str()).collect();
    ensure!(nodes.len() == NODES.len(), "the instances are on {nodes:?} alone");
    turns(mesh, &status).await?;
    let status = replace(mesh, &status).await?;
    let victim = kill(mesh, &status).await?;
    mesh.node_mut(victim)?.start(None)?;
    mesh.node_mut(victim)?.wait_until_up().await?;
    let back = |s: &ServiceStatus| s.instances.iter().any(|i| i.node.as_str() == NODES[victim].0);
    let status = settled(mesh, &[0, 1, 2], back).await?;
    restart(mesh, &status).await?;
    mesh.judge_logs()
}

async fn deploy(mesh: &Mesh, version: &str) -> Result<()> {
    deploy_command(mesh, version, "tally").await
}

async fn deploy_command(mesh: &Mesh, version: &str, subcommand: &str) -> Result<()> {
    let binary = mesh.binary().display().to_string();
    let text = format!(
        "services:
  web:
    command: [{binary:?}, {subcommand}]
    environment: {{VERSION: {version:?}}}
    deploy: {{replicas: {INSTANCES}}}
    x-flocker: {{health: /healthz, routes: ['http://{HOST}']}}
"
    );
    mesh.deploy_text(0, &text).await.map(drop)
}

fn web(status: &Status) -> Result<&ServiceStatus> {
    status.services.iter().find(|s| s.name.as_str() == "web").context("there is no service web")
}

fn pids(status: &Status) -> Result<BTreeSet<u32>> {
    Ok(web(status)?.instances.iter().filter_map(|i| i.pid).collect())
}

/// Waits until these nodes see as many instances as there are to be, all of them serving, and no other.
async fn settled(
    mesh: &Mesh,
    nodes: &[usize],
    also: impl Fn(&ServiceStatus) -> bool,
) -> Result<Status> {
    let serve = |s: &Status| {
        web(s).is_ok_and(|web| {
            let runs = web.instances.iter().filter(|i| i.state == ServiceState::Running).count();
            (runs, web.instances.len()) == (INSTANCES, INSTANCES) && also(web)
        })
    };
    let mut seen = Err(anyhow!("no node is asked"));
    for node in nodes {
        seen = Ok(mesh.until(*node, PATIENCE, "all instances serve", serve).await?);
    }
    seen
}

fn load(mesh: &Mesh, nodes: &[usize], tag: &str) -> Clients {
    let nodes = nodes.iter().map(|node| &mesh.nodes()[*node]);
    let targets: Vec<_> = nodes.map(|n| (n.name().to_owned(), n.http())).collect();
    let load = Load { host: HOST, clients: CLIENTS, pace: Duration::from_millis(2) };
    Clients::start(&targets, load, tag)
}

/// For so long, and until there were enough requests to say something.
async fn under_load(clients: &Clients, span: Duration) {
    tokio::time::sleep(span).await;
    let (history, began) = (clients.history(), SystemClock.boot());
    while history.totals().acknowledged <= ENOUGH && SystemClock.boot() < began + PATIENCE {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

fn none_failed(history: &History, when: &str) -> Result<usize> {
    let totals = history.totals();
    let failed = totals.refused + totals.unknown;
    ensure!(failed == 0, "{failed} requests failed {when}: {:?}", history.reasons());
    ensure!(totals.acknowledged > ENOUGH, "only {} requests {when}", totals.acknowledged);
    Ok(totals.acknowledged)
}

/// The instances in `eu` share the requests through its nodes, and those elsewhere get none.
async fn turns(mesh: &Mesh, status: &Status) -> Result<()> {
    let clients = load(mesh, &[0, 1], "turns");
    under_load(&clients, WHILE).await;
    let all = none_failed(&clients.stop().await, "in quiet times")?;
    let mut counts = BTreeMap::new();
    for instance in &web(status)?.instances {
        let at = instance.address.context("an instance without an address")?;
        let answer = HttpClient::new(at, HOST).get("/entries", PATIENCE).await;
        let lines = answer.map_err(|failure| anyhow!("{at} does not answer: {failure}"))?;
        let count = lines.iter().filter(|byte| **byte == b'\n').count();
        counts.insert(format!("{} {at}", instance.node), count);
    }
    ensure!(counts.values().sum::<usize>() == all, "{all} were sent, and got {counts:?}");
    counts.retain(|instance, _| instance.starts_with("eu-"));
    ensure!(counts.values().sum::<usize>() == all, "of {all}, eu got only {counts:?}");
    let share = all / counts.len();
    let off = counts.values().map(|count| count.abs_diff(share)).max().unwrap_or(all);
    ensure!(off * 100 <= all * UNEVEN, "not in turns: {counts:?}");
    say(&format!("instances: {all} requests, an instance got {:?}", counts.values()));
    Ok(())
}

/// A changed definition replaces all instances under load.
async fn replace(mesh: &Mesh, before: &Status) -> Result<Status> {
    let former = pids(before)?;
    let clients = load(mesh, &[0, 1, 2], "replace");
    // What ends at once replaces nothing, however often it is tried.
    deploy_command(mesh, "none", "no-such-command").await?;
    tokio::time::sleep(WHILE).await;
    let status = mesh.status(0).await?;
    ensure!(former.is_subset(&pids(&status)?), "a definition that does not work ended instances");
    let began = SystemClock.boot();
    deploy(mesh, "two").await?;
    let all_new = |web: &ServiceStatus| {
        web.instances.iter().all(|i| i.pid.is_some_and(|pid| !former.contains(&pid)))
    };
    let status = settled(mesh, &[0, 1, 2], all_new).await?;
    let took = since(began);
    under_load(&clients, WHILE / 4).await;
    let all = none_failed(&clients.stop().await, "while instances were replaced")?;
    say(&format!("instances: {INSTANCES} replaced in {took} ms, {all} requests, none failed"));
    Ok(status)
}

/// A node dies with its agent and its instances. Answers which.
async fn kill(mesh: &mut Mesh, status: &Status) -> Result<usize> {
    let instances = &web(status)?.instances;
    let victim = mesh.number_of(instances.last().context("no instance")?.node.as_str())?;
    let there = instances.iter().filter(|i| i.node.as_str() == NODES[victim].0);
    let there: Vec<u32> = there.filter_map(|i| i.pid).collect();
    let left: Vec<usize> = (0..NODES.len()).filter(|node| *node != victim).collect();
    let clients = load(mesh, &left, "kill");
    tokio::time::sleep(WHILE / 4).await;
    let killed = mesh.node_mut(victim)?.kill().await?;
    for pid in &there {
        processes::kill_group(*pid)?;
    }
    settled(mesh, &left, |_| true).await?;
    let took = since(killed);
    tokio::time::sleep(WHILE / 4).await;
    let history = clients.stop().await;
    let totals = history.totals();
    let (failed, most) = (totals.refused + totals.unknown, left.len() * CLIENTS);
    ensure!(
        failed <= most,
        "{failed} requests failed, and {most} clients had one under way at most: {:?}",
        history.reasons()
    );
    say(&format!(
        "instances: a node with {} of them died; {failed} of {} requests failed, {most} were under way at \
         most; {INSTANCES} serve again after {took} ms",
        there.len(),
        totals.acknowledged + failed,
    ));
    Ok(victim)
}

/// An agent that is killed and started again finds its instances, and leaves them as they are. Those of other nodes
/// may change: its peers start replacements if they suspect it before it is back.
async fn restart(mesh: &mut Mesh, status: &Status) -> Result<()> {
    let name = &web(status)?.instances[0].node;
    let own = |web: &ServiceStatus| -> BTreeSet<Option<u32>> {
        web.instances.iter().filter(|i| i.node == *name).map(|i| i.pid).collect()
    };
    let (before, node) = (own(web(status)?), mesh.number_of(name.as_str())?);
    mesh.node_mut(node)?.kill().await?;
    mesh.node_mut(node)?.start(None)?;
    mesh.node_mut(node)?.wait_until_up().await?;
    settled(mesh, &[0, 1, 2], |web| own(web) == before).await?;
    let clients = load(mesh, &[0, 1, 2], "restart");
    under_load(&clients, WHILE / 4).await;
    let all = none_failed(&clients.stop().await, "after an agent's restart")?;
    say(&format!("instances: an agent restarted, all run on; {all} requests, none failed"));
    Ok(())
}

async fn set(mesh: &Mesh) -> Result<()> {
    let binary = mesh.binary().display().to_string();
    let text = |instances: usize| {
        format!(
            "services:
  db:
    command: [{binary:?}, tally]
    volumes: ['data:/data']
    x-flocker: {{instances: {instances}, health: /healthz, routes: ['http://{HOST}']}}
volumes:
  data: {{x-flocker: {{replicas: 0, remote-replicas: 0}}}}
"
        )
    };
    mesh.deploy_text(0, &text(3)).await?;
    let run = |members: usize| {
        move |s: &Status| {
            s.services.len() == members
                && s.services.iter().all(|s| s.state == ServiceState::Running)
        }
    };
    let status = mesh.until(0, PATIENCE, "three members run", run(3)).await?;
    let nodes: BTreeSet<_> = status.services.iter().filter_map(|s| s.node.as_ref()).collect();
    ensure!(nodes.len() == 3, "the members are on {nodes:?} alone");
    let at = mesh.nodes()[2].http();
    let write = async |member: usize, line: &str| {
        let mut client = HttpClient::new(at, &format!("db-{member}.{HOST}"));
        let answer = client.post(line, PATIENCE).await;
        answer.map_err(|failure| anyhow!("db-{member} did not take '{line}': {failure}"))
    };
    for (member, lines) in [(1, 1), (2, 2), (3, 3)] {
        for line in 1..=lines {
            let answer = write(member, &format!("line {line}")).await?;
            let count = format!("{{\"count\":{line}}}");
            ensure!(answer == count, "db-{member} has other lines than its own: {answer:?}");
        }
    }
    let reply = mesh.deploy_text(1, &text(1)).await?;
    ensure!(reply.warnings.iter().any(|w| w.contains("data-3 is kept")), "{:?}", reply.warnings);
    let status = mesh.until(0, PATIENCE, "one member is left", run(1)).await?;
    ensure!(status.volumes.len() == 3, "volumes went with the members");
    mesh.deploy_text(0, &text(3)).await?;
    mesh.until(2, PATIENCE, "three members run again", run(3)).await?;
    let answer = write(3, "line 4").await?;
    ensure!(answer == "{\"count\":4}", "db-3 has lost its volume: {answer:?}");
    mesh.judge_logs()
}
