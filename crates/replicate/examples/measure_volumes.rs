//! What thousands of volumes on one node cost: a master and a replica in one process, over streams in
//! memory, with one volume in a hundred written to in each interval. It prints a line a figure for
//! `docs/PERFORMANCE.md`, and must never be a test: it asserts that all arrives, not how soon. Run it by
//! `scripts/benchmarks/volumes`.

use std::collections::BTreeMap;
use std::error::Error;
use std::fs;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use flocker_base::{Clock, Epoch, Head, Name, StoreId, SystemClock, VolumeId};
use flocker_replicate::backend::memory::MemoryBackend;
use flocker_replicate::{
    Backend, DirBackend, Duty, Fence, FenceRefusal, NoHooks, Replicator, ReplicatorConfig, Still,
    Stream, Transport,
};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

const MASTER: StoreId = StoreId::from_bytes([1; 16]);
const REPLICA: StoreId = StoreId::from_bytes([2; 16]);
const EPOCH: Epoch = Epoch::new(0, 1);
/// Intervals that are measured, at rest and with changes.
const ROUNDS: u32 = 4;
/// How long one step may take altogether.
const WITHIN: Duration = Duration::from_secs(1800);

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [backend, volumes, seconds] = arguments.as_slice() else {
        return Err("usage: measure_volumes memory|dir VOLUMES INTERVAL_SECONDS".into());
    };
    let (volumes, interval) = (volumes.parse()?, Duration::from_secs(seconds.parse()?));
    let folder = tempfile::tempdir()?;
    let open = |name: &str| -> Result<Arc<dyn Backend>> {
        Ok(match backend.as_str() {
            "memory" => Arc::new(MemoryBackend::new()?),
            "dir" => Arc::new(DirBackend::open(folder.path().join(name))?),
            other => return Err(format!("no backend '{other}': memory or dir").into()),
        })
    };
    let (master, replica) = (open("master")?, open("replica")?);
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    say(&format!("{volumes} volumes on '{backend}', an interval of {interval:?}"))?;
    runtime.block_on(Box::pin(measure(master, replica, volumes, interval)))
}

fn say(line: &str) -> io::Result<()> {
    writeln!(io::stdout().lock(), "{line}")
}

/// Every volume is the master's.
#[derive(Debug)]
struct Always;

impl Fence for Always {
    fn may_write(&self, _volume: VolumeId) -> Option<Epoch> {
        Some(EPOCH)
    }

    fn admit(&self, _: VolumeId, _: StoreId, _: Epoch) -> std::result::Result<(), FenceRefusal> {
        Ok(())
    }
}

/// Streams through memory to the replica.
#[derive(Debug, Default)]
struct Memory {
    replica: OnceLock<Replicator>,
    serving: Mutex<JoinSet<()>>,
}

#[async_trait]
impl Transport for Memory {
    async fn open(&self, _to: StoreId) -> io::Result<Box<dyn Stream>> {
        let replica = self.replica.get().cloned().ok_or(io::ErrorKind::ConnectionRefused)?;
        let (near, far) = tokio::io::duplex(256 * 1024);
        let mut serving = self.serving.lock().unwrap_or_else(PoisonError::into_inner);
        while serving.try_join_next().is_some() {}
        serving.spawn(async move { replica.serve(MASTER, Box::new(far)).await });
        Ok(Box::new(near))
    }

    fn region_of(&self, _peer: StoreId) -> Option<Name> {
        None
    }
}

fn volume(number: u32) -> VolumeId {
    let mut bytes = [7; 16];
    bytes[..4].copy_from_slice(&number.to_be_bytes());
    VolumeId::from_bytes(bytes)
}

