//! Whether leases hold while replication keeps the whole machine busy: three agents, each the master of
//! a volume that is written all the time and whose snapshots go to both others, over and over. Beside them
//! threads write and sync to the same disk: what the processors do not get done keeps no disk busy.
//!
//! To be used in a network namespace of one's own: what its loopback interface carries is then what the
//! agents send. The room on the disk is bounded: each volume is written over, and old snapshots go.

use std::fs::File;
use std::io::{Seek as _, SeekFrom, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use flocker::api::Status;
use flocker_base::{Clock as _, Epoch, SystemClock};
use serde::Serialize;
use tokio::process::Command;

use super::costs::{Reading, count, count_u64, machine_ticks};
use super::load::Load;
use crate::harness::log::Mark;
use crate::harness::mesh::{LEASE, Mesh, PATIENCE};
use crate::stats::Summary;

/// The agents. All are of one region: each volume has a copy on each.
const NODES: [(&str, &str); 3] = [("a", "eu"), ("b", "eu"), ("c", "eu")];
/// Bytes of a volume that are written over and over. Every snapshot that is kept may have all of them for
/// itself, three times.
const CHURN: usize = 12 * 1024 * 1024;
/// Bytes of one write; each is synced, which keeps a disk busy at little cost to the processors.
const BLOCK: usize = 32 * 1024;
/// Threads that write and sync to the disk: while one prepares its next write, those of others are on it.
const WRITERS: usize = 4;
const MIB: usize = 1024 * 1024;
/// Between two snapshots of a volume.
const SNAPSHOT_EVERY: Duration = Duration::from_millis(500);
/// For how long all snapshots are kept; later there are none.
const KEEP: &str = "30s";
/// Between two looks at the leases.
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// What must be left on the disk: it ends before others have no room.
const ROOM: u64 = 8 << 30;
/// Between two lines that tell how it goes, and two looks at the room.
const TELL_EVERY: Duration = Duration::from_secs(300);
/// A disk's busy milliseconds are the tenth number after its name in `/proc/diskstats`.
const DISK_BUSY: usize = 3 + 9;

/// What is to be measured.
#[derive(Clone, Debug)]
pub struct Plan {
    /// For how long.
    pub span: Duration,
    /// Where the agents keep their states: its disk is the one that is kept busy.
    pub folder: PathBuf,
    /// The agents' binary.
    pub binary: PathBuf,
}

/// What came of it.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// For how long, in seconds.
    pub seconds: f64,
    /// Leases that ended though nobody gave them back.
    pub lost: usize,
    /// How often a service was frozen because its lease was late.
    pub frozen: usize,
    /// The least time that was left on a lease at any look, in milliseconds.
    pub least_left_ms: u64,
    /// What was left at each look, in milliseconds.
    pub left_ms: Option<Summary>,
    /// MiB that the agents sent to one another.
    pub streamed_mib: f64,
    /// How busy the cores were, in per cent.
    pub cores_busy: f64,
    /// How busy the disk was, in per cent of the time; nothing if the kernel does not say.
    pub disk_busy: Option<f64>,
    /// The lease's length, in milliseconds.
    pub lease_ms: u64,
}

/// Runs the agents and their volumes for the whole span.
///
/// # Errors
/// If the mesh does not come up or a volume does not get to its copies. A lost lease is no error: it is
/// a figure.
pub async fn run(plan: &Plan) -> Result<Report> {
    let up = Command::new("ip").args(["link", "set", "lo", "up"]).status().await;
    ensure!(up.context("cannot run `ip`")?.success(), "cannot raise the loopback interface");
    let mesh = Box::pin(Mesh::start_in(&plan.folder, &NODES, &[], &plan.binary)).await?;
    let own = std::env::current_exe().context("cannot tell where this program is")?;
    let text = manifest(own.to_str().context("a strange path")?);
    let deployment = flocker::manifest::parse("saturated", text.as_bytes(), &|_| None);
    let deployment =
        deployment.map_err(|fault| anyhow!("the harness deploys nonsense: {fault}"))?;
    mesh.nodes()[0].client().deploy(deployment).await.context("cannot deploy")?;
    for node in 0..NODES.len() {
        mesh.until(node, PATIENCE * 4, "all volumes have all copies", placed).await?;
    }
    let began = epochs(&mesh.status(0).await?);
    let load = Load::start(&plan.folder, 0, WRITERS)?;
    let marks: Vec<Mark> = mesh.nodes().iter().map(|n| n.log().mark()).collect();
    let (sent, ticks) = (Reading::take()?, machine_ticks()?);
    let (disk, from) = (disk_busy(&plan.folder), SystemClock.boot());
    let left = look_on(&mesh, plan).await?;
    let seconds = SystemClock.boot().saturating_since(from).as_secs_f64();
    let busy = disk.zip(disk_busy(&plan.folder)).map(|(from, to)| to.saturating_sub(from));
    drop(load);
    let sent = Reading::take()?.bytes_since(&sent, 1) / count(MIB);
    let (all, idle) = machine_ticks()?;
    let idle = count_u64(idle.saturating_sub(ticks.1)) / count_u64((all - ticks.0).max(1));
    let (mut lost, mut frozen) = (0, 0);
    for (node, mark) in mesh.nodes().iter().zip(marks) {
        let told = node.log().since(mark)?;
        lost += told.lines().filter(|line| line.contains("event=Lost")).count();
        frozen += told.lines().filter(|line| line.contains("event=Freeze")).count();
    }
    let ended = epochs(&mesh.status(0).await?);
    ensure!(lost > 0 || began == ended, "epochs rose unseen: {began:?} before, {ended:?} after");
    mesh.judge_logs()?;
    Ok(Report {
        seconds,
        lost,
        frozen,
        least_left_ms: left.iter().copied().min().context("no lease was ever seen")?,
        left_ms: Summary::of(&left.iter().map(|ms| count_u64(*ms)).collect::<Vec<_>>()),
        streamed_mib: sent,
        cores_busy: 100.0 * (1.0 - idle),
        disk_busy: busy.map(|ms| count_u64(ms) / seconds / 10.0),
        lease_ms: crate::millis(LEASE),
    })
}

