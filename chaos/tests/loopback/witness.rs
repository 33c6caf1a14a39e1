//! Two nodes and a witness, which has no copy: the volume fails over by itself. The witness serves
//! requests all the while, becomes a full node when it is started without its flag, and is not made a
//! witness again while it holds a copy.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use flocker::api::Status;
use flocker_base::{Clock as _, SystemClock};
use flocker_chaos::harness::binary;
use flocker_chaos::harness::loopback::Network;
use flocker_chaos::harness::mesh::{HOST, Mesh, PATIENCE, running_on, settled, since};
use flocker_chaos::harness::node::Node;
use flocker_chaos::harness::processes;
use flocker_chaos::say;
use flocker_chaos::workload::http::HttpClient;

const NODES: [(&str, &str); 3] = [("eu-1", "eu"), ("eu-2", "eu"), ("us-1", "us")];
const WITNESS: usize = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_and_a_witness_fail_over_by_themselves() {
    let network = Network::claim(3).expect("addresses");
    let mut mesh = start(&network).await.expect("a mesh");
    if let Err(error) = all(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn start(network: &Network) -> Result<Mesh> {
    let folder = tempfile::Builder::new().prefix("flocker-chaos-").tempdir()?;
    let binary = binary::flocker()?;
    let node = |((name, region), host)| {
        let mut node = Node::new(name, region, network.address(host), folder.path(), &binary);
        if usize::from(host) == WITNESS + 1 {
            node.set_options(vec!["--witness".into()]);
        }
        node
    };
    let nodes = NODES.into_iter().zip(1..).map(node).collect();
    Mesh::of_nodes(nodes, folder, binary).await
}

async fn all(mesh: &mut Mesh) -> Result<()> {
    // The manifest asks for a copy in another region, too: the witness is not taken for it.
    mesh.deploy_at(0, Duration::from_millis(500)).await?;
    let well = |s: &Status| {
        let votes = s.volumes.iter().all(|v| v.voters.len() == NODES.len() && v.can_fail_over);
        settled(s, NODES.len() - 1) && votes
    };
    for node in 0..NODES.len() {
        let status = mesh.until(node, PATIENCE, "two copies and three votes", well).await?;
        let witnesses = status.nodes.iter().filter(|n| n.witness).map(|n| n.name.as_str());
        ensure!(witnesses.eq([NODES[WITNESS].0]), "{:?}", status.nodes);
    }
    write(mesh, "before").await?;
    let status = mesh.until(WITNESS, PATIENCE, "it is replicated", well).await?;
    let gone = mesh.number_of(running_on(&status).context("the service runs")?)?;
    let pid = mesh.status(gone).await?.services.first().and_then(|s| s.pid);
    let died = mesh.node_mut(gone)?.kill().await?;
    processes::kill_group(pid.context("the service has a process")?)?;
    let other = NODES[1 - gone].0;
    let leads = |s: &Status| running_on(s) == Some(other);
    mesh.until(WITNESS, PATIENCE, "the other leads", leads).await?;
    write(mesh, "after").await?;
    say(&format!("witness: the other of two nodes led and wrote {} ms after", since(died)));
    ensure!(copies(mesh)? == 0, "the witness has a copy");
    mesh.node_mut(gone)?.start(None)?;
    mesh.node_mut(gone)?.wait_until_up().await?;
    mesh.until(WITNESS, PATIENCE, "all is well again", well).await?;
    changes(mesh).await?;
    mesh.judge_logs()?;
    mesh.stop().await
}

/// Writes through the witness, which has to forward it.
async fn write(mesh: &Mesh, line: &str) -> Result<()> {
    let mut client = HttpClient::new(mesh.nodes()[WITNESS].http(), HOST);
    let posted = client.post(line, PATIENCE).await;
    posted.map(drop).map_err(|why| anyhow::anyhow!("{line} is not taken: {why}"))
}

fn copies(mesh: &Mesh) -> Result<usize> {
    let folder = mesh.nodes()[WITNESS].state_dir().join("volumes").join("volumes");
    if folder.exists() { Ok(std::fs::read_dir(folder)?.count()) } else { Ok(0) }
}

/// It becomes a full node, is given the copy that was missing, and must not go back.
async fn changes(mesh: &mut Mesh) -> Result<()> {
    let node = mesh.node_mut(WITNESS)?;
    node.stop().await?;
    node.set_options(Vec::new());
    node.start(None)?;
    node.wait_until_up().await?;
    let full = |s: &Status| settled(s, NODES.len()) && s.nodes.iter().all(|n| !n.witness);
    mesh.until(0, PATIENCE, "it is a full node with a copy", full).await?;
    let node = mesh.node_mut(WITNESS)?;
    node.stop().await?;
    node.set_options(vec!["--witness".into()]);
    let before = node.log().mark();
    node.start(None)?;
    let began = SystemClock.boot();
    let Err(refused) = node.wait_until_up().await else { bail!("a witness with a copy") };
    let said = node.log().since(before)?;
    ensure!(
        said.contains("cannot become a witness") && said.contains("start it without --witness"),
        "{refused:#} after {} ms: {said}",
        since(began)
    );
    node.set_options(Vec::new());
    node.revive().await?;
    mesh.until(0, PATIENCE, "nothing was changed", full).await.map(drop)
}
