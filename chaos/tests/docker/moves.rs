//! A service in a container is moved between machines, and at each step of it the machine that it goes to dies, or
//! the one that it comes from, or the two no longer hear one another. Then one instance serves everybody, on all that
//! was replicated. Needs root, docker.io, btrfs-progs and iproute2.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker::api::Status;
use flocker_base::{Clock as _, SystemClock};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::harness::mesh::{running_on, settled, since};
use flocker_chaos::harness::netns::address;
use flocker_chaos::nemesis::moving::Moving;
use flocker_chaos::{millis, say};
use rustix::process::{Signal, kill_process};

const HOSTS: [&str; 3] = ["host-1", "host-2", "host-3"];
const PORT: u16 = 6379;
const WELL_WITHIN: Duration = Duration::from_secs(90);
/// Longer than any lease.
const CUT_FOR: Duration = Duration::from_secs(6);
/// Time for one answer.
const ANSWER: Duration = Duration::from_secs(10);
/// The steps that only a container has, or takes in another way than a process; `scripts/nemesis` strikes those of
/// processes.
const STEPS: [&str; 4] = ["image", "prepare", "stop", "start"];

const MANIFEST: &str = "
services:
  store:
    image: redis:debian
    expose: [6379]
    volumes: ['store:/data']
    x-flocker: {routes: ['tcp://:6379']}
volumes:
  store: {x-flocker: {replicas: 2, remote-replicas: 0, snapshot-every: 500ms}}
";

#[derive(Clone, Copy, Debug)]
enum Fault {
    TargetDies,
    SourceDies,
    Cut,
}

#[test]
fn a_move_that_is_cut_short_leaves_one_instance_with_its_data() {
    fleet::run(&HOSTS, &["redis"], async |fleet| all(fleet).await).expect("it holds");
}

async fn all(fleet: &mut Fleet) -> Result<()> {
    fleet.load(&["redis"])?;
    fleet.mesh.deploy_text(0, MANIFEST).await?;
    for step in STEPS {
        for fault in [Fault::TargetDies, Fault::SourceDies, Fault::Cut] {
            let struck = strike(fleet, step, fault).await;
            struck.with_context(|| format!("{fault:?} at the step '{step}'"))?;
        }
    }
    fleet.mesh.judge_logs()
}

async fn strike(fleet: &mut Fleet, step: &str, fault: Fault) -> Result<()> {
    let whole = |s: &Status| settled(s, HOSTS.len());
    let status = fleet.mesh.until(0, WELL_WITHIN, "all is well", whole).await?;
    let source = fleet.mesh.number_of(running_on(&status).context("it runs nowhere")?)?;
    let (target, through) = ((source + 1) % HOSTS.len(), (source + 2) % HOSTS.len());
    let safe = count(through).context("before the move")?;
    replicated(fleet, through).await?;

    let moving = Moving::start(&fleet.mesh, source, target, step).await?;
    let victim = if matches!(fault, Fault::TargetDies) { target } else { source };
    let agent = fleet.agent(victim)?;
    // A step lasts a few milliseconds, and what is to happen takes some as well: the agent gets no further.
    let at = if matches!(fault, Fault::Cut) {
        kill_process(agent, Signal::STOP).context("cannot stop an agent")?;
        fleet.part(source, target)?;
        // What started it stands still as well, and wakes it.
        fleet.mesh.node_mut(victim)?.resume()?;
        SystemClock.boot()
    } else {
        kill_process(agent, Signal::KILL).context("cannot kill an agent")?;
        fleet.kill(victim).await?
    };
    let counted = loop {
        match count(through) {
            Ok(counted) => break counted,
            Err(error) => ensure!(since(at) < millis(WELL_WITHIN), "nobody serves: {error:#}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    say(&format!("{fault:?} at the step '{step}': served {} ms later", since(at)));
    ensure!(counted > safe, "{safe} was replicated, and it goes on with {counted}");

    if matches!(fault, Fault::Cut) {
        tokio::time::sleep((at + CUT_FOR).saturating_since(SystemClock.boot())).await;
        fleet.mend()?;
    } else {
        fleet.revive(victim).await?;
    }
    moving.end().await;
    for host in 0..HOSTS.len() {
        fleet.mesh.until(host, WELL_WITHIN, "all is well after it", whole).await?;
    }
    let mended = SystemClock.boot();
    while servers()? != 1 {
        ensure!(since(mended) < millis(WELL_WITHIN), "{} instances run", servers()?);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    ensure!(count(through)? > counted, "what was counted since is lost");
    Ok(())
}

/// Counts on through a machine, in a connection of its own.
fn count(through: usize) -> Result<u64> {
    let at = SocketAddr::from((address(through), PORT));
    let mut stream = TcpStream::connect_timeout(&at, ANSWER)?;
    stream.set_read_timeout(Some(ANSWER))?;
    stream.write_all(b"INCR counted\r\n")?;
    let mut answer = String::new();
    BufReader::new(stream).read_line(&mut answer)?;
    let number = answer.trim().strip_prefix(':').and_then(|number| number.parse().ok());
    number.with_context(|| format!("it answers {answer:?}"))
}

/// Waits until what is there now is in a snapshot on every machine.
async fn replicated(fleet: &Fleet, through: usize) -> Result<()> {
    let oldest = |s: &Status| s.volumes.first()?.replicas.iter().filter_map(|it| it.head).min();
    // One may have been under way.
    for _ in 0..2 {
        let last = oldest(&fleet.mesh.status(through).await?);
        // Without a change there is no snapshot.
        count(through)?;
        let newer = |s: &Status| oldest(s) > last;
        fleet.mesh.until(through, WELL_WITHIN, "a new snapshot is everywhere", newer).await?;
    }
    Ok(())
}

/// How many servers there are on all machines, frozen ones among them.
fn servers() -> Result<usize> {
    let entries = std::fs::read_dir("/proc").context("cannot see processes")?;
    let names = entries.flatten().map(|entry| std::fs::read_to_string(entry.path().join("comm")));
    Ok(names.flatten().filter(|name| name.trim() == "redis-server").count())
}
