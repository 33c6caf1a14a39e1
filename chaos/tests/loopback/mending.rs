//! What a mesh of real agents does about a copy that is lost: its vote and then its place go to others,
//! and when its node comes back, what it still has is given back to the disk and nothing else.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker::api::client::Client;
use flocker::api::{
    ApiError, Destination, EventQuery, FileRequest, MoveRequest, Status, VolumeChanged,
    VolumeReply, VolumeRequest,
};
use flocker_base::{Clock as _, Name, SystemClock};
use flocker_chaos::harness::mesh::{HOST, Mesh, PATIENCE, running_on, settled, since};
use flocker_chaos::say;
use flocker_chaos::workload::http::HttpClient;

const NODES: [(&str, &str); 4] = [("eu-1", "eu"), ("eu-2", "eu"), ("eu-3", "eu"), ("us-1", "us")];
/// The copies that the service asks for, its master's among them.
const COPIES: usize = 3;
/// The shortest that there is.
const REPLACE_AFTER: &str = "10s";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_copy_is_made_again_elsewhere_and_the_old_one_given_up() {
    let options = ["--replace-after", REPLACE_AFTER];
    let mut mesh = Mesh::start_with(&NODES, &options).await.expect("a mesh");
    if let Err(error) = all(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

/// What others hold is not replaced by nothing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_that_somebody_removed_never_leads() {
    let mut mesh = Mesh::start(&[NODES[0], NODES[1], NODES[3]]).await.expect("a mesh");
    if let Err(error) = removed(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn removed(mesh: &mut Mesh) -> Result<()> {
    mesh.deploy_at(0, Duration::from_millis(500)).await?;
    let well = |s: &Status| settled(s, 3);
    mesh.until(0, PATIENCE, "the service runs with its replicas", well).await?;
    let master = mesh.master(0).await?;
    let (emptied, intact) = ((master + 1) % 3, (master + 2) % 3);
    let mut client = HttpClient::new(mesh.nodes()[intact].http(), HOST);
    client.post("kept", PATIENCE).await.map_err(|why| anyhow::anyhow!("{why}"))?;
    let head = |s: &Status| s.volumes.iter().flat_map(|v| &v.replicas).filter_map(|r| r.head).min();
    for _ in 0..2 {
        let last = head(&mesh.status(intact).await?);
        client.post("more", PATIENCE).await.map_err(|why| anyhow::anyhow!("{why}"))?;
        mesh.until(intact, PATIENCE, "all have it", |s| head(s) > last).await?;
    }
    let copies = mesh.nodes()[emptied].state_dir().join("volumes").join("volumes");
    // Paused, so that it writes no snapshot into the directory while that is removed.
    mesh.node_mut(emptied)?.pause()?;
    mesh.nodes()[emptied].wait_until_paused().await?;
    std::fs::remove_dir_all(&copies)?;
    std::fs::create_dir(&copies)?;
    mesh.node_mut(emptied)?.resume()?;
    mesh.node_mut(master)?.kill().await?;
    // The first may have been on its way to the node that died.
    let lines = match client.get("/entries", PATIENCE).await {
        Ok(lines) => Ok(lines),
        Err(_) => client.get("/entries", PATIENCE).await,
    };
    let lines = lines.map_err(|why| anyhow::anyhow!("nobody serves: {why}"))?;
    let lines = String::from_utf8_lossy(&lines);
    ensure!(lines.contains("kept"), "an empty copy leads: {lines:?}");
    ensure!(mesh.master(intact).await? == intact, "it is served by another");
    mesh.stop().await
}

fn names(list: &[Name]) -> Vec<&str> {
    list.iter().map(Name::as_str).collect()
}

fn votes(status: &Status, node: &str) -> bool {
    status.volumes.iter().all(|v| names(&v.voters).contains(&node))
}

fn holds(status: &Status, node: &str) -> bool {
    status.volumes.iter().all(|v| v.replicas.iter().any(|r| r.node.as_str() == node))
}

async fn all(mesh: &mut Mesh) -> Result<()> {
    mesh.deploy_at(0, Duration::from_millis(500)).await?;
    let well = |s: &Status| settled(s, COPIES) && votes_are(s, 3);
    let status = mesh.until(0, PATIENCE, "the service runs with its replicas", well).await?;
    let master = running_on(&status).context("the service runs")?.to_owned();
    // Of the three in eu one leads, one has a copy, one has neither.
    let eu: Vec<usize> = (0..3).filter(|n| mesh.nodes()[*n].name() != master).collect();
    let (lost, spare) =
        if holds(&status, mesh.nodes()[eu[0]].name()) { (eu[0], eu[1]) } else { (eu[1], eu[0]) };
    let at = mesh.number_of(&master)?;
    let (gone, other) =
        (mesh.nodes()[lost].name().to_owned(), mesh.nodes()[spare].name().to_owned());
    ensure!(holds(&status, &gone) && !holds(&status, &other), "{:?}", status.volumes);

    let began = SystemClock.boot();
    mesh.node_mut(lost)?.kill().await?;
    let voted = |s: &Status| !votes(s, &gone) && votes(s, &other) && votes_are(s, 3);
    let status = mesh.until(at, PATIENCE, "its vote is another's", voted).await?;
    let voted_after = since(began);
    ensure!(holds(&status, &gone), "its copy goes no sooner than its vote: {:?}", status.volumes);
    let placed = |s: &Status| !holds(s, &gone) && holds(s, &other) && whole(s);
    let protected = |s: &Status| placed(s) && s.volumes[0].can_fail_over;
    mesh.until(at, PATIENCE, "its replica is replaced, and it can fail over", protected).await?;
    let placed_after = since(began);

    // It comes back with a copy that nobody wants.
    let folder = mesh.nodes()[lost].state_dir().join("volumes").join("volumes");
    ensure!(copies_in(&folder)? == 1, "it had a copy");
    mesh.node_mut(lost)?.start(None)?;
    mesh.node_mut(lost)?.wait_until_up().await?;
    let back = SystemClock.boot();
    loop {
        let events = mesh.nodes()[lost].client().events(&EventQuery::default()).await?.events;
        if copies_in(&folder)? == 0 && events.iter().any(|e| e.kind == "copy.discarded") {
            break;
        }
        ensure!(since(back) < flocker_chaos::millis(PATIENCE), "the old copy stays: {events:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    // The new copy and the new vote count: the master dies.
    mesh.node_mut(at)?.kill().await?;
    let elsewhere = |s: &Status| running_on(s).is_some_and(|node| node != master);
    let status = mesh.until(spare, PATIENCE, "another leads", elsewhere).await?;
    // The one in eu has the first word, unless it is held up.
    ensure!(running_on(&status) != Some(&gone), "who has no copy leads: {:?}", status.volumes);
    ensure!(holds(&status, &other), "the new copy does not count: {:?}", status.volumes);
    say(&format!(
        "mending: a lost copy's vote was another's after {voted_after} ms and its place after \
         {placed_after} ms"
    ));
    mesh.judge_logs()?;
    mesh.stop().await
}

fn votes_are(status: &Status, count: usize) -> bool {
    status.volumes.iter().all(|v| v.voters.len() == count)
}

/// All copies that are listed are up to date.
fn whole(status: &Status) -> bool {
    let acked = |v: &flocker::api::VolumeStatus| {
        v.replicas.len() == COPIES && v.replicas.iter().all(|r| r.acked)
    };
    running_on(status).is_some() && status.volumes.iter().all(acked)
}

fn copies_in(folder: &Path) -> Result<usize> {
    Ok(std::fs::read_dir(folder).context("no volumes")?.count())
}

/// A service whose volume has one copy: the next one begins with the newest snapshot.
const ALONE: &str = "
volumes:
  data:
    x-flocker: {replicas: 0, remote-replicas: 0, snapshot-every: 500ms, keep-all: 5m, keep-hourly: 0s, keep-daily: 0s}
services:
  tally:
    command: ['BINARY', tally]
    volumes: ['data:/data']
    x-flocker: {engine: process, health: /healthz}
";
const NOTE: &str = "note";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_there_before_a_move_is_found_after_it() {
    let options = ["--replace-after", REPLACE_AFTER];
    let mut mesh = Mesh::start_with(&NODES[..3], &options).await.expect("a mesh");
    if let Err(error) = moved(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn moved(mesh: &mut Mesh) -> Result<()> {
    let binary = mesh.binary().display().to_string();
    mesh.deploy_text(0, &ALONE.replace("BINARY", &binary)).await?;
    let master = mesh.master(0).await?;
    let (next, other) = ((master + 1) % 3, (master + 2) % 3);
    ensure!(mesh.master(other).await? == master, "the node that is asked knows of it");
    let id = mesh.status(master).await?.volumes.first().context("the volume")?.id;
    let folder = mesh.nodes()[master].state_dir().join("volumes/volumes").join(id.to_string());
    let note = folder.join("live").join(NOTE);
    File::create_new(&note)?.write_all(b"before")?;
    let client = Client::new(mesh.nodes()[other].client().socket().to_owned(), PATIENCE);
    let volume = Name::new("data")?;
    let taken = client.volume(&VolumeRequest::Snapshot { volume: volume.clone() }, |_| {}).await?;
    let VolumeReply::Changed(VolumeChanged { snapshot: Some(snapshot), .. }) = taken else {
        anyhow::bail!("no snapshot: {taken:?}");
    };
    std::fs::remove_file(&note)?;
    client.volume(&VolumeRequest::Snapshot { volume: volume.clone() }, |_| {}).await?;

    let to = Destination::Node(Name::new(mesh.nodes()[next].name())?);
    client.move_service(&MoveRequest { service: Name::new("tally")?, to }, |_| {}).await?;
    let began = SystemClock.boot();
    let unwanted = |s: &Status| !holds(s, mesh.nodes()[master].name());
    mesh.until(next, PATIENCE, "the old copy is not wanted any more", unwanted).await?;
    let former = mesh.nodes()[master].client();
    while !former
        .events(&EventQuery::default())
        .await?
        .events
        .iter()
        .any(|e| e.kind == "copy.discarded")
    {
        ensure!(since(began) < flocker_chaos::millis(PATIENCE), "the old copy stays");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let mut read = Vec::new();
    let request = FileRequest { volume, snapshot, path: NOTE.as_bytes().to_vec().into() };
    let reading = client.file(&request, |piece| {
        read.extend_from_slice(&piece);
        Ok::<_, ApiError>(())
    });
    reading.await?;
    ensure!(read == b"before", "{read:?}");
    mesh.judge_logs()?;
    mesh.stop().await
}
