//! What a volume's copies hold, with real agents: a state that the service was readied for, the same on
//! every node, over the long way once. A command that fails or hangs keeps no service from moving; a byte
//! that a disk has spoilt is found and mended. A move to a region ends on one of its nodes.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use flocker::api::client::Client;
use flocker::api::{
    Destination, ErrorCode, EventQuery, FileRequest, MoveRequest, VolumeChanged, VolumeDetails,
    VolumeReply, VolumeRequest,
};
use flocker_base::{Name, VolumeId};
use flocker_chaos::harness::log::Mark;
use flocker_chaos::harness::mesh::{HOST, Mesh, PATIENCE, VOLUME, running_on, settled};
use flocker_chaos::say;
use flocker_chaos::workload::http::HttpClient;

/// A region of its own for the first, and one that is sent to once.
const NODES: [(&str, &str); 3] = [("eu-1", "eu"), ("us-1", "us"), ("us-2", "us")];
/// For what may take long on a busy machine.
const LONG: Duration = Duration::from_secs(120);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_are_what_they_should_be() {
    let log = ["--log", "info,flocker_replicate=debug"];
    let mut mesh = Mesh::start_with(&NODES, &log).await.expect("a mesh");
    if let Err(error) = all(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn all(mesh: &mut Mesh) -> Result<()> {
    let ended = mesh.folder().join("ended");
    let after = format!("echo . >> {}", ended.display());
    mesh.deploy_text(0, &manifest(mesh, "test -n \"$$PORT\" && echo $$PORT > flushed", &after))
        .await?;
    for node in 0..NODES.len() {
        let all = |s: &flocker::api::Status| settled(s, NODES.len());
        mesh.until(node, LONG, "all copies are there", all).await?;
    }
    each_region_is_sent_to_once(mesh).await?;
    a_snapshot_holds_what_its_command_wrote(mesh, &ended).await?;
    a_spoilt_copy_is_mended(mesh).await?;
    a_move_to_a_region_ends_on_another_node_there(mesh).await?;
    a_command_that_fails_is_told_and_one_that_hangs_holds_up_no_move(mesh, &after).await?;
    mesh.judge_logs()?;
    mesh.stop().await
}

fn manifest(mesh: &Mesh, before: &str, after: &str) -> String {
    let command = serde_json::json!([mesh.binary(), "tally"]);
    let shell = |text: &str| serde_json::json!(["sh", "-c", text]);
    let (before, after) = (shell(before), shell(after));
    format!(
        "services:
  tally:
    command: {command}
    volumes: [\"{VOLUME}:/data\"]
    x-flocker: {{engine: process, health: /healthz, routes: [\"http://{HOST}\"]}}
volumes:
  {VOLUME}:
    x-flocker:
      replicas: 0
      remote-replicas: 2
      snapshot-every: 500ms
      hook-timeout: 60s
      before-snapshot: {before}
      after-snapshot: {after}
"
    )
}

fn volume() -> Name {
    Name::new(VOLUME).expect("a name")
}

fn client(mesh: &Mesh, node: usize) -> Client {
    Client::new(mesh.nodes()[node].client().socket().to_owned(), LONG)
}

async fn change(mesh: &Mesh, node: usize, request: VolumeRequest) -> Result<VolumeChanged> {
    match client(mesh, node).volume(&request, |_| {}).await? {
        VolumeReply::Changed(done) => Ok(done),
        other => bail!("{request:?} gives {other:?}"),
    }
}

async fn details(mesh: &Mesh, node: usize) -> Result<VolumeDetails> {
    let request = VolumeRequest::Show { volume: volume() };
    match client(mesh, node).volume(&request, |_| {}).await? {
        VolumeReply::Details(details) => Ok(*details),
        other => bail!("{other:?}"),
    }
}

async fn write(mesh: &Mesh, node: usize, line: &str) -> Result<()> {
    let mut client = HttpClient::new(mesh.nodes()[node].http(), HOST);
    let posted = client.post(line, LONG).await;
    posted.map(drop).map_err(|why| anyhow::anyhow!("{line} is not taken: {why}"))
}

async fn event(mesh: &Mesh, node: usize, kind: &str) -> Result<bool> {
    let events = client(mesh, node).events(&EventQuery::default()).await?;
    Ok(events.events.iter().any(|event| event.kind == kind))
}

/// The replicas are in one region: one of them has it from the master, and the other from that one.
async fn each_region_is_sent_to_once(mesh: &Mesh) -> Result<()> {
    write(mesh, 1, "one").await?;
    let relayed = ["fetched from another replica at the master's request"];
    let looked = async {
        // A relay that had not heard of the volume yet is passed by for a while.
        for round in 0_u32.. {
            for node in &mesh.nodes()[1..] {
                if node.log().since(Mark::START)?.contains(relayed[0]) {
                    return Ok::<_, anyhow::Error>(node.name().to_owned());
                }
            }
            write(mesh, 1, &format!("one more {round}")).await?;
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        bail!("never")
    };
    let who = tokio::time::timeout(LONG, looked).await.context("nothing is passed on")??;
    say(&format!("copies: {who} has what the other one passed on"));
    Ok(())
}

async fn a_snapshot_holds_what_its_command_wrote(mesh: &Mesh, ended: &PathBuf) -> Result<()> {
    let before = fs::read(ended).map_or(0, |told| told.len());
    write(mesh, 1, "two").await?;
    change(mesh, 1, VolumeRequest::Snapshot { volume: volume() }).await?;
    let (snapshot, path) = ("newest".to_owned(), b"flushed".to_vec().into());
    let mut bytes = Vec::new();
    let request = FileRequest { volume: volume(), snapshot, path };
    let asked = client(mesh, 2);
    let read = asked.file(&request, |piece| {
        bytes.extend_from_slice(&piece);
        Ok::<_, flocker::api::ApiError>(())
    });
    read.await?;
    let port: u16 = String::from_utf8(bytes)?.trim().parse().context("the service's own port")?;
    let status = mesh.status(0).await?;
    let address = status.services.first().and_then(|it| it.address).context("its address")?;
    ensure!(address.port() == port, "{address} is not {port}");
    let deadline = tokio::time::timeout(PATIENCE, async {
        while fs::read(ended).map_or(0, |told| told.len()) <= before {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    deadline.await.context("the command after it did not run")
}

/// The files that hold a copy's chunks.
fn packs(mesh: &Mesh, node: usize, volume: VolumeId) -> Result<Vec<PathBuf>> {
    let folder = mesh.nodes()[node].state_dir().join("volumes/volumes").join(volume.to_string());
    let packs = fs::read_dir(folder.join("packs"))?;
    Ok(packs.map(|entry| entry.map(|entry| entry.path())).collect::<std::io::Result<_>>()?)
}

async fn a_spoilt_copy_is_mended(mesh: &Mesh) -> Result<()> {
    let scrub = || change(mesh, 1, VolumeRequest::Scrub { volume: volume() });
    let sound = scrub().await?;
    ensure!(sound.text.starts_with("3 of 3 replicas"), "{sound:?}");
    ensure!(sound.warnings.is_empty(), "{sound:?}");
    let id = mesh.status(0).await?.volumes.first().context("the volume")?.id;
    for path in packs(mesh, 2, id)? {
        let file = File::options().read(true).write(true).open(path)?;
        let mut byte = [0];
        // Within the content of its first chunk.
        file.read_exact_at(&mut byte, 50)?;
        file.write_all_at(&[byte[0] ^ 0x55], 50)?;
    }
    let mended = scrub().await?;
    ensure!(mended.text.starts_with("3 of 3 replicas"), "{mended:?}");
    ensure!(mended.warnings.iter().any(|it| it.contains("us-2 is damaged")), "{mended:?}");
    ensure!(event(mesh, 0, "copy.damaged").await? && event(mesh, 0, "copy.mended").await?);
    let details = details(mesh, 1).await?;
    let good = |check: &flocker::api::CopyCheck| check.damage.is_none();
    ensure!(details.copies.iter().all(|it| it.check.as_ref().is_some_and(good)), "{details:?}");
    say(&format!("copies: {}", mended.warnings.join("; ")));
    Ok(())
}

/// There and back: in the end it runs where it began.
async fn a_move_to_a_region_ends_on_another_node_there(mesh: &Mesh) -> Result<()> {
    let move_to = |region: &str| -> Result<MoveRequest> {
        let to = Destination::Region(Name::new(region)?);
        Ok(MoveRequest { service: Name::new("tally")?, to })
    };
    // In the first it is alone, and in the second there is nobody.
    for region in ["eu", "asia"] {
        let refused = client(mesh, 0).move_service(&move_to(region)?, |_step| {}).await;
        ensure!(refused.as_ref().is_err_and(|e| e.code == ErrorCode::CannotPlace), "{refused:?}");
    }
    for (asked, region) in [(2, "us"), (0, "eu")] {
        let moved = client(mesh, asked).move_service(&move_to(region)?, |_step| {}).await;
        let to = moved.with_context(|| format!("the move to {region}"))?.to;
        ensure!(NODES[mesh.number_of(to.as_str())?].1 == region, "{to} is not in {region}");
        let there = |s: &flocker::api::Status| {
            running_on(s) == Some(to.as_str()) && settled(s, NODES.len())
        };
        for node in 0..NODES.len() {
            mesh.until(node, LONG, "it runs where the move says", there).await?;
        }
        write(mesh, 1, &format!("in {region}")).await?;
    }
    Ok(())
}

async fn a_command_that_fails_is_told_and_one_that_hangs_holds_up_no_move(
    mesh: &Mesh,
    after: &str,
) -> Result<()> {
    mesh.deploy_text(0, &manifest(mesh, "echo no room >&2; exit 3", after)).await?;
    let told =
        |s: &flocker::api::Status| s.attention.iter().any(|it| it.text.contains("exit code 3"));
    // A snapshot that the former command has readied may take a write in, and without another none is tried.
    let writing = async {
        while !told(&mesh.status(1).await?) {
            write(mesh, 1, "three").await?;
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        anyhow::Ok(())
    };
    let written = tokio::time::timeout(LONG, writing).await;
    written.context("the status never says that there are no snapshots")??;
    ensure!(event(mesh, 0, "snapshot.skipped").await?);
    let refused = change(mesh, 1, VolumeRequest::Snapshot { volume: volume() }).await;
    ensure!(refused.is_err(), "{refused:?}");
    ensure!(details(mesh, 2).await?.snapshot_error.is_some_and(|why| why.contains("exit code 3")));

    mesh.deploy_text(0, &manifest(mesh, "sleep 1000", after)).await?;
    write(mesh, 1, "four").await?;
    let to = Destination::Node(Name::new("us-1")?);
    let request = MoveRequest { service: Name::new("tally")?, to };
    let asked = client(mesh, 0);
    let moving = asked.move_service(&request, |_step| {});
    let moved = tokio::time::timeout(Duration::from_secs(45), moving).await;
    moved.context("it waits for a command that hangs")?.context("the move")?;
    ensure!(mesh.master(0).await? == 1, "it runs where it was moved to");
    let again = VolumeRequest::Scrub { volume: Name::new("none")? };
    let unknown = client(mesh, 0).volume(&again, |_| {}).await;
    ensure!(unknown.is_err_and(|error| error.code == ErrorCode::NotFound));
    Ok(())
}
