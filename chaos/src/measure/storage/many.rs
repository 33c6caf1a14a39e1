//! Thousands of volumes on two nodes, each with a btrfs of its own: what it takes to look at them all and to
//! snapshot them all beside as many commands of `btrfs`, and what an interval costs at rest and with
//! one volume in a hundred written to.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker_base::{BootTime, Clock as _, Head, SystemClock, VolumeId};
use flocker_replicate::{Backend as _, BtrfsBackend, Duty, NoHooks, Still};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::Plan;
use super::compared::Compared;
use super::grounds::Grounds;
use super::nodes::{EPOCH, Nodes, REPLICA};
use super::shell::Shell;
use crate::measure::costs::{TICKS, count, count_u64, resident_mib, ticks_of};
use crate::measure::ms;

/// Snapshots that are taken at once: as many as the schedule has taken.
const AT_ONCE: usize = 64;
/// Volumes that the commands copy one after the other; their time is scaled to all.
const COPIED: usize = 50;
/// How often the volumes are looked at.
const LOOKS: usize = 9;
/// Intervals that are looked at, at rest and with changes.
const INTERVALS: u32 = 2;
/// One volume in so many changes in an interval.
const ONE_IN: usize = 100;
/// How long all may take to arrive.
const WITHIN: Duration = Duration::from_secs(1800);

pub(super) async fn measure(grounds: &Grounds, plan: &Plan) -> Result<Vec<Compared>> {
    let (near, far) = (grounds.btrfs("near-many", 24)?, grounds.btrfs("far-many", 24)?);
    let mut rows = Vec::new();
    for (round, volumes) in plan.volumes.iter().enumerate() {
        let of = |at: &Path| BtrfsBackend::open(at.join(format!("volumes-{volumes}")));
        let many = Many::make(of(&near)?, of(&far)?, *volumes)?;
        crate::say(&format!("many: {volumes} volumes are made"));
        if round == 0 {
            rows.extend(many.beside_commands(&near, &far).await?);
        }
        rows.extend(many.at_intervals(plan.interval).await?);
    }
    Ok(rows)
}

struct Many {
    nodes: Nodes,
    volumes: Vec<VolumeId>,
    /// Their live folders on the first node.
    folders: Vec<PathBuf>,
}

impl Many {
    fn make(master: BtrfsBackend, replica: BtrfsBackend, volumes: u32) -> Result<Self> {
        let id = |number: u32| {
            let mut bytes = [7; 16];
            bytes[..4].copy_from_slice(&number.to_be_bytes());
            VolumeId::from_bytes(bytes)
        };
        let volumes: Vec<VolumeId> = (0..volumes).map(id).collect();
        let make = |volumes: &[VolumeId]| -> Result<Vec<PathBuf>> {
            let made = volumes.iter().map(|volume| {
                master.create(*volume)?;
                Ok(master.promote(*volume)?)
            });
            made.collect()
        };
        // Together they share the file system's commits.
        let part = volumes.len().div_ceil(AT_ONCE).max(1);
        let folders = std::thread::scope(|scope| -> Result<Vec<PathBuf>> {
            let making: Vec<_> =
                volumes.chunks(part).map(|part| scope.spawn(move || make(part))).collect();
            let mut folders = Vec::new();
            for made in making {
                folders.extend(made.join().ok().context("a thread died")??);
            }
            Ok(folders)
        })?;
        Ok(Self { nodes: Nodes::start(Arc::new(master), Arc::new(replica))?, volumes, folders })
    }

