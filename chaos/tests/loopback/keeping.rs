//! How a volume is kept is changed while it is in use, and a snapshot that a person removes is gone from
//! every node. Each thing is asked of a node that does not lead the volume.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use flocker::api::client::Client;
use flocker::api::{
    ApiError, ErrorCode, FileRequest, Status, VolumeChanged, VolumeDetails, VolumeReply,
    VolumeRequest,
};
use flocker::manifest::PolicyDraft;
use flocker_base::Name;
use flocker_chaos::harness::mesh::{HOST, Mesh, VOLUME, settled};
use flocker_chaos::invariants::evidence;
use flocker_chaos::workload::http::HttpClient;

/// For what may take long on a busy machine.
const LONG: Duration = Duration::from_secs(120);
/// The node that is in a region of its own.
const REMOTE: usize = 2;

fn volume() -> Name {
    Name::new(VOLUME).expect("a name")
}

async fn ask(client: &Client, request: VolumeRequest) -> Result<VolumeReply, ApiError> {
    client.volume(&request, |_| {}).await
}

async fn change(client: &Client, request: VolumeRequest) -> Result<VolumeChanged> {
    match ask(client, request.clone()).await.with_context(|| format!("{request:?}"))? {
        VolumeReply::Changed(done) => Ok(done),
        other => bail!("{request:?} gives {other:?}"),
    }
}

async fn details(client: &Client) -> Result<VolumeDetails> {
    match ask(client, VolumeRequest::Show { volume: volume() }).await? {
        VolumeReply::Details(details) => Ok(*details),
        other => bail!("{other:?}"),
    }
}

/// What a service would write. It is on the disk when this returns.
fn write(path: &Path, len: u64) -> std::io::Result<()> {
    use std::io::Write as _;
    let mut options = fs::OpenOptions::new();
    let mut file = options.create(true).truncate(true).write(true).open(path)?;
    // No piece is like another, so that nothing is saved by compressing.
    for piece in 0..len / 8 {
        file.write_all(&(piece.wrapping_mul(0x9e37_79b9_7f4a_7c15)).to_le_bytes())?;
    }
    file.sync_all()
}

fn client_of(mesh: &Mesh, node: usize) -> Client {
    Client::new(mesh.nodes()[node].client().socket().to_owned(), LONG)
}

