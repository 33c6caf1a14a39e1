//! Nodes that keep their volumes on btrfs, each in a file system that it makes itself, or on ZFS, each in a pool of
//! its own: a service writes, moves, loses its node and comes back elsewhere, then loses its disk, which hangs while
//! the node lives. Every write that was acknowledged is then in the running service or in a branch. On btrfs a
//! replica that its disk has spoilt is made anew, and a size limit holds. Needs root, btrfs-progs and zfs-fuse.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use flocker::api::{
    Destination, EventQuery, ExportRequest, MoveRequest, Status, VolumeChanged, VolumeReply,
    VolumeRequest,
};
use flocker_base::{Clock as _, Name, SystemClock};
use flocker_chaos::harness::binary;
use flocker_chaos::harness::loopback::Network;
use flocker_chaos::harness::mesh::{HOST, Mesh, PATIENCE, VOLUME, running_on, settled, since};
use flocker_chaos::harness::node::Node;
use flocker_chaos::harness::processes;
use flocker_chaos::harness::programs::need;
use flocker_chaos::invariants::evidence;
use flocker_chaos::invariants::process_watch::Watch;
use flocker_chaos::invariants::writes::account;
use flocker_chaos::workload::clients::{Clients, Load};
use flocker_chaos::{millis, say};
use rustix::process::{Pid, Signal, kill_process};

mod backups;
mod full_disk;
mod losses;
mod thinning;

const NODES: [(&str, &str); 3] = [("eu-1", "eu"), ("eu-2", "eu"), ("us-1", "us")];
const STORAGE: [&str; 4] = ["--storage", "btrfs", "--pool-size", "512M"];
const SNAPSHOT_EVERY: Duration = Duration::from_secs(1);
/// Time under load before each event.
const BEFORE: Duration = Duration::from_secs(2);
/// What a btrfs keeps one checksum of, in bytes.
const BLOCK: usize = 4096;

/// What the nodes mounted, to be unmounted whatever becomes of them.
struct Mounted(Vec<PathBuf>);

impl Drop for Mounted {
    fn drop(&mut self) {
        for folder in &self.0 {
            // A node that ended in order has done it.
            let mut command = Command::new("umount");
            let _ended = command.arg("--lazy").arg(folder).stderr(Stdio::null()).status();
        }
    }
}

/// What a node's volumes are on, by the node's number.
trait Disks {
    /// As a status names it.
    const KIND: &str;

    /// Has a node's disk answer nothing more, until what is answered goes.
    fn hang(&self, mesh: &Mesh, node: usize) -> Result<impl Drop>;
}

struct Btrfs;

impl Disks for Btrfs {
    const KIND: &str = "btrfs";

    fn hang(&self, mesh: &Mesh, node: usize) -> Result<impl Drop> {
        Frozen::new(mesh.nodes()[node].state_dir().join("pool"))
    }
}

/// A file system that takes no writes, until this goes.
struct Frozen(PathBuf);

impl Frozen {
    fn new(folder: PathBuf) -> Result<Self> {
        ensure!(Self::say("--freeze", &folder)?, "{} does not freeze", folder.display());
        Ok(Self(folder))
    }

    fn say(what: &str, folder: &Path) -> Result<bool> {
        let said = Command::new("fsfreeze").arg(what).arg(folder).status();
        Ok(said.context("cannot run fsfreeze (Debian's util-linux)")?.success())
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _it_may_be_gone = Self::say("--unfreeze", &self.0);
    }
}

/// A ZFS for each node, of which no other knows.
struct Zfs(Vec<Daemon>);

impl Disks for Zfs {
    const KIND: &str = "zfs";

    fn hang(&self, _mesh: &Mesh, node: usize) -> Result<impl Drop> {
        Stopped::new(self.0.get(node).context("no such node")?)
    }
}

/// A user-space ZFS with one pool, and mounts that nobody else has.
struct Daemon(Child);