    /// Looks and snapshots beside the commands that do the same.
    async fn beside_commands(&self, near: &Path, far: &Path) -> Result<[Compared; 2]> {
        let mut shell = Shell::start().await?;
        let (sent, came) = (near.join("sent"), far.join("came"));
        let (sent, came) = (sent.display(), came.display());
        shell.run(&format!("mkdir {sent} {came}")).await?;
        list("/run/all", &self.folders)?;
        list("/run/some", &self.folders[..COPIED.min(self.folders.len())])?;
        write(&self.folders, 1)?;
        let ours = ms(self.snapshot_all().await?);
        let mut looks = Vec::new();
        for _ in 0..LOOKS {
            let began = SystemClock.boot();
            let changed = self.nodes.master.backend.changed(&self.volumes)?;
            looks.push(ms(SystemClock.boot() - began));
            ensure!(changed.is_empty(), "{} volumes changed while at rest", changed.len());
        }
        let copy = |number: u32, base: &str| {
            format!(
                "n=0; while read -r live; do n=$((n + 1)); \
                 btrfs subvolume snapshot -r \"$live\" {sent}/$n-{number} && \
                 btrfs send {base} {sent}/$n-{number} | btrfs receive {came} || exit; \
                 done </run/some"
            )
        };
        shell.run(&copy(1, "")).await?;
        let some = ms(shell.run(&copy(2, &format!("-p {sent}/$n-1"))).await?);
        let scale = count(self.volumes.len()) / count(COPIED.min(self.volumes.len()));
        write(&self.folders, 2)?;
        let snapshots = format!(
            "n=0; while read -r live; do n=$((n + 1)); \
             btrfs subvolume snapshot -r \"$live\" {sent}/all-$n || exit; done </run/all"
        );
        let theirs = ms(shell.run(&snapshots).await?);
        shell.run(&format!("btrfs subvolume delete {sent}/* {came}/*")).await?;
        let all = self.volumes.len();
        Ok([
            Compared::alone("many_look", &format!("a look at {all} volumes at rest, ms"), &looks)
                .beside("a snapshot, sent and received, each", &[some * scale])
                .at_most("V3", 0.01),
            Compared::alone(
                "many_snapshots",
                &format!("{all} written volumes snapshotted, ms"),
                &[ours],
            )
            .beside("one command after another", &[theirs])
            .at_most("V4", 0.5),
        ])
    }

    async fn snapshot_all(&self) -> Result<Duration> {
        let began = SystemClock.boot();
        let mut tasks = JoinSet::new();
        let mut waiting = self.volumes.iter().copied();
        loop {
            while tasks.len() < AT_ONCE
                && let Some(volume) = waiting.next()
            {
                let replicator = self.nodes.master.replicator.clone();
                tasks.spawn(async move { replicator.snapshot_now(volume).await });
            }
            let Some(ended) = tasks.join_next().await else { break };
            ensure!(ended.context("a task died")??.is_new, "a written volume seems unchanged");
        }
        Ok(SystemClock.boot() - began)
    }

    /// What the schedule costs both nodes together.
    async fn at_intervals(&self, interval: Duration) -> Result<Vec<Compared>> {
        let replicator = &self.nodes.master.replicator;
        let stop = CancellationToken::new();
        let _stop = stop.clone().drop_guard();
        let mut running = JoinSet::new();
        let (runs, until) = (replicator.clone(), stop.clone());
        running.spawn(async move { runs.run(until).await });
        let duty = |volume: &VolumeId| Duty {
            volume: *volume,
            epoch: EPOCH,
            interval,
            targets: vec![REPLICA],
            early: false,
            relays: BTreeMap::new(),
            max_deferral: Duration::MAX,
            quiesce: Arc::new(Still),
            hooks: Arc::new(NoHooks),
        };
        replicator.set_duties(self.volumes.iter().map(duty).collect());
        let all = self.volumes.iter().map(|volume| (*volume, None)).collect();
        self.arrive(all).await?;
        crate::say(&format!("many: {} volumes are copied once", self.volumes.len()));
        // What followed from it is done by then.
        tokio::time::sleep(interval).await;
        let meter = Meter::start()?;
        tokio::time::sleep(interval * INTERVALS).await;
        let at_rest = meter.cpu_percent()?;
        let (meter, mut lags) = (Meter::start()?, Vec::new());
        for round in 0..INTERVALS {
            let began = SystemClock.boot();
            lags.extend(self.change_some(round as usize).await?);
            tokio::time::sleep(interval.saturating_sub(SystemClock.boot() - began)).await;
        }
        let changing = meter.cpu_percent()?;
        let name = |what: &str| format!("many_{}_{what}", self.volumes.len());
        let what = |what: &str| {
            format!("{} volumes, interval {} s: {what}", self.volumes.len(), interval.as_secs())
        };
        let memory = resident_mib(std::process::id())?;
        Ok(vec![
            Compared::alone(&name("rest"), &what("CPU at rest, % of a core"), &[at_rest]),
            Compared::alone(&name("changing"), &what("CPU, 1 % changes, % of a core"), &[changing])
                .at_most("one core", 100.0),
            Compared::alone(&name("memory"), &what("memory, MiB"), &[memory]),
            Compared::alone(&name("lag"), &what("a write to its durable copy, s"), &lags),
        ])
    }