/// As a user does it.
async fn resize(mesh: &Mesh, node: usize, size: &str) -> Result<()> {
    mesh.nodes()[node].run(&["volume", "resize", VOLUME, size]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_is_kept_as_people_say_while_it_is_in_use() {
    let nodes = [("eu-1", "eu"), ("eu-2", "eu"), ("us-1", "us")];
    // A copy that is one too many stays for so long. It is the shortest that there is.
    let options = ["--replace-after", "10s"];
    let mut mesh = Mesh::start_with(&nodes, &options).await.expect("a mesh");
    if let Err(error) = kept_as_told(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn kept_as_told(mesh: &mut Mesh) -> Result<()> {
    mesh.deploy(Duration::from_millis(500)).await?;
    let master = mesh.master(0).await?;
    let other = (master + 1) % 3;
    let client = client_of(mesh, other);
    let id = details(&client).await?.id;
    let folder =
        |node: usize| mesh.nodes()[node].state_dir().join("volumes/volumes").join(id.to_string());
    let live = folder(master).join("live");
    let set =
        |policy: PolicyDraft, dry_run| VolumeRequest::Set { volume: volume(), policy, dry_run };
    // From now on nothing is snapshotted by itself.
    let seldom = PolicyDraft {
        snapshot_every_ms: Some(600_000),
        lag_limit_ms: Some(1_200_000),
        ..PolicyDraft::default()
    };
    change(&client, set(seldom, false)).await?;
    snapshots_go_everywhere(mesh, &client, other, &live).await?;

    resize(mesh, other, "16MiB").await?;
    ensure!(details(&client).await?.size_limit == Some(16 << 20), "the limit is recorded");
    resize(mesh, other, "none").await?;
    ensure!(details(&client).await?.size_limit.is_none(), "and taken away");

    // What is written waits for its interval, and no longer than that once it is a short one.
    let before = names(&client).await?;
    write(&live.join("late"), 1000)?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    let after = names(&client).await?;
    ensure!(after == before, "a snapshot came before its time: {after:?}");
    let often = PolicyDraft { snapshot_every_ms: Some(200), ..PolicyDraft::default() };
    change(&client, set(often, false)).await?;
    let taken = |s: &Status| {
        let head = s.volumes[0].replicas.first().and_then(|copy| copy.head);
        settled(s, 3) && head.is_some_and(|head| !before.contains(&head.to_string()))
    };
    mesh.until(other, LONG, "a snapshot comes by itself", taken).await?;
    copies_go_and_come(mesh, &client, other, &folder(REMOTE)).await?;
    let none = VolumeRequest::Set {
        volume: Name::new("none")?,
        policy: PolicyDraft::default(),
        dry_run: false,
    };
    let refused = ask(&client, none).await;
    ensure!(refused.as_ref().is_err_and(|e| e.code == ErrorCode::NotFound), "{refused:?}");
    mesh.judge_logs()?;
    mesh.stop().await
}

/// The copy in the other region, which is in this folder, is wanted no more, and then again.
async fn copies_go_and_come(mesh: &Mesh, client: &Client, other: usize, copy: &Path) -> Result<()> {
    let remote = |count| VolumeRequest::Set {
        volume: volume(),
        policy: PolicyDraft { remote_replicas: Some(count), ..PolicyDraft::default() },
        dry_run: false,
    };
    ensure!(copy.exists(), "there is a copy to begin with");
    change(client, remote(0)).await?;
    let fewer = |s: &Status| settled(s, 2) && s.volumes[0].replicas.len() == 2;
    mesh.until(other, LONG, "two copies are left", fewer).await?;
    mesh.until(other, LONG, "the third is gone from its disk", |_| !copy.exists()).await?;

    let posted = HttpClient::new(mesh.nodes()[other].http(), HOST).post("meanwhile", LONG).await;
    posted.map_err(|why| anyhow::anyhow!("the service takes nothing: {why}"))?;
    change(client, VolumeRequest::Snapshot { volume: volume() }).await?;
    ensure!(!copy.exists(), "it is sent what it is not to keep");
    change(client, remote(1)).await?;
    mesh.until(other, LONG, "there are three copies again", |s| settled(s, 3)).await?;
    let held = evidence::in_copy(mesh, REMOTE).await?;
    ensure!(held == ["meanwhile"], "the new copy holds {held:?}");
    Ok(())
}

/// The snapshots' names, the newest first.
async fn names(client: &Client) -> Result<Vec<String>> {
    match ask(client, VolumeRequest::Snapshots { volume: volume(), most: 100 }).await? {
        VolumeReply::Snapshots(list) => Ok(list.snapshots.into_iter().map(|it| it.name).collect()),
        other => bail!("{other:?}"),
    }
}

/// Three snapshots, of which the one in the middle holds what must not be kept.
async fn snapshots_go_everywhere(
    mesh: &Mesh,
    client: &Client,
    other: usize,
    live: &Path,
) -> Result<()> {
    let mut taken = Vec::new();
    for number in 1..=3 {
        write(&live.join("secret"), number * 8)?;
        let done = change(client, VolumeRequest::Snapshot { volume: volume() }).await?;
        taken.push(done.snapshot.context("a snapshot")?);
        mesh.until(other, LONG, "all nodes have it", |s| settled(s, 3)).await?;
    }
    let [first, secret, newest] = taken.as_slice() else { bail!("{taken:?}") };
    let remove = |snapshot: &str, dry_run| VolumeRequest::RemoveSnapshot {
        volume: volume(),
        snapshot: snapshot.to_owned(),
        dry_run,
    };
    let size = async |snapshot: &str| -> Result<usize, ApiError> {
        let (snapshot, path) = (snapshot.to_owned(), b"secret".to_vec().into());
        let mut bytes = 0;
        let request = FileRequest { volume: volume(), snapshot, path };
        client
            .file(&request, |piece| {
                bytes += piece.len();
                Ok::<_, ApiError>(())
            })
            .await?;
        Ok(bytes)
    };
    ensure!(change(client, remove(secret, true)).await?.dry_run && size(secret).await? == 16);
    let done = change(client, remove(secret, false)).await?;
    ensure!(done.warnings.is_empty(), "every node lets it go: {done:?}");
    let left = names(client).await?;
    ensure!(!left.contains(secret) && left.contains(first) && left.contains(newest), "{left:?}");
    let gone = size(secret).await;
    ensure!(gone.as_ref().is_err_and(|e| e.code == ErrorCode::NotFound), "{gone:?}");
    ensure!(size(first).await? == 8 && size(newest).await? == 24, "the others are whole");
    let refused = ask(client, remove(newest, false)).await;
    ensure!(refused.as_ref().is_err_and(|e| e.code == ErrorCode::Busy), "{refused:?}");
    ensure!(size(newest).await? == 24, "the newest stays");
    Ok(())
}
