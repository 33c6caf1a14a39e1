//! A user's day with real agents: a file is deleted by mistake, found in an earlier snapshot and put
//! back; a volume is taken back while its service runs; clones are made of what was set aside; branches
//! are looked into as folders and dropped; volumes are removed, brought back, and in the end gone for good. Each thing is asked of
//! a node that does not lead the volume.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use flocker::api::client::Client;
use flocker::api::{
    ApiError, BranchEntry, ErrorCode, FileRequest, Status, VolumeChanged, VolumeReply,
    VolumeRequest,
};
use flocker::manifest::PolicyDraft;
use flocker_base::{Name, VolumeId};
use flocker_chaos::harness::mesh::{HOST, Mesh, PATIENCE, VOLUME, settled};
use flocker_chaos::harness::node::Node;
use flocker_chaos::say;
use flocker_chaos::workload::http::HttpClient;

const NODES: [(&str, &str); 3] = [("eu-1", "eu"), ("eu-2", "eu"), ("us-1", "us")];
/// For what may take long on a busy machine.
const LONG: Duration = Duration::from_secs(120);
const CONF: &str = "etc/app.conf";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_users_day_loses_nothing() {
    let mut mesh = Mesh::start(&NODES).await.expect("a mesh");
    if let Err(error) = day(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

/// Who asks, and what they ask of.
struct User {
    client: Client,
    volume: Name,
}

impl User {
    async fn ask(&self, request: VolumeRequest) -> Result<VolumeReply, ApiError> {
        self.client.volume(&request, |_| {}).await
    }

    async fn change(&self, request: VolumeRequest) -> Result<VolumeChanged> {
        match self.ask(request.clone()).await.with_context(|| format!("{request:?}"))? {
            VolumeReply::Changed(done) => Ok(done),
            other => bail!("{request:?} gives {other:?}"),
        }
    }

    async fn refused(&self, request: VolumeRequest, code: ErrorCode) -> Result<()> {
        match self.ask(request.clone()).await {
            Err(error) if error.code == code && !error.hint.is_empty() => Ok(()),
            other => bail!("{request:?} gives {other:?}"),
        }
    }

    /// Takes a snapshot and answers its name.
    async fn snapshot(&self) -> Result<String> {
        let taken = self.change(VolumeRequest::Snapshot { volume: self.volume.clone() }).await?;
        taken.snapshot.context("a snapshot")
    }

    async fn branches(&self) -> Result<Vec<BranchEntry>> {
        match self.ask(VolumeRequest::Branches { volume: None }).await? {
            VolumeReply::Branches(list) => Ok(list.branches),
            other => bail!("{other:?}"),
        }
    }

    async fn read(&self, volume: &str, snapshot: &str, path: &str) -> Result<String> {
        let (volume, snapshot, path) = (name(volume), snapshot.to_owned(), path.to_owned());
        let request = FileRequest { volume, snapshot, path: path.into_bytes().into() };
        let mut bytes = Vec::new();
        self.client
            .file(&request, |piece| {
                bytes.extend_from_slice(&piece);
                Ok::<_, ApiError>(())
            })
            .await?;
        Ok(String::from_utf8(bytes)?)
    }
}

/// Where a node keeps a volume, and in it the live folder.
fn folder(mesh: &Mesh, node: usize, volume: VolumeId) -> PathBuf {
    mesh.nodes()[node].state_dir().join("volumes/volumes").join(volume.to_string())
}

async fn count(mesh: &Mesh, node: usize) -> Result<u64> {
    let mut client = HttpClient::new(mesh.nodes()[node].http(), HOST);
    let got = client.get("/", LONG).await.map_err(|why| anyhow::anyhow!("no totals: {why}"))?;
    let totals: serde_json::Value = serde_json::from_slice(&got)?;
    totals["count"].as_u64().context("a count")
}

async fn write(mesh: &Mesh, node: usize, line: &str) -> Result<()> {
    let mut client = HttpClient::new(mesh.nodes()[node].http(), HOST);
    let posted = client.post(line, LONG).await;
    posted.map(drop).map_err(|why| anyhow::anyhow!("{line} is not taken: {why}"))
}

async fn day(mesh: &mut Mesh) -> Result<()> {
    mesh.deploy(Duration::from_millis(500)).await?;
    let master = mesh.master(0).await?;
    let other = (master + 1) % NODES.len();
    let socket = mesh.nodes()[other].client().socket().to_owned();
    let user = User { client: Client::new(socket, LONG), volume: name(VOLUME) };
    let id = mesh.status(other).await?.volumes.first().context("the volume")?.id;
    let live = folder(mesh, master, id).join("live");

    let (morning, noon) = a_file_comes_back(mesh, &user, other, &live).await?;
    say(&format!("history: found and restored from {noon}"));
    let before = the_volume_goes_back(mesh, &user, other, &morning).await?;
    a_branch_is_a_folder(mesh, &user, other, &before).await?;
    clones_live_their_own_lives(mesh, &user, other, &before).await?;
    the_trash_gives_back_and_forgets(mesh, &user, other).await?;
    mesh.judge_logs()?;
    mesh.stop().await
}

async fn a_file_comes_back(
    mesh: &Mesh,
    user: &User,
    other: usize,
    live: &std::path::Path,
) -> Result<(String, String)> {
    write(mesh, other, "one").await?;
    write(mesh, other, "two").await?;
    let morning = user.snapshot().await?;
    fs::create_dir_all(live.join("etc"))?;
    // What a service would write.
    let put = |text: &str| -> Result<()> {
        use std::io::Write as _;
        let mut options = fs::OpenOptions::new();
        let mut file = options.create(true).truncate(true).write(true).open(live.join(CONF))?;
        file.write_all(text.as_bytes())?;
        Ok(())
    };
    put("port = 80\n")?;
    let noon = user.snapshot().await?;
    fs::remove_dir_all(live.join("etc"))?;
    let evening = user.snapshot().await?;
    ensure!(morning != noon && noon != evening, "{morning} {noon} {evening}");
    the_commands_show_it(&mesh.nodes()[other], &noon, &evening).await?;

    let diff = VolumeRequest::Diff {
        volume: user.volume.clone(),
        from: noon.clone(),
        to: Some(evening),
        most: 10,
    };
    let VolumeReply::Diff(diff) = user.ask(diff).await? else { bail!("no differences") };
    let gone: Vec<_> = diff.changes.iter().filter(|it| it.new_bytes.is_none()).collect();
    ensure!(gone.iter().any(|it| it.path.as_bytes() == CONF.as_bytes()), "{diff:?}");
    ensure!(user.read(VOLUME, &noon, CONF).await? == "port = 80\n");

    let restore = |snapshot: &str, path: &str| VolumeRequest::Restore {
        volume: user.volume.clone(),
        snapshot: snapshot.to_owned(),
        path: path.as_bytes().to_vec().into(),
        into: None,
        dry_run: false,
    };
    ensure!(user.change(restore(&noon, CONF)).await?.kept.is_none());
    ensure!(fs::read_to_string(live.join(CONF))? == "port = 80\n");
    put("port = 81\n")?;
    let kept = user.change(restore(&noon, CONF)).await?.kept.context("what was there is kept")?;
    ensure!(fs::read_to_string(live.join(&kept))? == "port = 81\n");
    for bad in ["../../state", "etc/none", "/etc/passwd"] {
        user.refused(restore(&noon, bad), ErrorCode::NotFound).await?;
    }
    user.refused(restore("yesterday", CONF), ErrorCode::Usage).await?;
    Ok((morning, noon))
}

/// What a user types to find the file, which was there at noon and is gone in the evening.
async fn the_commands_show_it(node: &Node, noon: &str, evening: &str) -> Result<()> {
    let listed = node.run(&["snapshot", "ls", VOLUME, "--quiet"]).await?;
    let both: Vec<_> = listed.lines().filter(|line| [noon, evening].contains(line)).collect();
    ensure!(both == [evening, noon], "the newer one is listed first: {listed}");
    let diff = node.run(&["snapshot", "diff", VOLUME, noon, evening]).await?;
    let removed = format!("- {CONF} ");
    ensure!(diff.lines().any(|line| line.starts_with(&removed)), "{diff}");

    let top = node.run(&["snapshot", "browse", VOLUME, noon, "--quiet"]).await?;
    ensure!(top.lines().any(|line| line == "etc/"), "{top}");
    let folder = node.run(&["snapshot", "browse", VOLUME, noon, "/etc/"]).await?;
    ensure!(folder.lines().count() == 1, "it holds one file: {folder}");
    ensure!(folder.starts_with('-') && folder.ends_with(" app.conf\n"), "{folder}");
    let file = node.run(&["snapshot", "browse", VOLUME, noon, CONF]).await?;
    ensure!(file == "port = 80\n", "a file is printed as it is: {file:?}");
    let gone = node.run(&["snapshot", "browse", VOLUME, evening, CONF]).await;
    let is_told = |error: &anyhow::Error| error.to_string().contains("has no file or directory");
    ensure!(gone.as_ref().is_err_and(is_told), "{gone:?}");
    Ok(())
}

async fn the_volume_goes_back(
    mesh: &Mesh,
    user: &User,
    other: usize,
    morning: &str,
) -> Result<String> {
    write(mesh, other, "three").await?;
    ensure!(count(mesh, other).await? == 3);
    let back = |dry_run| VolumeRequest::Rollback {
        volume: user.volume.clone(),
        snapshot: morning.to_owned(),
        dry_run,
    };
    ensure!(user.change(back(true)).await?.dry_run && count(mesh, other).await? == 3);
    let done = user.change(back(false)).await?;
    ensure!(done.warnings.is_empty(), "{done:?}");
    ensure!(count(mesh, other).await? == 2, "the service sees the morning again");
    write(mesh, other, "another three").await?;
    mesh.until(other, PATIENCE, "replicas follow", |s| settled(s, NODES.len())).await?;
    let before = done.kept.context("what was before is kept")?;
    let status = mesh.status(other).await?;
    ensure!(status.attention.is_empty(), "a person wanted it so: {:?}", status.attention);
    Ok(before)
}

/// It is on the master alone, and shown on another node, whose agent is then killed.
async fn a_branch_is_a_folder(
    mesh: &mut Mesh,
    user: &User,
    other: usize,
    before: &str,
) -> Result<()> {
    let at = mesh.folder().join("a folder");
    let mount = |snapshot: &str| VolumeRequest::Mount {
        volume: user.volume.clone(),
        snapshot: snapshot.to_owned(),
        at: at.clone(),
    };
    let unmount = || VolumeRequest::Unmount { at: at.clone() };
    user.refused(mount(before), ErrorCode::Usage).await?;
    fs::create_dir(&at)?;
    user.refused(mount("none"), ErrorCode::Usage).await?;
    user.refused(unmount(), ErrorCode::NotFound).await?;
    user.change(mount(before)).await?;
    ensure!(fs::read_to_string(at.join(CONF))? == "port = 80\n", "the branch's file");
    ensure!(fs::remove_file(at.join(CONF)).is_err(), "nothing in it can be changed");
    user.refused(mount(before), ErrorCode::Usage).await?;
    user.change(unmount()).await?;
    ensure!(fs::read_dir(&at)?.next().is_none(), "the folder is as it was");

    user.change(mount(before)).await?;
    mesh.node_mut(other)?.kill().await?;
    ensure!(fs::read_dir(&at).is_err(), "nobody answers for it");
    mesh.node_mut(other)?.start(None)?;
    mesh.node_mut(other)?.wait_until_up().await?;
    ensure!(fs::read_dir(&at)?.next().is_none(), "the next agent took it away");
    mesh.until(other, PATIENCE, "all go on", |s| settled(s, NODES.len())).await?;
    Ok(())
}

async fn clones_live_their_own_lives(
    mesh: &Mesh,
    user: &User,
    other: usize,
    before: &str,
) -> Result<()> {
    let clone = |names: &[&str]| VolumeRequest::Clone {
        volume: user.volume.clone(),
        snapshot: Some(before.to_owned()),
        names: names.iter().copied().map(name).collect(),
        policy: PolicyDraft { remote_replicas: Some(0), ..PolicyDraft::default() },
    };
    user.refused(clone(&["a", VOLUME]), ErrorCode::Usage).await?;
    let from = format!("{VOLUME}@{before}");
    mesh.nodes()[other]
        .run(&["volume", "clone", &from, "a", "b", "--remote-replicas", "0"])
        .await?;
    let whole = |s: &Status| {
        let copied = |v: &flocker::api::VolumeStatus| {
            v.replicas.len() == 2 && v.replicas.iter().all(|r| r.acked)
        };
        s.volumes.len() == 3 && s.volumes.iter().filter(|v| v.name.as_str() != VOLUME).all(copied)
    };
    mesh.until(other, LONG, "clones have the copies that they want", whole).await?;
    ensure!(
        user.read("a", "newest", CONF).await? == "port = 80\n",
        "a clone has the branch's files"
    );

    let drop = |dry_run| VolumeRequest::DropBranch {
        volume: user.volume.clone(),
        branch: before.to_owned(),
        dry_run,
    };
    user.change(drop(true)).await?;
    ensure!(user.branches().await?.iter().any(|branch| branch.name == before));
    user.change(drop(false)).await?;
    ensure!(user.branches().await?.is_empty());
    user.refused(drop(false), ErrorCode::NotFound).await?;
    ensure!(user.read("b", "newest", CONF).await? == "port = 80\n", "a clone needs no branch");
    Ok(())
}

async fn the_trash_gives_back_and_forgets(mesh: &Mesh, user: &User, other: usize) -> Result<()> {
    let remove = |volume: &str, keep_ms| VolumeRequest::Remove {
        volume: name(volume),
        keep_ms,
        dry_run: false,
    };
    let day = 86_400_000;
    user.refused(remove(VOLUME, day), ErrorCode::Busy).await?;
    user.change(remove("a", day)).await?;
    let trashed = |s: &Status| s.trash.len() == 1 && s.volumes.len() == 2;
    mesh.until(other, PATIENCE, "it lies in the trash", trashed).await?;
    user.refused(remove("a", day), ErrorCode::NotFound).await?;
    user.change(VolumeRequest::Create { volume: name("a"), policy: PolicyDraft::default() })
        .await?;
    let undelete = |as_name: Option<&str>| VolumeRequest::Undelete {
        volume: "a".to_owned(),
        name: as_name.map(name),
    };
    user.refused(undelete(None), ErrorCode::Busy).await?;
    user.change(undelete(Some("a-again"))).await?;
    ensure!(user.read("a-again", "newest", CONF).await? == "port = 80\n", "it is as it was");

    let status = mesh.status(other).await?;
    let b = status.volumes.iter().find(|v| v.name.as_str() == "b").context("b")?.id;
    let held = |mesh: &Mesh| (0..NODES.len()).filter(|n| folder(mesh, *n, b).exists()).count();
    ensure!(held(mesh) == 2, "it has two copies");
    user.change(remove("b", 1000)).await?;
    mesh.until(other, LONG, "its time is over", |s| s.trash.is_empty()).await?;
    // Each node removes its copy by itself a moment later.
    mesh.until(other, LONG, "its copies are gone", |_| held(mesh) == 0).await?;
    Ok(())
}