    /// Writes to one volume in a hundred, and answers how many seconds each took to its copy.
    async fn change_some(&self, round: usize) -> Result<Vec<f64>> {
        let progress = self.nodes.master.replicator.progress().borrow().clone();
        let mut waiting = BTreeMap::new();
        for at in (round..self.volumes.len()).step_by(ONE_IN) {
            let volume = self.volumes[at];
            write(&self.folders[at..=at], 3 + round)?;
            let acked = progress.get(&volume).and_then(|it| it.replicas.get(&REPLICA)?.acked);
            waiting.insert(volume, acked);
        }
        self.arrive(waiting).await
    }

    /// Waits until the replica holds something newer of each volume.
    async fn arrive(&self, mut waiting: BTreeMap<VolumeId, Option<Head>>) -> Result<Vec<f64>> {
        let began = SystemClock.boot();
        let mut lags = Vec::new();
        let mut progress = self.nodes.master.replicator.progress();
        while !waiting.is_empty() {
            let known = progress.borrow_and_update().clone();
            let lag = (SystemClock.boot() - began).as_secs_f64();
            waiting.retain(|volume, before| {
                let acked = known.get(volume).and_then(|it| it.replicas.get(&REPLICA)?.acked);
                let arrived = acked > *before;
                if arrived {
                    lags.push(lag);
                }
                !arrived
            });
            drop(known);
            if !waiting.is_empty() {
                // To look at thousands of volumes for each that arrives would be what is measured.
                tokio::time::sleep(Duration::from_millis(50)).await;
                let changed = tokio::time::timeout(WITHIN, progress.changed()).await;
                changed.with_context(|| format!("{} volumes do not arrive", waiting.len()))??;
            }
        }
        Ok(lags)
    }
}

/// What this process used since a moment.
struct Meter {
    at: BootTime,
    ticks: u64,
}

impl Meter {
    fn start() -> Result<Self> {
        Ok(Self { at: SystemClock.boot(), ticks: ticks_of(std::process::id())? })
    }

    fn cpu_percent(&self) -> Result<f64> {
        let ticks = ticks_of(std::process::id())?.saturating_sub(self.ticks);
        Ok(100.0 * count_u64(ticks) / TICKS / (SystemClock.boot() - self.at).as_secs_f64())
    }
}

#[expect(clippy::disallowed_methods, reason = "users' files, not state files")]
fn write(folders: &[PathBuf], round: usize) -> Result<()> {
    for folder in folders {
        let written = std::fs::write(folder.join("file"), format!("{round}").repeat(4096));
        written.with_context(|| format!("cannot write to {}", folder.display()))?;
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "a list for a shell, not a state file")]
fn list(at: &str, folders: &[PathBuf]) -> Result<()> {
    let lines: String = folders.iter().map(|folder| format!("{}\n", folder.display())).collect();
    std::fs::write(at, lines).with_context(|| format!("cannot write {at}"))
}