async fn measure(
    master: Arc<dyn Backend>,
    replica: Arc<dyn Backend>,
    volumes: u32,
    interval: Duration,
) -> Result<()> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let folders = make(&*master, volumes)?;
    let net = Arc::new(Memory::default());
    let node = |backend: Arc<dyn Backend>, seed: u8| {
        let config = ReplicatorConfig::default();
        Replicator::new(config, backend, Arc::new(Always), net.clone(), clock.clone(), [seed; 32])
    };
    let (ours, theirs) = (node(master, 1)?, node(replica, 2)?);
    net.replica.get_or_init(|| theirs);
    let duty = |number| Duty {
        volume: volume(number),
        epoch: EPOCH,
        interval,
        targets: vec![REPLICA],
        early: false,
        relays: BTreeMap::new(),
        max_deferral: Duration::MAX,
        quiesce: Arc::new(Still),
        hooks: Arc::new(NoHooks),
    };
    let stop = CancellationToken::new();
    let mut tasks = JoinSet::new();
    let (running, until) = (ours.clone(), stop.clone());
    tasks.spawn(async move { running.run(until).await });

    let before = Spent::now(&*clock)?;
    let all: BTreeMap<VolumeId, Option<Head>> = (0..volumes).map(|n| (volume(n), None)).collect();
    ours.set_duties((0..volumes).map(duty).collect());
    let _lags = arrive(&ours, all, &*clock).await?;
    before.show("all snapshotted and sent once", &Spent::now(&*clock)?, 1)?;

    let before = Spent::now(&*clock)?;
    tokio::time::sleep(interval * ROUNDS).await;
    before.show("nothing changes, an interval", &Spent::now(&*clock)?, ROUNDS)?;

    let before = Spent::now(&*clock)?;
    let mut lags = Vec::new();
    for round in 0..ROUNDS {
        let began = clock.boot();
        let progress = ours.progress().borrow().clone();
        let mut waiting = BTreeMap::new();
        for number in (round..volumes).step_by(100) {
            write(&folders[number as usize], round)?;
            let id = volume(number);
            waiting.insert(id, progress.get(&id).and_then(|p| p.replicas.get(&REPLICA)?.acked));
        }
        lags.extend(arrive(&ours, waiting, &*clock).await?);
        tokio::time::sleep(interval.saturating_sub(clock.boot().saturating_since(began))).await;
    }
    before.show("one volume in 100 changes, an interval", &Spent::now(&*clock)?, ROUNDS)?;
    lags.sort_unstable();
    let at = |percent: usize| lags[(lags.len() - 1) * percent / 100].as_secs_f64();
    say(&format!(
        "from a write to its durable copy: median {:.2} s, p99 {:.2} s, worst {:.2} s ({} writes)",
        at(50),
        at(99),
        at(100),
        lags.len()
    ))?;
    stop.cancel();
    while tasks.join_next().await.is_some() {}
    Ok(())
}

fn make(master: &dyn Backend, volumes: u32) -> Result<Vec<PathBuf>> {
    let mut folders = Vec::new();
    for number in 0..volumes {
        master.create(volume(number))?;
        let folder = master.promote(volume(number))?;
        write(&folder, u32::MAX)?;
        folders.push(folder);
    }
    Ok(folders)
}

#[expect(clippy::disallowed_methods, reason = "a user's file, not a state file")]
fn write(folder: &std::path::Path, round: u32) -> io::Result<()> {
    fs::write(folder.join("file"), format!("{round}").repeat(500))
}

/// Waits until the replica holds a newer snapshot of each volume than this one. Answers how long each
/// took.
async fn arrive(
    ours: &Replicator,
    mut waiting: BTreeMap<VolumeId, Option<Head>>,
    clock: &dyn Clock,
) -> Result<Vec<Duration>> {
    let began = clock.boot();
    let mut lags = Vec::new();
    let mut progress = ours.progress();
    while !waiting.is_empty() {
        let known = progress.borrow_and_update().clone();
        let now = clock.boot();
        waiting.retain(|volume, before| {
            let acked = known.get(volume).and_then(|p| p.replicas.get(&REPLICA)?.acked);
            let arrived = acked > *before;
            if arrived {
                lags.push(now.saturating_since(began));
            }
            !arrived
        });
        drop(known);
        if !waiting.is_empty() {
            // A look at thousands of volumes for each that arrives would be what is measured.
            tokio::time::sleep(Duration::from_millis(20)).await;
            tokio::time::timeout(WITHIN, progress.changed()).await??;
        }
    }
    Ok(lags)
}

/// What the process has used so far.
struct Spent {
    at: flocker_base::BootTime,
    cpu: Duration,
    resident_mib: u64,
}

impl Spent {
    fn now(clock: &dyn Clock) -> Result<Self> {
        let status = fs::read_to_string("/proc/self/status")?;
        let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = resident.and_then(|rest| rest.split_whitespace().next()).ok_or("no VmRSS")?;
        let used = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
        let cpu = Duration::new(u64::try_from(used.tv_sec)?, u32::try_from(used.tv_nsec)?);
        Ok(Self { at: clock.boot(), cpu, resident_mib: kib.parse::<u64>()? / 1024 })
    }

    /// Prints what was used since, shared out over so many rounds.
    fn show(&self, what: &str, after: &Self, rounds: u32) -> io::Result<()> {
        let (cpu, time) = ((after.cpu - self.cpu) / rounds, (after.at - self.at) / rounds);
        say(&format!(
            "{what}: {:.2} s of CPU in {:.1} s, {} MiB resident",
            cpu.as_secs_f64(),
            time.as_secs_f64(),
            after.resident_mib
        ))
    }
}
