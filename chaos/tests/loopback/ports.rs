//! A service with a port of its own: reached through every node in its own protocol, before and after
//! a move, and a port that something else has on one node is reported and taken once it is free.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker::api::{Destination, MoveRequest};
use flocker_base::{Clock as _, Name, SystemClock};
use flocker_chaos::harness::log::Mark;
use flocker_chaos::harness::mesh::{Mesh, PATIENCE, running_on, settled, since};
use flocker_chaos::harness::node::Node;
use flocker_chaos::millis;
use flocker_chaos::workload::http::HttpClient;
use tokio::net::TcpListener;

const NODES: [(&str, &str); 3] = [("eu-1", "eu"), ("eu-2", "eu"), ("us-1", "us")];
/// Not the proxy's: no `Host` leads anywhere here.
const PORT: u16 = 15_432;
/// What a person adds by hand, and the name that it goes by.
const ROUTE: &str = "http://second.chaos";
const HOST: &str = "second.chaos";
/// Where a node is told to offer its figures.
const METRICS_PORT: u16 = 19_464;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_port_leads_to_its_service_from_every_node() {
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = all(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn all(mesh: &mut Mesh) -> Result<()> {
    let hosts: Vec<_> = mesh.nodes().iter().map(|node| node.http().ip()).collect();
    let at = |node: usize| SocketAddr::new(hosts[node], PORT);
    let other = TcpListener::bind(at(1)).await.context("the port is free on no node")?;
    let binary = mesh.binary().display().to_string();
    let text = format!(
        "services:
  tally:
    command: [{binary:?}, tally]
    volumes: ['data:/data']
    x-flocker: {{routes: ['tcp://:{PORT}']}}
volumes:
  data: {{x-flocker: {{snapshot-every: 500ms}}}}
"
    );
    mesh.deploy_text(0, &text).await?;
    let blocked = |s: &flocker::api::Status| {
        settled(s, NODES.len()) && s.attention.iter().any(|a| a.text.contains(&PORT.to_string()))
    };
    mesh.until(0, PATIENCE, "the port that is taken is reported", blocked).await?;
    drop(other);
    let free = |s: &flocker::api::Status| settled(s, NODES.len()) && s.attention.is_empty();
    let status = mesh.until(0, PATIENCE, "nothing needs a person any more", free).await?;
    for node in 0..NODES.len() {
        write(at(node), &format!("before, through {node}")).await?;
    }
    let host = running_on(&status).context("the service runs")?;
    let target = if host == "eu-1" { "eu-2" } else { "eu-1" };
    let to = Destination::Node(Name::new(target)?);
    let request = MoveRequest { service: Name::new("tally")?, to };
    let found = mesh.nodes()[2].client().forecast(&request).await.context("no forecast")?;
    ensure!(found.start_ms.is_some(), "its start is not told: {found:?}");
    ensure!(found.has_copy && found.from.as_str() == host, "it would go otherwise: {found:?}");
    // On a busy machine the snapshot may take too long to be told of.
    let (began, dry_run) = (SystemClock.boot(), ["move", "tally", "--to", target, "--dry-run"]);
    while !mesh.nodes()[2].run(&dry_run).await?.contains("total: about") {
        ensure!(since(began) < millis(PATIENCE), "the pause is never added up");
    }
    ensure!(running_on(&mesh.status(2).await?) == Some(host), "a dry run has moved it");
    mesh.nodes()[0].client().move_service(&request, |_| {}).await.context("the move failed")?;
    for node in 0..NODES.len() {
        write(at(node), &format!("after, through {node}")).await?;
    }
    let lines = HttpClient::new(at(2), "nobody").get("/", PATIENCE).await;
    let lines = lines.map_err(|failure| anyhow::anyhow!("no count: {failure}"))?;
    let lines = String::from_utf8_lossy(&lines).into_owned();
    ensure!(lines.contains("\"count\":6"), "six lines were written, the service says {lines}");
    let shown = mesh.nodes()[0].run(&["volume", "show", "data"]).await?;
    ensure!(shown.contains("not replicated: file flags"), "no word of what a move drops: {shown}");
    by_hand(mesh).await?;
    mesh.judge_logs()
}

/// A route that a person adds leads there through every node, until it is removed; and a node that is asked to tell
/// of requests, and to count them, does.
async fn by_hand(mesh: &mut Mesh) -> Result<()> {
    mesh.nodes()[0].run(&["route", "add", ROUTE, "tally"]).await?;
    let listed = mesh.nodes()[0].run(&["route", "ls"]).await?;
    ensure!(listed.contains(ROUTE), "it is not listed: {listed}");
    let last = mesh.node_mut(2)?;
    last.stop().await?;
    last.set_environment(vec![("FLOCKER_LOG".to_owned(), "info,access=debug".into())]);
    let metrics = SocketAddr::new(last.http().ip(), METRICS_PORT);
    last.set_options(vec!["--metrics".into(), metrics.to_string().into()]);
    last.start(None)?;
    last.wait_until_up().await?;
    for leads in [true, false] {
        for node in mesh.nodes() {
            let mut client = HttpClient::new(node.http(), HOST);
            let began = SystemClock.boot();
            while client.get("/healthz", PATIENCE).await.is_ok() != leads {
                ensure!(
                    since(began) < millis(PATIENCE),
                    "{} never learns it: {leads}",
                    node.name()
                );
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
        if leads {
            requests_are_counted(&mesh.nodes()[2], metrics).await?;
            mesh.nodes()[0].run(&["route", "rm", ROUTE]).await?;
        }
    }
    let log = mesh.nodes()[2].log().since(Mark::START)?;
    let told = |line: &&str| line.contains("access") && line.contains("/healthz");
    let line = log.lines().filter(told).find(|line| line.contains("status=200"));
    line.context("no line tells of a request that was answered").map(drop)
}

/// Requests that come by the route show in what a node tells its monitoring.
async fn requests_are_counted(node: &Node, metrics: SocketAddr) -> Result<()> {
    let before = counted(metrics, 0).await?;
    let mut client = HttpClient::new(node.http(), HOST);
    for _ in 0..3 {
        let answered = client.get("/healthz", PATIENCE).await;
        answered.map_err(|failure| anyhow::anyhow!("{ROUTE} leads nowhere: {failure}"))?;
    }
    counted(metrics, before + 3).await.map(drop)
}

/// How many requests came by the route, once these are so many at least.
async fn counted(metrics: SocketAddr, least: u64) -> Result<u64> {
    let figure = format!("flocker_requests_total{{route=\"{ROUTE}\",");
    let began = SystemClock.boot();
    loop {
        let got = HttpClient::new(metrics, "nobody").get("/metrics", PATIENCE).await;
        let text =
            got.map_or_else(|why| why.to_string(), |it| String::from_utf8_lossy(&it).into_owned());
        let line = text.lines().find(|line| line.starts_with(&figure));
        let count = line.and_then(|line| line.rsplit_once(' ')?.1.parse::<u64>().ok());
        if let Some(count) = count.filter(|count| *count >= least) {
            return Ok(count);
        }
        ensure!(since(began) < millis(PATIENCE), "{ROUTE} never has {least} requests: {text}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn write(at: SocketAddr, line: &str) -> Result<()> {
    let written = HttpClient::new(at, "nobody").post(line, PATIENCE).await;
    written.map_err(|failure| anyhow::anyhow!("{at} did not take '{line}': {failure}"))?;
    Ok(())
}
