//! A container is frozen before its lease ends, even if its agent is killed or paused, and never has a network
//! again. Each host has its own Docker, and only cgroup v2. Needs root, docker.io, btrfs-progs and iproute2.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker::api::Status;
use flocker_base::{Clock as _, SystemClock};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::harness::mesh::{running_on, settled, since};
use flocker_chaos::{millis, say};
use rustix::process::{Signal, kill_process};

const HOSTS: [&str; 3] = ["host-1", "host-2", "host-3"];
const WITHIN: Duration = Duration::from_secs(60);

/// Answers, and notes a hundred times a second that it runs: by the clock that all machines share, and where
/// nothing is replicated. After the time, each beat has the lines of its routing table, the heading included.
const MANIFEST: &str = "
services:
  beat:
    image: busybox:debian
    command: [sh, -c, 'beat() { echo $$(cat /proc/uptime) $$(wc -l </proc/net/route) >> /dev/shm/beats; }; beat; httpd -p 80 -h /data; while :; do beat; usleep 10000; done']
    expose: [80]
    volumes: ['beat:/data']
volumes:
  beat:
    x-flocker: {replicas: 2, remote-replicas: 0, snapshot-every: 1s}
";

#[test]
fn a_container_stops_with_its_lease_though_its_agent_does_not_say_so() {
    fleet::run_with_cgroup_v2(&HOSTS, &["busybox"], async |fleet| all(fleet).await)
        .expect("it holds");
}

async fn all(fleet: &mut Fleet) -> Result<()> {
    fleet.load(&["busybox"])?;
    fleet.mesh.deploy_text(0, MANIFEST).await?;
    for (signal, what) in [(Signal::KILL, "killed"), (Signal::STOP, "stopped")] {
        let whole = |s: &Status| settled(s, HOSTS.len());
        let status = fleet.mesh.until(0, WITHIN, "it runs, with its replicas", whole).await?;
        let master = fleet.mesh.number_of(running_on(&status).context("it runs nowhere")?)?;
        let elsewhere = outlived(fleet, master, signal).await?;
        say(&format!(
            "its agent {what}, it stood still before it began elsewhere: after {elsewhere} ms"
        ));
    }
    fleet.mesh.judge_logs()
}

/// Sends this signal to the agent of the machine where the service runs: another one takes over, and there the
/// service begins only after it stands still here. Says how many milliseconds that took.
async fn outlived(fleet: &mut Fleet, master: usize, signal: Signal) -> Result<u64> {
    let former = Running::find(fleet, master)?;
    let through = (master + 1) % HOSTS.len();
    kill_process(fleet.agent(master)?, signal).context("cannot signal an agent")?;
    let at = SystemClock.boot();
    let elsewhere = |s: &Status| running_on(s).is_some_and(|node| node != HOSTS[master]);
    let status = fleet.mesh.until(through, WITHIN, "another machine leads", elsewhere).await?;
    let next = fleet.mesh.number_of(running_on(&status).context("it runs nowhere")?)?;
    let next = Running::find(fleet, next)?;
    let first = loop {
        if let Some(first) = next.beats()?.first() {
            break first.at;
        }
        ensure!(since(at) < millis(WITHIN), "the next never ran");
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    let last = former.beats()?.pop().context("it never ran")?;
    ensure!(last.has_routes, "its routes are not seen");
    let last = last.at;
    ensure!(last <= first, "one ran until {last}, the next from {first} on, in 1/100 s");
    ensure!(former.is_frozen(), "nobody stopped it");
    let took = since(at);

    let agent = fleet.mesh.node_mut(master)?;
    if signal == Signal::KILL {
        agent.died().await?;
        agent.start(None)?;
    } else {
        agent.resume()?;
    }
    agent.wait_until_up().await?;
    let began = SystemClock.boot();
    while former.process.exists() {
        ensure!(since(began) < millis(WITHIN), "the agent is back, and its container still there");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    // It may run until it has exited, to save what it holds in memory.
    let has_reach = former.beats()?.iter().any(|beat| beat.at > first && beat.has_routes);
    ensure!(!has_reach, "it had a network when it was ended");
    Ok(took)
}

struct Beat {
    /// In 1/100 s since the boot.
    at: u64,
    has_routes: bool,
}

/// A container that runs, and what is left of it afterwards.
struct Running {
    /// As the kernel shows it on its machine.
    process: PathBuf,
    group: PathBuf,
    beats: File,
}

impl Running {
    fn find(fleet: &Fleet, host: usize) -> Result<Self> {
        let machine = fleet.machine(host)?;
        let id = machine.docker(&["ps", "--quiet", "--filter", "label=org.flocker.name=beat"])?;
        let pid = machine.docker(&["inspect", "--format", "{{.State.Pid}}", id.trim()])?;
        let process = machine.root().join("proc").join(pid.trim());
        let groups = std::fs::read_to_string(process.join("cgroup")).context("it does not run")?;
        let group = groups.lines().find_map(|line| line.strip_prefix("0::/"));
        let group = group.filter(|group| group.starts_with("flocker.slice/"));
        let group = group.with_context(|| format!("not where the guard would look: {groups}"))?;
        let group = machine.root().join("sys/fs/cgroup").join(group);
        let beats = File::open(process.join("root/dev/shm/beats")).context("it does not beat")?;
        Ok(Self { process, group, beats })
    }

    /// Every time at which it ran, though it is gone by now.
    fn beats(&self) -> Result<Vec<Beat>> {
        let length = usize::try_from(self.beats.metadata()?.len())?;
        let mut text = vec![0; length];
        self.beats.read_exact_at(&mut text, 0).context("cannot read its beats")?;
        let text = String::from_utf8(text)?;
        let whole = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let beat = |line: &str| {
            let at = line.split(' ').next().context("no time")?.replace('.', "").parse()?;
            Ok(Beat { at, has_routes: !line.ends_with(" 1\n") })
        };
        whole.map(beat).collect()
    }

    fn is_frozen(&self) -> bool {
        let events = std::fs::read_to_string(self.group.join("cgroup.events")).unwrap_or_default();
        events.lines().any(|line| line == "frozen 1")
    }
}