/// What is left of each lease at each look, as its master says.
async fn look_on(mesh: &Mesh, plan: &Plan) -> Result<Vec<u64>> {
    let until = SystemClock.boot() + plan.span;
    let mut tell = SystemClock.boot();
    let mut left = Vec::new();
    while SystemClock.boot() < until {
        for node in mesh.nodes() {
            // An agent that is too busy to say is looked at again.
            let Ok(status) = node.prompt().status().await else { continue };
            let own =
                status.volumes.iter().filter(|v| v.master.as_ref() == Some(&status.viewed_from));
            left.extend(own.filter_map(|v| v.lease_left_ms));
        }
        if SystemClock.boot() >= tell {
            tell = tell + TELL_EVERY;
            let disk = rustix::fs::statvfs(&plan.folder).context("cannot tell the disk's room")?;
            let room = disk.f_bavail.saturating_mul(disk.f_frsize);
            ensure!(room >= ROOM, "ended for want of room: {} MiB are left", room >> 20);
            let least = left.iter().min().copied().unwrap_or(0);
            crate::say(&format!("{} looks, the least left was {least} ms", left.len()));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    Ok(left)
}

fn placed(status: &Status) -> bool {
    status.volumes.len() == NODES.len()
        && status.volumes.iter().all(|v| {
            v.master.is_some() && v.voters.len() == NODES.len() && v.replicas.len() == NODES.len()
        })
        && status.volumes.iter().all(|v| v.replicas.iter().all(|r| r.head.is_some()))
}

fn epochs(status: &Status) -> Vec<(String, Option<Epoch>)> {
    let mut all: Vec<_> = status.volumes.iter().map(|v| (v.name.to_string(), v.epoch)).collect();
    all.sort();
    all
}

/// For how many milliseconds since the boot the disk beneath a folder had something to do.
fn disk_busy(folder: &Path) -> Option<u64> {
    let device = std::fs::metadata(folder).ok()?.dev();
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let text = std::fs::read_to_string("/proc/diskstats").ok()?;
    let mut lines = text.lines().map(|line| line.split_ascii_whitespace().collect::<Vec<_>>());
    let of = [major.to_string(), minor.to_string()];
    let line = lines.find(|fields| fields.iter().take(2).eq(of.iter()))?;
    line.get(DISK_BUSY)?.parse().ok()
}

fn manifest(own: &str) -> String {
    // JSON is YAML: any path is quoted rightly.
    let command = serde_json::Value::from(vec![own, "churn"]);
    let every = SNAPSHOT_EVERY.as_millis();
    let copies = NODES.len() - 1;
    let mut services = String::from("services:\n");
    let mut volumes = String::from("volumes:\n");
    for (name, _) in NODES {
        services.push_str(&format!(
            "  writer-{name}:\n    command: {command}\n    volumes: [\"data-{name}:/data\"]\n    \
             x-flocker: {{engine: process, health: /healthz}}\n"
        ));
        volumes.push_str(&format!(
            "  data-{name}:\n    x-flocker: {{replicas: {copies}, remote-replicas: 0, snapshot-every: \
             {every}ms, keep-all: {KEEP}, keep-hourly: 0s, keep-daily: 0s}}\n"
        ));
    }
    services + &volumes
}

/// Writes a service's volume over and over, each block synced, for as long as the process lives.
///
/// # Errors
/// If the volume cannot be written to.
pub fn churn(volume: &Path) -> Result<!> {
    let path = volume.join("churn");
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    let mut file = file.with_context(|| format!("cannot open {}", path.display()))?;
    let mut block = vec![0; BLOCK];
    let mut state = u64::from(SystemClock.boot().since_boot().subsec_nanos()) | 1;
    loop {
        file.seek(SeekFrom::Start(0)).context("cannot go back")?;
        for _ in 0..CHURN / BLOCK {
            // Xorshift: nothing that compresses, and nothing that was there before.
            for word in block.as_chunks_mut().0 {
                state ^= state << 13;
                state ^= state >> 7;
                state ^= state << 17;
                *word = state.to_le_bytes();
            }
            file.write_all(&block).context("cannot write")?;
            file.sync_data().context("cannot sync")?;
        }
    }
}

impl Report {
    /// As lines for people.
    #[must_use]
    pub fn text(&self) -> String {
        let spread = self.left_ms.map_or_else(String::new, |left| {
            format!(" (median {:.0} ms, {} looks)", left.median, left.samples)
        });
        let disk = self.disk_busy.map_or_else(|| "?".to_owned(), |busy| format!("{busy:.0}"));
        format!(
            "{:.0} s with leases of {} ms: {} lost, {} times frozen\n\
             least time left on a lease: {} ms{spread}\n\
             sent between the agents: {:.0} MiB; cores busy {:.0} %, disk busy {disk} %",
            self.seconds,
            self.lease_ms,
            self.lost,
            self.frozen,
            self.least_left_ms,
            self.streamed_mib,
            self.cores_busy,
        )
    }
}
