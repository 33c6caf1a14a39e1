//! The command behind `scripts/measure`. It takes arguments and prints; what is measured and how
//! is in the library.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, Parser, Subcommand, ValueEnum};
use flocker::tally::{self, TallyOptions};
use flocker_chaos::harness::binary;
use flocker_chaos::harness::fleet;
use flocker_chaos::harness::programs::need;
use flocker_chaos::measure::agents::Whose;
use flocker_chaos::measure::host::{self, HostOptions};
use flocker_chaos::measure::run::{self, Plan};
use flocker_chaos::measure::{moves, saturated, storage, takeover, volumes};
use serde::Serialize;
use tokio::process::Command;
use tokio::sync::oneshot;

/// Measures flocker beside a peer, in one run on this machine, and gives the ratios.
#[derive(Debug, Parser)]
#[command(name = "scripts/measure", disable_help_subcommand = true)]
struct Arguments {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Real agents beside as many of `serf`: deaths, news, joins, idle cost, false alarms.
    ///
    /// Starts both meshes in network and process namespaces of their own and asks them in turns.
    /// Needs `serf`, `unshare` and `ip`, and 30 MiB for each agent. Ctrl-C ends everything.
    Gossip(Gossip),
    /// How soon another takes over, beside etcd's lease and ZooKeeper's session of the same length.
    ///
    /// Three servers of each, side by side on loopback addresses. Needs Debian's packages etcd-server,
    /// etcd-client and zookeeper, and 1 GiB of memory. Ctrl-C ends everything.
    Takeover(Takeover),
    /// Whether leases hold while replication streams keep all cores and the disk busy.
    ///
    /// Three agents in a network namespace of their own, each the master of a volume that is written all
    /// the time. Needs `unshare` and `ip`, and up to 20 GiB of disk: it ends when 8 are left. Ctrl-C
    /// ends everything.
    Saturated(Saturated),
    /// What an agent costs that leads thousands of volumes in which nothing is written.
    Volumes(Volumes),
    /// How fast volumes are copied, beside `btrfs send`, `syncoid`, `rsync`, TLS and ssh.
    ///
    /// Two nodes in one process replicate over QUIC on loopback: on btrfs, on user-space ZFS, in plain
    /// folders, and thousands of volumes. Needs root, 40 GiB of disk, and Debian's packages btrfs-progs,
    /// zfs-fuse, sanoid, rsync, openssh-server and iperf3, each for its part. Ctrl-C ends everything.
    Storage(Storage),
    /// What clients notice while services move, beside Docker's own stop and start.
    ///
    /// Three machines with a Docker each on this one: nginx, Redis, PostgreSQL and a volume of 1 GiB. Needs root,
    /// 12 GiB of memory and Debian's packages docker.io, btrfs-progs and iproute2. Ctrl-C ends everything.
    Moves(Moves),
    /// Holds one mesh; `gossip` starts it.
    #[command(hide = true)]
    Host(Host),
    /// The service that writes; `saturated` deploys it.
    #[command(hide = true)]
    Churn,
}

#[derive(Debug, Args)]
struct Gossip {
    /// Agents of each kind; several sizes are measured one after the other.
    #[arg(long, value_delimiter = ',', default_value = "10,20")]
    nodes: Vec<usize>,
    /// Agents of each kind that are killed and restarted, one at a time.
    #[arg(long, default_value_t = 8)]
    rounds: usize,
    /// Changes told in each mesh, one at a time.
    #[arg(long, default_value_t = 30)]
    events: usize,
    /// For how many seconds the idle meshes are looked at.
    #[arg(long, default_value_t = 45)]
    idle: u64,
    /// For how many seconds the smallest meshes run with all cores and the disk kept busy.
    #[arg(long, default_value_t = 120)]
    busy: u64,
    /// Where the agents keep their state: its disk counts, since each change is synced to it.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    folder: PathBuf,
    /// Print the document instead of the table.
    #[arg(long)]
    json: bool,
    /// Keep the agents' states and logs.
    #[arg(long)]
    keep: bool,
}

#[derive(Debug, Args)]
struct Takeover {
    /// The length of leases and sessions, in milliseconds.
    #[arg(long, default_value_t = 3_000)]
    lease: u64,
    /// How often who holds is killed.
    #[arg(long, default_value_t = 30)]
    kills: usize,
    /// How often who holds gives up by wish.
    #[arg(long, default_value_t = 30)]
    handoffs: usize,
    /// Where all keep their state.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    folder: PathBuf,
    /// Print the document instead of the table.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct Saturated {
    /// For how many seconds.
    #[arg(long, default_value_t = 3_600)]
    seconds: u64,
    /// Where the agents keep their state: its disk is the one that is kept busy.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    folder: PathBuf,
    /// Print the document instead of the text.
    #[arg(long)]
    json: bool,
    /// Already in a namespace of its own.
    #[arg(long, hide = true)]
    apart: bool,
}

