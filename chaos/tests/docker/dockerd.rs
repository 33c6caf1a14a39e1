//! Docker itself fails in the middle of a deployment: at each step it hangs on one machine, is killed on another and
//! ends in order on a third. All that was written stays, and everything runs as is wanted once it is back. An image
//! that no one has is named. Needs root, docker.io, btrfs-progs and iproute2.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker::api::{ServiceState, Status};
use flocker_base::{Clock as _, SystemClock};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::harness::log::Mark;
use flocker_chaos::harness::mesh::since;
use flocker_chaos::{millis, say};
use tokio::io::{AsyncBufReadExt as _, BufReader};

const HOSTS: [&str; 3] = ["host-1", "host-2", "host-3"];
const WITHIN: Duration = Duration::from_secs(90);
/// What befalls the Docker of each machine.
const FAULTS: [&str; 3] = ["STOP", "KILL", "TERM"];
/// For so long.
const GONE: Duration = Duration::from_secs(2);
/// The steps by which a new definition takes the place of the former one, as Docker tells of them.
const STEPS: [&str; 5] = ["die", "create", "start", "exec_create", "destroy"];

fn manifest(round: usize) -> String {
    format!(
        "
services:
  log:
    image: busybox:debian
    command: [sh, -c, 'echo $$ROUND >> /data/rounds; exec httpd -f -p 80 -h /data']
    environment: {{ROUND: '{round}'}}
    expose: [80]
    stop_grace_period: 200ms
    volumes: ['log:/data']
    healthcheck: {{test: 'test -e /data/rounds', interval: 1s}}
    x-flocker: {{instances: 3}}
    deploy: {{update_config: {{parallelism: 0}}}}
volumes:
  log: {{x-flocker: {{replicas: 0, remote-replicas: 0}}}}
"
    )
}

/// An image that one machine has, and that begins like one that all have. Nobody can connect to it.
const MORE: &str = "
services:
  more:
    image: 'more:1'
    command: [sh, -c, 'ls /more && exec sleep 1000']
    stop_grace_period: 0s
    restart: always
    deploy: {replicas: 3}
";

/// An image that is nowhere.
const NOWHERE: &str = "
services:
  nowhere: {image: 'nowhere:1', pull_policy: never, expose: [80], volumes: ['nowhere:/data']}
  nothing: {image: 'nowhere:1', pull_policy: never, expose: [80]}
volumes: {nowhere: }
";

#[test]
fn a_deployment_outlives_every_docker_that_it_needs() {
    fleet::run(&HOSTS, &["busybox"], async |fleet| all(fleet).await).expect("it holds");
}

async fn all(fleet: &mut Fleet) -> Result<()> {
    fleet.load(&["busybox"])?;
    fleet.mesh.deploy_text(0, &manifest(0)).await?;
    until_all_wrote(fleet, 0).await?;
    for (step, round) in STEPS.iter().zip(1..) {
        let strike = |host: usize| strike(fleet, host, step, FAULTS[host]);
        let deployed = async { fleet.mesh.deploy_text(0, &manifest(round)).await.map(drop) };
        tokio::try_join!(strike(0), strike(1), strike(2), deployed)?;
        let began = SystemClock.boot();
        tokio::time::sleep(GONE).await;
        if round == STEPS.len() {
            let lost = |s: &Status| said(s, "Docker on node host-3 is not responding");
            fleet.mesh.until(0, WITHIN, "the loss of a Docker is told", lost).await?;
        }
        fleet.machine(0)?.signal_docker("CONT")?;
        fleet.machine_mut(1)?.start_docker().await?;
        fleet.machine_mut(2)?.start_docker().await?;
        until_all_wrote(fleet, round).await?;
        say(&format!("Docker failed at '{step}', and all is as wanted {} ms later", since(began)));
    }
    layers(fleet).await?;
    let refusal = fleet.mesh.deploy_text(1, NOWHERE).await.err().context("it was deployed")?;
    ensure!(format!("{refusal:#}").contains("image 'nowhere:1'"), "{refusal:#}");
    fleet.mesh.judge_logs()
}

/// An image that is made on one machine comes to the others without the layer that they have.
async fn layers(fleet: &Fleet) -> Result<()> {
    let machine = fleet.machine(1)?;
    machine.docker(&[
        "run",
        "--name",
        "more",
        "--network=none",
        "busybox:debian",
        "touch",
        "/more",
    ])?;
    machine.docker(&["commit", "more", "more:1"])?;
    fleet.mesh.deploy_text(0, MORE).await?;
    let run = |s: &Status| s.services.iter().all(|it| it.state == ServiceState::Running);
    fleet.mesh.until(0, WITHIN, "all run with an image of one machine", run).await?;
    let began = SystemClock.boot();
    let here = if machine.has_containerd_store()? { "here=0 of=2" } else { "here=1 of=2" };
    for host in [0, 2] {
        let left_out =
            |line: &str| line.contains("layers were already present") && line.contains(here);
        while !fleet.mesh.nodes()[host].log().since(Mark::START)?.lines().any(left_out) {
            ensure!(since(began) < millis(WITHIN), "{} did not log {here}", HOSTS[host]);
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
    Ok(())
}

fn said(status: &Status, words: &str) -> bool {
    status.attention.iter().any(|it| it.text.contains(words))
}

/// Sends a machine's Docker this signal as soon as it says that it took this step.
async fn strike(fleet: &Fleet, host: usize, step: &str, signal: &str) -> Result<()> {
    let machine = fleet.machine(host)?;
    let socket = format!("unix://{}", machine.socket().display());
    // What happens before Docker has heard the question is told as well.
    let now = SystemClock.wall().as_millis();
    let since = format!("{}.{:03}000000", now / 1000, now % 1000);
    let mut events = tokio::process::Command::new("docker")
        .args(["--host", &socket, "events", "--since", &since, "--filter", "type=container"])
        .args(["--format", "{{.Action}}"])
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("cannot run docker")?;
    let mut lines = BufReader::new(events.stdout.take().context("no output")?).lines();
    let seen = async {
        while let Some(line) = lines.next_line().await? {
            if line.starts_with(step) {
                return machine.signal_docker(signal);
            }
        }
        Err(anyhow::anyhow!("Docker ended by itself"))
    };
    let seen = tokio::time::timeout(WITHIN, seen).await;
    seen.with_context(|| format!("no '{step}' on {}", HOSTS[host]))?
}

/// Every one of the three runs and has written all rounds, in their order.
async fn until_all_wrote(fleet: &Fleet, round: usize) -> Result<()> {
    let began = SystemClock.boot();
    let wrote = |one: usize| {
        let read = fleet.inside(&format!("log-{one}"), &["cat", "/data/rounds"]);
        let mut rounds: Vec<usize> = read.ok()?.lines().filter_map(|it| it.parse().ok()).collect();
        rounds.dedup();
        Some(rounds)
    };
    let wanted: Vec<usize> = (0..=round).collect();
    loop {
        let all: Vec<_> = (1..=HOSTS.len()).map(wrote).collect();
        if all.iter().all(|rounds| rounds.as_ref() == Some(&wanted)) {
            break;
        }
        ensure!(since(began) < millis(WITHIN), "round {round} is not everywhere: {all:?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    let run = |s: &Status| s.services.iter().all(|it| it.state == ServiceState::Running);
    fleet.mesh.until(0, WITHIN, "all of them run", run).await.map(drop)
}
