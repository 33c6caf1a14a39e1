//! `flocker recover`, and what the removed nodes do when they return.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use flocker::api::Status;
use flocker_chaos::harness::mesh::{HOST, Mesh, PATIENCE, live, running_on};
use flocker_chaos::workload::http::HttpClient;

const NODES: [(&str, &str); 3] = [("eu-1", "eu"), ("eu-2", "eu"), ("us-1", "us")];
const PAIR: [usize; 2] = [0, 1];
const SURVIVOR: usize = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_node_recovers_and_the_removed_pair_stops_when_it_reaches_that_node() {
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = majority_lost(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sides_that_removed_each_other_stay_two_clusters() {
    let mut mesh = Mesh::start(&NODES[..2]).await.expect("a mesh");
    if let Err(error) = mutual_removal(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn start(mesh: &mut Mesh, node: usize) -> Result<()> {
    mesh.node_mut(node)?.start(None)?;
    mesh.node_mut(node)?.wait_until_up().await.map(drop)
}

async fn write(mesh: &Mesh, node: usize) -> Result<()> {
    mesh.until(node, PATIENCE, "the service runs", |status| running_on(status).is_some()).await?;
    let posted = HttpClient::new(mesh.nodes()[node].http(), HOST).post("row", PATIENCE).await;
    posted.map(drop).map_err(|why| anyhow!("node {node} takes no write: {why}"))
}

fn has_stopped(status: &Status) -> bool {
    status.attention.iter().any(|entry| entry.text.contains("was removed from the cluster"))
        && status.services.iter().all(|service| service.pid.is_none())
}

async fn majority_lost(mesh: &mut Mesh) -> Result<()> {
    mesh.nodes()[0].run(&["volume", "create", "old"]).await?;
    mesh.deploy(Duration::from_millis(500)).await?;
    mesh.nodes()[0].run(&["volume", "rm", "old", "--yes"]).await?;
    mesh.until(SURVIVOR, PATIENCE, "it is in the trash", |status| status.trash.len() == 1).await?;
    for node in PAIR {
        mesh.node_mut(node)?.kill().await?;
    }
    let advises = |status: &Status| {
        let mut commands = status.attention.iter().filter_map(|entry| entry.command.as_deref());
        live(status) == 1 && commands.any(|command| command.starts_with("flocker recover"))
    };
    mesh.until(SURVIVOR, PATIENCE, "status names the command", advises).await?;
    let survivor = &mesh.nodes()[SURVIVOR];
    for refused in
        ["recover", "recover -y", "recover -y --gone eu-1", "recover -y --gone eu-1,eu-2,us-1"]
    {
        ensure!(survivor.run(&Vec::from_iter(refused.split(' '))).await.is_err(), "{refused}");
    }
    let plan = survivor.run(&["recover", "--dry-run"]).await?;
    ensure!(plan.contains("volume data: ") && plan.contains("node eu-2: is removed"), "{plan}");
    for expected in ["Recovered", "Nothing to recover"] {
        let said = survivor.run(&["recover", "--gone", "eu-1,eu-2", "--yes"]).await?;
        ensure!(said.contains(expected), "{said}");
    }
    write(mesh, SURVIVOR).await?;
    survivor.run(&["volume", "undelete", "old"]).await?;
    mesh.until(SURVIVOR, PATIENCE, "it is out of the trash", |status| status.trash.is_empty())
        .await?;

    // The pair has a quorum of the old voters, and is a working cluster until it meets the survivor.
    mesh.node_mut(SURVIVOR)?.stop().await?;
    for node in PAIR {
        start(mesh, node).await?;
    }
    write(mesh, 0).await?;
    start(mesh, SURVIVOR).await?;
    for node in PAIR {
        mesh.until(node, PATIENCE, "the removed node stops", has_stopped).await?;
    }
    write(mesh, SURVIVOR).await?;
    mesh.judge_logs()?;
    mesh.stop().await
}

async fn mutual_removal(mesh: &mut Mesh) -> Result<()> {
    mesh.deploy(Duration::from_millis(500)).await?;
    for (side, other) in [(0, 1), (1, 0)] {
        mesh.node_mut(other)?.stop().await?;
        if !mesh.nodes()[side].is_started() {
            start(mesh, side).await?;
        }
        mesh.until(side, PATIENCE, "it is alone", |status| live(status) == 1).await?;
        mesh.nodes()[side].run(&["recover", "--gone", NODES[other].0, "--yes"]).await?;
    }
    start(mesh, 0).await?;
    for side in PAIR {
        write(mesh, side).await?;
        let status = mesh.status(side).await?;
        ensure!(
            status.nodes.len() == 1 && running_on(&status) == Some(NODES[side].0),
            "{status:?}"
        );
    }
    mesh.judge_logs()?;
    mesh.stop().await
}