#[derive(Debug, Args)]
struct Volumes {
    /// How many, one size after the other.
    #[arg(long, value_delimiter = ',', default_value = "0,1000,10000")]
    volumes: Vec<usize>,
    /// For how many seconds the agent is looked at, at each size.
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Where it keeps its state.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    folder: PathBuf,
    /// Print the document instead of the table.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct Storage {
    /// What is measured, one after the other.
    #[arg(long, value_delimiter = ',', default_value = "transport,btrfs,zfs,dir,many")]
    parts: Vec<storage::Part>,
    /// Files of one MiB in the volume that is copied.
    #[arg(long, default_value_t = 1_000)]
    files: usize,
    /// How often a large change is copied; a small one goes four times as often.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// How many volumes the last part has, one size after the other.
    #[arg(long, value_delimiter = ',', default_value = "1000,10000")]
    volumes: Vec<u32>,
    /// Their interval between two snapshots, in seconds.
    #[arg(long, default_value_t = 30)]
    interval: u64,
    /// Where the storage lies, in files: its disk counts.
    #[arg(long, default_value_os_t = std::env::temp_dir())]
    folder: PathBuf,
    /// Print the document instead of the table.
    #[arg(long)]
    json: bool,
    /// Already in namespaces of its own, with this folder.
    #[arg(long, hide = true)]
    apart: Option<PathBuf>,
}

#[derive(Debug, Args)]
struct Moves {
    /// How often the web server is moved; the others go a fifth as often.
    #[arg(long, default_value_t = 50)]
    moves: usize,
    /// Of the services web, cache, db and store only these.
    #[arg(long, value_delimiter = ',', value_name = "SERVICE")]
    only: Vec<String>,
    /// Print the document instead of the tables.
    #[arg(long)]
    json: bool,
    /// Already in namespaces of its own.
    #[arg(long, hide = true)]
    apart: bool,
}

