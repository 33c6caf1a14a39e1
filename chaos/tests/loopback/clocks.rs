//! One agent's wall clock steps. Status reports it, no lease moves, and edits reach every node during
//! the step and after it.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker::api::Status;
use flocker_chaos::harness::clock_skew;
use flocker_chaos::harness::mesh::{Mesh, PATIENCE, settled};

const NODES: [(&str, &str); 3] = [("eu-1", "eu"), ("eu-2", "eu"), ("us-1", "us")];
const DAY_SECS: i64 = 24 * 3600;
/// The agent whose clock is wrong.
const WRONG: usize = 0;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wrong_clock_blocks_no_edit() {
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = all(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn all(mesh: &mut Mesh) -> Result<()> {
    let link = mesh.folder().join("clock-offset");
    let set_clock = |offset: i64| std::os::unix::fs::symlink(offset.to_string(), &link);
    let variables = vec![
        ("LD_PRELOAD".to_owned(), clock_skew::library(mesh.folder())?.into()),
        (clock_skew::OFFSET_LINK.to_owned(), link.clone().into()),
    ];
    // A start under this clock replaces the node's certificate with one that its peers refuse.
    set_clock(3650 * DAY_SECS)?;
    let node = mesh.node_mut(WRONG)?;
    node.stop().await?;
    node.set_environment(variables);
    node.start(None)?;
    node.wait_until_up().await?;
    node.run(&["node", "label", "eu-1", "rack=7"]).await?;
    std::fs::remove_file(&link)?;
    let all_report =
        |status: &Status| status.nodes.len() == NODES.len() && status.oldest_fact_ms.is_some();
    mesh.until(WRONG, PATIENCE, "it is back", all_report).await?;
    mesh.deploy(Duration::from_millis(500)).await?;
    ensure!(mesh.master(1).await? == WRONG, "the edits would not be made by the wrong clock");

    let epoch = mesh.status(1).await?.volumes[0].epoch;
    for (offset, relation) in [(DAY_SECS, "minute ahead"), (-30 * DAY_SECS, "minute behind")] {
        let is_reported =
            |status: &Status| status.attention.iter().any(|entry| entry.text.contains(relation));
        set_clock(offset)?;
        mesh.until(1, PATIENCE, "the clock is reported", is_reported).await?;
        edit(mesh, 600).await.with_context(|| format!("{offset} s off"))?;
        std::fs::remove_file(&link)?;
        mesh.until(1, PATIENCE, "the report ends", |status| {
            all_report(status) && !is_reported(status)
        })
        .await?;
        edit(mesh, 700).await.with_context(|| format!("after {offset} s off"))?;
    }
    ensure!(mesh.status(1).await?.volumes[0].epoch == epoch, "the lease has moved");
    let labels = mesh.nodes()[1].client().node("eu-1").await?.node.labels;
    ensure!(labels.contains_key("rack"), "an edit from ten years ahead is missing");
    mesh.judge_logs()?;
    mesh.stop().await
}

/// Changes the snapshot interval through another node, and waits until all nodes have it.
async fn edit(mesh: &Mesh, millis: u64) -> Result<()> {
    mesh.deploy_at(1, Duration::from_millis(millis)).await?;
    for node in 0..NODES.len() {
        let has_it = |status: &Status| {
            settled(status, NODES.len()) && status.volumes[0].snapshot_every_ms == millis
        };
        mesh.until(node, PATIENCE, "the edit arrives", has_it).await?;
    }
    Ok(())
}