impl Daemon {
    /// Starts one whose pool is in this file.
    async fn start(disk: &Path) -> Result<Self> {
        let begin = "for folder in /run/zfs /run/lock/zfs /var/lib/zfs; do \
                         mkdir -p $folder && mount -t tmpfs none $folder || exit; \
                     done; touch /run/zfs/ours; exec zfs-fuse --no-daemon --no-kstat-mount";
        // None of them makes a process of its own: in the end it is the daemon.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--", "unshare", "--mount", "--", "sh", "-c", begin]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let daemon = Self(command.spawn().context("cannot run setpriv (Debian's util-linux)")?);
        let began = SystemClock.boot();
        // Before it has its own mounts, it would see another ZFS of this computer.
        while !daemon.says("test -e /run/zfs/ours && zpool list") {
            ensure!(since(began) < 30_000, "zfs-fuse does not answer");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let disk = disk.display();
        let made = format!("truncate -s 512M {disk} && zpool create -m none tank {disk}");
        ensure!(daemon.says(&made), "no pool can be made in {disk}");
        Ok(daemon)
    }

    /// What to put before a command that is to see it.
    fn launcher(&self) -> [String; 5] {
        let target = self.0.id().to_string();
        ["nsenter", "--target", &target, "--mount", "--"].map(str::to_owned)
    }

    /// Whether this ends well.
    fn says(&self, line: &str) -> bool {
        let [program, arguments @ ..] = self.launcher();
        let mut command = Command::new(program);
        command
            .args(arguments)
            .args(["sh", "-c", line])
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        command.status().is_ok_and(|ended| ended.success())
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let daemon = i32::try_from(self.0.id()).ok().and_then(Pid::from_raw);
        Ok(kill_process(daemon.context("it has no number")?, signal)?)
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// A ZFS that answers nothing, until this goes.
struct Stopped<'a>(&'a Daemon);

impl<'a> Stopped<'a> {
    fn new(daemon: &'a Daemon) -> Result<Self> {
        daemon.signal(Signal::STOP).context("cannot stop zfs-fuse")?;
        Ok(Self(daemon))
    }
}

impl Drop for Stopped<'_> {
    fn drop(&mut self) {
        let _it_may_be_gone = self.0.signal(Signal::CONT);
    }
}

/// A mesh whose nodes have a ZFS each.
async fn on_zfs(network: &Network, size: usize) -> Result<(Mesh, Zfs)> {
    need("zfs-fuse", "zfs-fuse")?;
    let folder = tempfile::Builder::new().prefix("flocker-chaos-").tempdir()?;
    let binary = binary::flocker()?;
    let (mut nodes, mut daemons) = (Vec::new(), Vec::new());
    for ((name, region), host) in NODES.into_iter().take(size).zip(1..) {
        let daemon = Daemon::start(&folder.path().join(format!("{name}.disk"))).await?;
        let mut node = Node::new(name, region, network.address(host), folder.path(), &binary);
        node.set_launcher(daemon.launcher().map(Into::into).into());
        node.set_options(["--storage", "zfs:tank/flocker"].map(Into::into).into());
        nodes.push(node);
        daemons.push(daemon);
    }
    Ok((Mesh::of_nodes(nodes, folder, binary).await?, Zfs(daemons)))
}

/// The disk below the master's volumes hangs: another leads, though the node itself is well.
async fn lose_disk<D: Disks>(mesh: &Mesh, disks: &D) -> Result<()> {
    let victim = mesh.master(0).await?;
    let hung = disks.hang(mesh, victim)?;
    let began = SystemClock.boot();
    let witness = (victim + 1) % NODES.len();
    let elsewhere = |s: &Status| running_on(s).is_some_and(|node| node != NODES[victim].0);
    mesh.until(witness, PATIENCE * 2, "another node leads", elsewhere).await?;
    say(&format!("volumes on {}: another led {} ms after the disk hung", D::KIND, since(began)));
    drop(hung);
    mesh.until(witness, PATIENCE, "the disk works again", |s| settled(s, NODES.len())).await?;
    Ok(())
}

/// The folder that the service sees, on a master that has made its own btrfs.
async fn live(mesh: &Mesh, master: usize) -> Result<PathBuf> {
    let id = mesh.status(master).await?.volumes.first().context("the volume")?.id;
    Ok(mesh.nodes()[master].state_dir().join(format!("pool/flocker/volumes/{id}/live")))
}

/// Spoils a byte of this block wherever it is on a node's disk itself, of which its btrfs knows nothing.
fn spoil(node: &Node, wanted: &[u8]) -> Result<()> {
    let disk = File::options().read(true).write(true).open(node.state_dir().join("pool.btrfs"))?;
    let (mut block, mut found) = ([0; BLOCK], false);
    for at in (0..disk.metadata()?.len()).step_by(BLOCK) {
        disk.read_exact_at(&mut block, at)?;
        if block.as_slice() == wanted {
            disk.write_all_at(&[!block[0]], at)?;
            found = true;
        }
    }
    ensure!(found, "it is not on the disk of {}", node.name());
    Ok(disk.sync_all()?)
}

async fn scrub(node: &Node) -> Result<VolumeChanged> {
    let request = VolumeRequest::Scrub { volume: Name::new(VOLUME)? };
    match node.client().volume(&request, |_step| {}).await.context("the scrub")? {
        VolumeReply::Changed(done) => Ok(done),
        other => bail!("a scrub gives {other:?}"),
    }
}

async fn has_told(node: &Node, kind: &str) -> Result<()> {
    let events = node.client().events(&EventQuery::default()).await?.events;
    ensure!(events.iter().any(|event| event.kind == kind), "no {kind} among {events:?}");
    Ok(())
}

/// A btrfs mends nothing in place: the copy is given up and sent again. It is the one that leads next.
async fn a_spoilt_replica_is_made_anew(mesh: &Mesh) -> Result<()> {
    let from = mesh.master(0).await?;
    let (master, replica) = (&mesh.nodes()[from], &mesh.nodes()[(from + 1) % NODES.len()]);
    let whole = |s: &Status| settled(s, NODES.len());
    // No block is like another.
    let piece = |number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes();
    let content: Vec<u8> = (0..8192).flat_map(piece).collect();
    File::create_new(live(mesh, from).await?.join("precious"))?.write_all(&content)?;
    master.run(&["snapshot", "create", VOLUME]).await?;
    mesh.until(from, PATIENCE, "all copies have the file", whole).await?;
    spoil(replica, &content[BLOCK..2 * BLOCK])?;

    let says = |done: &VolumeChanged, what: &str| {
        let text = format!("the replica of {VOLUME} on {} {what}", replica.name());
        done.warnings.iter().any(|said| said.starts_with(&text))
    };
    let began = SystemClock.boot();
    let mut done = scrub(master).await?;
    // A node that has just started gives nothing up before another has confirmed its clock.
    while !says(&done, "was recreated") {
        ensure!(since(began) < millis(PATIENCE), "it is not made anew: {done:?}");
        tokio::time::sleep(Duration::from_millis(500)).await;
        done = scrub(master).await?;
    }
    ensure!(says(&done, "is damaged") && done.warnings.len() == 2, "it alone is damaged: {done:?}");
    has_told(master, "copy.damaged").await?;
    has_told(replica, "copy.discarded").await?;
    has_told(master, "copy.mended").await?;

    mesh.until(from, PATIENCE, "all copies are whole again", whole).await?;
    let again = scrub(master).await?;
    ensure!(again.text.starts_with("3 of 3 replicas") && again.warnings.is_empty(), "{again:?}");
    let into = mesh.folder().join("made anew");
    let request = ExportRequest { volume: Name::new(VOLUME)?, branch: None, into };
    replica.client().export(&request, |_step| {}).await.context("the export")?;
    ensure!(fs::read(request.into.join("precious"))? == content, "it holds something else");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_gets_a_btrfs_without_asking_and_a_size_limit_holds_there() {
    let options = ["--storage", "auto", "--pool-size", "512M"];
    let mut mesh = Mesh::start_with(&NODES[..1], &options).await.expect("a mesh");
    let _mounted = Mounted(vec![mesh.nodes()[0].state_dir().join("pool")]);
    if let Err(error) = limited(&mut mesh).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn limited(mesh: &mut Mesh) -> Result<()> {
    let node = &mesh.nodes()[0];
    let pool = fs::metadata(node.state_dir().join("pool.btrfs"));
    let pool =
        pool.context("no pool: needs root, btrfs-progs, and a folder that is on no btrfs")?;
    ensure!(pool.len() == 512 << 20, "the pool has {} bytes", pool.len());
    mesh.deploy_at(0, SNAPSHOT_EVERY).await?;
    let file = live(mesh, mesh.master(0).await?).await?.join("large");
    fill(&file).context("there is no limit yet")?;

    // The storage is told a moment after the map.
    node.run(&["volume", "resize", VOLUME, "2MiB"]).await?;
    let refused = |_: &Status| fill(&file).is_err_and(|e| e.kind() == io::ErrorKind::QuotaExceeded);
    mesh.until(0, PATIENCE, "a write beyond the limit fails", refused).await?;
    node.run(&["volume", "resize", VOLUME, "none"]).await?;
    mesh.until(0, PATIENCE, "the same write is taken again", |_| fill(&file).is_ok()).await?;
    mesh.judge_logs()?;
    mesh.stop().await
}

/// Writes 6 MiB, and gives their room back.
fn fill(path: &Path) -> io::Result<()> {
    let file = File::options().create(true).truncate(true).write(true).open(path);
    let written = file.and_then(|mut file| file.write_all(&vec![1; 6 << 20]));
    let _it_may_not_have_been_made = fs::remove_file(path);
    written
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volumes_on_btrfs_move_fail_over_and_keep_their_tails() {
    let mut mesh =
        Mesh::start_with(&NODES, &STORAGE).await.expect("a mesh: needs root, btrfs-progs");
    let pools = mesh.nodes().iter().map(|node| node.state_dir().join("pool"));
    let _mounted = Mounted(pools.collect());
    check(&mut mesh, &Btrfs).await;
    for node in mesh.nodes() {
        let pool = node.state_dir().join("pool/flocker");
        assert!(!pool.exists(), "{} left its volumes mounted", node.name());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volumes_on_zfs_move_fail_over_and_keep_their_tails() {
    let network = Network::claim(3).expect("a network");
    let (mut mesh, disks) =
        on_zfs(&network, NODES.len()).await.expect("a mesh: needs root, zfs-fuse");
    check(&mut mesh, &disks).await;
}

async fn check<D: Disks>(mesh: &mut Mesh, disks: &D) {
    if let Err(error) = all(mesh, disks).await {
        mesh.keep();
        panic!("{error:#}\nlogs and state are in {}", mesh.folder().display());
    }
}

async fn all<D: Disks>(mesh: &mut Mesh, disks: &D) -> Result<()> {
    mesh.deploy(SNAPSHOT_EVERY).await?;
    let all_have_it = |s: &Status| {
        s.nodes.iter().all(|n| n.storage.as_ref().is_some_and(|kind| kind.as_str() == D::KIND))
    };
    mesh.until(0, PATIENCE, "all nodes say what storage they have", all_have_it).await?;
    if D::KIND == Btrfs::KIND {
        a_spoilt_replica_is_made_anew(mesh).await?;
    }
    let mut watch = Watch::start(mesh.folder())?;
    let targets: Vec<_> = mesh.nodes().iter().map(|n| (n.name().to_owned(), n.http())).collect();
    let load = Load { host: HOST, clients: 2, pace: Duration::from_millis(10) };
    let clients = Clients::start(&targets, load, "storage");

    tokio::time::sleep(BEFORE).await;
    let from = mesh.master(0).await?;
    let to = (from + 1) % NODES.len();
    let request = MoveRequest {
        service: Name::new("tally")?,
        to: Destination::Node(Name::new(NODES[to].0)?),
    };
    mesh.nodes()[0].client().move_service(&request, |_step| {}).await.context("the move")?;
    ensure!(mesh.master(0).await? == to, "it runs elsewhere than it was moved to");

    tokio::time::sleep(BEFORE).await;
    let service = mesh.status(to).await?.services.first().and_then(|s| s.pid);
    mesh.node_mut(to)?.kill().await?;
    processes::kill_group(service.context("the service's process is not known")?)?;
    let elsewhere = |s: &Status| running_on(s).is_some_and(|node| node != NODES[to].0);
    mesh.until(from, PATIENCE, "the service runs elsewhere", elsewhere).await?;
    tokio::time::sleep(BEFORE).await;
    mesh.node_mut(to)?.start(None)?;
    mesh.node_mut(to)?.wait_until_up().await?;
    mesh.until(to, PATIENCE, "all copies are whole again", |s| settled(s, NODES.len())).await?;

    lose_disk(mesh, disks).await?;
    let from = mesh.master(0).await?;
    let history = clients.stop().await;
    let branches = evidence::in_branches(mesh, &mesh.status(to).await?).await?;
    let main = evidence::in_service(mesh, from).await?;
    let account = account(&history.acknowledged(), &main, &branches)?;
    ensure!(account.acknowledged > 0, "no write was acknowledged");
    watch.end()?;
    mesh.judge_logs()?;
    mesh.stop().await?;
    say(&format!(
        "volumes on {}: {} writes acknowledged, {} of them in branches alone, none lost",
        D::KIND,
        account.acknowledged,
        account.in_branches
    ));
    Ok(())
}