#[derive(Debug, Args)]
struct Host {
    #[arg(long)]
    whose: WhoseWord,
    #[arg(long)]
    nodes: usize,
    #[arg(long)]
    folder: PathBuf,
    #[arg(long)]
    binary: PathBuf,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum WhoseWord {
    Ours,
    Serf,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // Nodes that run in this process have the threads that an agent has.
    let mut runtime = match arguments.what {
        What::Storage(_) | What::Moves(_) => tokio::runtime::Builder::new_multi_thread(),
        _ => tokio::runtime::Builder::new_current_thread(),
    };
    let runtime = runtime.enable_all().build();
    let outcome = runtime.context("cannot start").and_then(|runtime| {
        runtime.block_on(Box::pin(async move {
            match arguments.what {
                What::Gossip(gossip) => measure(gossip).await,
                What::Takeover(takeover) => measure_takeover(takeover).await,
                What::Saturated(saturated) if saturated.apart => measure_saturated(saturated).await,
                What::Saturated(_) => apart(&[], &["--apart".as_ref()]).await,
                What::Volumes(volumes) => measure_volumes(volumes).await,
                What::Storage(wanted) => measure_storage(wanted).await,
                What::Moves(moves) => measure_moves(moves).await,
                What::Host(host) => hold(host).await,
                What::Churn => churn().await,
            }
        }))
    });
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            flocker_chaos::say(&format!("error: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

async fn measure(gossip: Gossip) -> Result<()> {
    let plan = Plan {
        nodes: gossip.nodes,
        kills: gossip.rounds,
        events: gossip.events,
        idle: Duration::from_secs(gossip.idle),
        busy: Duration::from_secs(gossip.busy),
        folder: gossip.folder,
        binary: binary::flocker()?,
        keep: gossip.keep,
    };
    let report = tokio::select! {
        report = run::run(&plan) => report?,
        _told = tokio::signal::ctrl_c() => bail!("interrupted: every agent was ended"),
    };
    tell(&report, gossip.json, || report.table())
}

async fn measure_takeover(wanted: Takeover) -> Result<()> {
    let plan = takeover::Plan {
        lease: Duration::from_millis(wanted.lease),
        kills: wanted.kills,
        handoffs: wanted.handoffs,
        folder: wanted.folder,
        binary: binary::flocker()?,
    };
    let report = tokio::select! {
        report = Box::pin(takeover::run(&plan)) => report?,
        _told = tokio::signal::ctrl_c() => bail!("interrupted: everything was ended"),
    };
    tell(&report, wanted.json, || report.table())
}

async fn measure_saturated(wanted: Saturated) -> Result<()> {
    let span = Duration::from_secs(wanted.seconds);
    let plan = saturated::Plan { span, folder: wanted.folder, binary: binary::flocker()? };
    let report = Box::pin(saturated::run(&plan)).await?;
    tell(&report, wanted.json, || report.text())
}

async fn measure_volumes(wanted: Volumes) -> Result<()> {
    let span = Duration::from_secs(wanted.seconds);
    let Volumes { mut volumes, folder, json, .. } = wanted;
    volumes.sort_unstable();
    let plan = volumes::Plan { volumes, span, folder, binary: binary::flocker()? };
    let costs = tokio::select! {
        costs = Box::pin(volumes::run(&plan)) => costs?,
        _told = tokio::signal::ctrl_c() => bail!("interrupted: the agent was ended"),
    };
    tell(&costs, json, || volumes::table(&costs))
}

async fn measure_storage(wanted: Storage) -> Result<()> {
    let Some(folder) = wanted.apart else {
        ensure!(rustix::process::geteuid().is_root(), "it mounts file systems: run it as root");
        let folder = tempfile::Builder::new().prefix("flocker-storage-").tempdir_in(wanted.folder);
        let folder = folder.context("cannot make a folder")?;
        let mounts = ["--mount", "--propagation", "private"];
        return apart(&mounts, &["--apart".as_ref(), folder.path().as_ref()]).await;
    };
    let Storage { parts, files, rounds, volumes, json, .. } = wanted;
    let interval = Duration::from_secs(wanted.interval);
    let plan = storage::Plan { parts, files, rounds, volumes, interval, folder };
    let report = Box::pin(storage::run(&plan)).await?;
    tell(&report, json, || report.table())
}

async fn measure_moves(wanted: Moves) -> Result<()> {
    let plan = moves::Plan { moves: wanted.moves, only: wanted.only };
    if !wanted.apart {
        // Where the machines are, no packages can be fetched.
        moves::prepare(&plan)?;
        let own = std::env::current_exe().context("cannot tell where this program is")?;
        let mut command = fleet::apart(&own)?;
        let ended = command.args(std::env::args_os().skip(1)).arg("--apart").status();
        ensure!(ended.context("cannot run unshare")?.success(), "it has ended early: see above");
        return Ok(());
    }
    let report = Box::pin(moves::run(&plan)).await?;
    tell(&report, wanted.json, || report.table())
}

/// Runs this very command again in namespaces of its own, which end with it, with more arguments.
async fn apart(namespaces: &[&str], more: &[&OsStr]) -> Result<()> {
    need("unshare", "util-linux")?;
    need("ip", "iproute2")?;
    let own = std::env::current_exe().context("cannot tell where this program is")?;
    let mut command = Command::new("unshare");
    command.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc"]).args(namespaces);
    if !rustix::process::geteuid().is_root() {
        command.arg("--map-root-user");
    }
    command.arg("--").arg(own).args(std::env::args_os().skip(1)).args(more);
    let mut process =
        command.process_group(0).kill_on_drop(true).spawn().context("cannot run unshare")?;
    tokio::select! {
        ended = process.wait() => {
            let ended = ended.context("cannot wait for its end")?;
            ensure!(ended.success(), "it has ended with {ended}");
            Ok(())
        }
        _told = tokio::signal::ctrl_c() => bail!("interrupted: every agent was ended"),
    }
}

async fn churn() -> Result<()> {
    let options = TallyOptions::from_environment()?;
    let folder = options.folder.clone();
    let (ended, writing) = oneshot::channel();
    // It ends with the process: nobody waits for it.
    let write = move || drop(ended.send(saturated::churn(&folder)));
    let writer = std::thread::Builder::new().name("churn".to_owned()).spawn(write);
    drop(writer.context("cannot start a thread")?);
    tokio::select! {
        served = tally::run(options) => served,
        failed = writing => failed.context("the writer was cut short")?.map(|never| match never {}),
    }
}

/// Prints the result of the command: a document, or what people read.
#[expect(clippy::print_stdout, reason = "the result of the command")]
fn tell(report: &impl Serialize, json: bool, text: impl FnOnce() -> String) -> Result<()> {
    let text = if json {
        serde_json::to_string_pretty(report).context("cannot write the document")?
    } else {
        text()
    };
    println!("{text}");
    Ok(())
}

async fn hold(host: Host) -> Result<()> {
    let whose = match host.whose {
        WhoseWord::Ours => Whose::Ours,
        WhoseWord::Serf => Whose::Serf,
    };
    let Host { nodes, folder, binary, .. } = host;
    host::run(HostOptions { whose, nodes, folder, binary }).await
}
