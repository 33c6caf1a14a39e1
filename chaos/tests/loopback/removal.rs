//! Nodes that are removed from the cluster, as real processes over real sockets: one while it lives
//! and is a volume's master, one while it is down and comes back. It is refused everywhere, stops its
//! services, erases its secrets, keeps its data, can't come back as itself, and can as a new node, with a token for
//! exactly one that another node must not redeem.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use flocker::api::{
    ErrorCode, EventQuery, ExportRequest, NodeList, NodeRemove, NodeState, Severity, Status,
    TokenCreate, TokenState, VolumeEdit, VolumeReply, VolumeRequest,
};
use flocker_base::{Clock as _, Name, SystemClock};
use flocker_chaos::harness::mesh::{Mesh, PATIENCE, VOLUME, live, running_on, since};
use flocker_chaos::say;
use flocker_gossip::identity::NodeIdentity;
use flocker_quic::{Endpoint, EndpointConfig, REMOVED};

use crate::secrets::nowhere_in;

const NODES: [(&str, &str); 3] = [("eu-1", "eu"), ("eu-2", "eu"), ("us-1", "us")];
const EU_2: usize = 1;
const US_1: usize = 2;
const HOUR: u64 = 3_600_000;
/// The value of a service's variable.
const PASSWORD: &str = "correct-horse-battery";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_is_refused_stops_and_joins_as_new() {
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = all(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn all(mesh: &mut Mesh) -> Result<()> {
    mesh.deploy(Duration::from_millis(500)).await?;
    add_private_value(mesh).await?;
    while_it_lives_and_is_master(mesh).await?;
    back_as_new(mesh).await?;
    while_it_is_down(mesh).await?;
    mesh.judge_logs()
}

/// Adds a service with a variable, names a snapshot, and waits until every map has both.
async fn add_private_value(mesh: &Mesh) -> Result<()> {
    let file = format!(
        "services:
  waiter:
    command: [sleep, '9999']
    environment: {{ANY: {PASSWORD}}}
    x-flocker: {{engine: process}}
"
    );
    let deployment = flocker::manifest::parse("chaos", file.as_bytes(), &|_| None)
        .map_err(|fault| anyhow::anyhow!("{fault:?}"))?;
    let client = mesh.nodes()[0].client();
    client.deploy(deployment).await?;
    let volume = Name::new(VOLUME)?;
    let naming = VolumeEdit::NameSnapshot { volume, snapshot: None, name: "monday".to_owned() };
    client.edit_volume(&naming, |_| {}).await?;
    let began = SystemClock.boot();
    for (at, node) in mesh.nodes().iter().enumerate() {
        while nowhere_in(&node.state_dir(), PASSWORD.as_bytes()).is_ok()
            || !has_named_snapshot(mesh, at).await?
        {
            ensure!(since(began) < flocker_chaos::millis(PATIENCE), "{} lacks them", node.name());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}

async fn has_named_snapshot(mesh: &Mesh, at: usize) -> Result<bool> {
    let request = VolumeRequest::Snapshots { volume: Name::new(VOLUME)?, most: 1000 };
    let reply = mesh.nodes()[at].client().volume(&request, |_| {}).await?;
    let VolumeReply::Snapshots(list) = reply else { bail!("{reply:?}") };
    let is_there = |nodes: &[Name]| nodes.iter().any(|it| it.as_str() == mesh.nodes()[at].name());
    let mut own = list.snapshots.iter().filter(|snapshot| is_there(&snapshot.nodes));
    Ok(own.any(|snapshot| snapshot.labels.iter().any(|label| label == "monday")))
}

fn identity(mesh: &Mesh, at: usize) -> Result<NodeIdentity> {
    NodeIdentity::load(&mesh.nodes()[at].state_dir())?.context("it has no identity")
}

/// Waits until the node says that it has erased its secrets, and checks that and its volume.
async fn has_erased(mesh: &Mesh, gone: usize, former: &NodeIdentity) -> Result<()> {
    mesh.until(gone, PATIENCE, "the removed node has erased its secrets", |status| {
        says_removed(status) && status.attention[0].text.contains("variables are erased")
    })
    .await?;
    let node = &mesh.nodes()[gone];
    nowhere_in(&node.state_dir(), former.authority().key_der())?;
    nowhere_in(&node.state_dir(), PASSWORD.as_bytes())?;
    let directory = tempfile::tempdir()?;
    let into = directory.path().join("export");
    let request = ExportRequest { volume: Name::new(VOLUME)?, branch: None, into };
    node.client().export(&request, |_| {}).await.context("its volume is not readable")?;
    let archive = directory.path().join("export.tar").display().to_string();
    node.run(&["volume", "export", VOLUME, "--tar", &archive]).await.context("no archive")?;
    let writable = std::fs::read_dir(node.state_dir().join("promoted"))?.count();
    ensure!(writable == 0, "its latest writes were not saved as a branch");
    Ok(())
}

async fn nodes(mesh: &Mesh, at: usize) -> Result<NodeList> {
    mesh.nodes()[at].client().nodes().await.context("no list of nodes")
}

async fn remove(mesh: &Mesh, at: usize, node: &str, force: bool) -> Result<()> {
    let request = NodeRemove { node: node.to_owned(), force };
    mesh.nodes()[at].client().remove_node(&request).await.map(drop).context("not removed")
}

fn says_removed(status: &Status) -> bool {
    let first = status.attention.first();
    first.is_some_and(|a| {
        a.severity == Severity::Critical && a.text.contains("was removed from the cluster")
    })
}

/// The master of the volume is removed while it lives: the others take over, it stops.
async fn while_it_lives_and_is_master(mesh: &mut Mesh) -> Result<()> {
    let gone = mesh.master(0).await?;
    let master = mesh.nodes()[gone].name().to_owned();
    let other = (gone + 1) % NODES.len();
    let token = TokenCreate::lasting(HOUR);
    mesh.nodes()[gone].client().create_token(&token).await.context("no token")?;
    let Err(refused) = remove(mesh, other, &master, false).await else {
        bail!("a live master went without force")
    };
    let text = format!("{refused:#}");
    ensure!(text.contains("is still up") && text.contains("master of volume data"), "{text}");
    let marks: Vec<_> = mesh.nodes().iter().map(|n| n.log().mark()).collect();
    let former = identity(mesh, gone)?;
    let began = SystemClock.boot();
    remove(mesh, other, &master, true).await?;
    for peer in (0..NODES.len()).filter(|n| *n != gone) {
        mesh.until(peer, PATIENCE, "the removed node is not shown and another serves", |s| {
            s.nodes.len() == 2 && live(s) == 2 && running_on(s).is_some_and(|node| node != master)
        })
        .await?;
        let list = nodes(mesh, peer).await?;
        let removed = list.nodes.iter().find(|n| n.name.as_str() == master);
        ensure!(removed.is_some_and(|n| n.state == NodeState::Removed), "{list:?}");
        let log = mesh.nodes()[peer].log().since(marks[peer])?;
        // Whichever of the three comes first ends the connections.
        let ways = ["dropped the connections", "closed the connections", "refused a"];
        ensure!(ways.iter().any(|way| log.contains(way)), "{log}");
        let tokens = mesh.nodes()[peer].client().tokens().await?.tokens;
        ensure!(tokens.iter().any(|t| t.state == TokenState::Void), "{tokens:?}");
        let events = mesh.nodes()[peer].client().events(&EventQuery::default()).await?.events;
        let told = events.iter().filter(|e| e.kind == "node.removed" && e.subject == master);
        ensure!(told.count() == 1, "{events:?}");
    }
    let took = SystemClock.boot().saturating_since(began);
    for peer in (0..NODES.len()).filter(|n| *n != gone) {
        is_refused_on_both_ports(mesh, peer, &former).await?;
    }
    has_erased(mesh, gone, &former).await?;
    ensure!(has_named_snapshot(mesh, gone).await?, "its snapshot has lost its name");
    mesh.until(gone, PATIENCE, "the removed node says so and runs nothing", |s| {
        says_removed(s) && s.services.iter().all(|x| x.pid.is_none())
    })
    .await?;
    let log = mesh.nodes()[gone].log().since(marks[gone])?;
    ensure!(log.contains("THIS NODE WAS REMOVED FROM THE CLUSTER"), "{log}");
    let order = mesh.nodes()[gone].client().create_token(&token).await;
    ensure!(order.is_err_and(|e| e.code == ErrorCode::NotPermitted), "it still makes tokens");
    ensure!(has_data(&mesh.nodes()[gone].state_dir())?, "its data is gone");
    mesh.node_mut(gone)?.stop().await?;
    mesh.node_mut(gone)?.start(None)?;
    mesh.node_mut(gone)?.wait_until_up().await?;
    has_erased(mesh, gone, &former).await?;
    say(&format!("removal: {master}, live and master, was replaced after {} ms", took.as_millis()));
    mesh.node_mut(gone)?.stop().await.map(drop)
}

/// Knocks at the node's ports with a copy of the removed node's identity.
async fn is_refused_on_both_ports(mesh: &Mesh, peer: usize, former: &NodeIdentity) -> Result<()> {
    let to = identity(mesh, peer)?.store();
    let identity = former.to_quic();
    let node = &mesh.nodes()[peer];
    let from = SocketAddr::from((node.control().ip(), 0));
    for (config, at) in
        [(EndpointConfig::control(from), node.control()), (EndpointConfig::data(from), node.data())]
    {
        let mark = node.log().mark();
        let endpoint = Endpoint::bind(&config, &identity)?;
        let began = SystemClock.boot();
        // The log has a rate limit, and the removed node's own last attempt may have used it up.
        loop {
            // Its certificate holds, so it may hear of the refusal while it connects or just after.
            let refusal = async {
                match endpoint.connect(to, at, PATIENCE).await {
                    Ok(connection) => connection.closed().await,
                    Err(refusal) => refusal,
                }
            };
            let refusal = tokio::time::timeout(PATIENCE, refusal).await;
            let reason = refusal.with_context(|| format!("{at} serves a removed node"))?;
            ensure!(reason.to_string().contains(REMOVED), "{at}: {reason}");
            tokio::time::sleep(Duration::from_millis(500)).await;
            if node.log().since(mark)?.contains("was removed from the cluster") {
                break;
            }
            ensure!(since(began) < flocker_chaos::millis(PATIENCE), "{at}: it is not logged");
        }
    }
    Ok(())
}

/// Volumes' live folders hold files.
fn has_data(state: &Path) -> Result<bool> {
    let volumes = state.join("volumes").join("volumes");
    for volume in std::fs::read_dir(&volumes).context("no volumes")? {
        let live = volume?.path().join("live");
        if live.is_dir() && std::fs::read_dir(live)?.next().is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The machine of the removed node, under its old store in vain, under a new one with success.
async fn back_as_new(mesh: &mut Mesh) -> Result<()> {
    let (stays, gone) = {
        let list = nodes(mesh, live_node(mesh)?).await?;
        let removed = list.nodes.iter().find(|n| n.state == NodeState::Removed);
        let gone = mesh.number_of(removed.context("a removed node")?.name.as_str())?;
        ((gone + 1) % NODES.len(), gone)
    };
    let request = TokenCreate { uses: Some(1), ..TokenCreate::lasting(HOUR) };
    let made = mesh.nodes()[stays].client().create_token(&request).await?;
    let (token, _) = made.join.split_once('@').context("a join line")?;
    let elsewhere = (gone + 2) % NODES.len();
    let line = format!("{token}@{}", mesh.nodes()[elsewhere].control());

    let state = mesh.nodes()[gone].state_dir();
    std::fs::remove_file(state.join("removed")).context("the record of its removal")?;
    refused(mesh, gone, &line, "was removed from this cluster").await?;

    std::fs::rename(&state, state.with_extension("removed")).context("its state folder")?;
    let mark = mesh.nodes()[elsewhere].log().mark();
    // The node that is asked first is not the token's maker: it says who is.
    let name = mesh.nodes()[gone].name().to_owned();
    let maker = mesh.nodes()[stays].control();
    mesh.node_mut(gone)?.start(Some(&line))?;
    mesh.node_mut(gone)?.wait_until_up().await?;
    let log = mesh.nodes()[elsewhere].log().since(mark)?;
    ensure!(
        log.contains("only the node that created it") && log.contains(&maker.to_string()),
        "{log}"
    );
    for node in 0..NODES.len() {
        mesh.until(node, PATIENCE, "three live again", |s| live(s) == 3 && s.nodes.len() == 3)
            .await?;
    }
    let tokens = mesh.nodes()[elsewhere].client().tokens().await?.tokens;
    let used = tokens.iter().find(|t| Some(t.id) == made.id).context("the token")?;
    ensure!(used.state == TokenState::UsedUp && used.uses_left == Some(0), "{used:?}");
    let list = nodes(mesh, stays).await?;
    let mut named = list.nodes.iter().filter(|n| n.name.as_str() == name);
    ensure!(named.any(|n| n.state == NodeState::Live), "its name is not its own again: {list:?}");
    Ok(())
}

fn live_node(mesh: &Mesh) -> Result<usize> {
    mesh.nodes().iter().position(|n| n.is_started()).context("no agent runs")
}

/// Starts a node that must be refused for this reason and end.
async fn refused(mesh: &mut Mesh, node: usize, join: &str, why: &str) -> Result<()> {
    mesh.node_mut(node)?.start(Some(join))?;
    let Err(error) = mesh.node_mut(node)?.wait_until_up().await else { bail!("it was admitted") };
    let text = format!("{error:#}");
    ensure!(text.contains(why), "{text}");
    mesh.node_mut(node)?.abandon();
    Ok(())
}

/// A node is removed while it is down. Its own map never hears of it: its peers tell it.
async fn while_it_is_down(mesh: &mut Mesh) -> Result<()> {
    let gone = if mesh.master(0).await? == EU_2 { US_1 } else { EU_2 };
    let name = mesh.nodes()[gone].name().to_owned();
    let former = identity(mesh, gone)?;
    mesh.node_mut(gone)?.kill().await?;
    mesh.until(0, PATIENCE, "it is suspected", |s| live(s) == 2).await?;
    remove(mesh, 0, &name, true).await?;
    for peer in (0..NODES.len()).filter(|n| *n != gone) {
        mesh.until(peer, PATIENCE, "it is not shown", |s| s.nodes.len() == 2).await?;
    }
    let mark = mesh.nodes()[gone].log().mark();
    mesh.node_mut(gone)?.start(None)?;
    mesh.node_mut(gone)?.wait_until_up().await?;
    has_erased(mesh, gone, &former).await?;
    let log = mesh.nodes()[gone].log().since(mark)?;
    ensure!(log.contains("a peer refused this node: it was removed from the cluster"), "{log}");
    for peer in (0..NODES.len()).filter(|n| *n != gone) {
        let status = mesh.status(peer).await?;
        ensure!(live(&status) == 2 && status.nodes.len() == 2, "it is back: {:?}", status.nodes);
    }
    Ok(())
}
