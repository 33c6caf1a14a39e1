//! Each host in turn is drained, powered off and brought back, while clients write through another host.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker::api::{ServiceState, Status};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::harness::mesh::live;
use flocker_chaos::harness::netns::address;
use flocker_chaos::say;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::project::HOSTS;

const PORTS: [u16; 3] = [7001, 7002, 7003];
const RETURNS_WITHIN: Duration = Duration::from_secs(90);
const PACE: Duration = Duration::from_millis(20);

#[test]
#[ignore = "run by scripts/test applications"]
fn every_host_reboots_in_turn_without_a_failed_request() {
    fleet::run(&HOSTS, &["redis"], reboot_all).expect("it holds");
}

fn manifest() -> String {
    let service = |port| {
        format!(
            "  s{port}: {{image: 'redis:debian', expose: [6379], volumes: ['s{port}:/data'], \
             x-flocker: {{routes: ['tcp://:{port}']}}}}\n"
        )
    };
    let volume = |port| format!("  s{port}: {{x-flocker: {{replicas: 1, remote-replicas: 0}}}}\n");
    format!(
        "x-flocker: {{placement: spread}}\nservices:\n{}volumes:\n{}",
        PORTS.map(service).concat(),
        PORTS.map(volume).concat()
    )
}

/// The node of each service that runs.
fn places(status: &Status) -> Vec<String> {
    let running = status.services.iter().filter(|it| it.state == ServiceState::Running);
    running.filter_map(|it| Some(format!("{} on {}", it.name, it.node.as_ref()?))).collect()
}

async fn reboot_all(fleet: &mut Fleet) -> Result<()> {
    fleet.load(&["redis"])?;
    fleet.mesh.deploy_text(0, &manifest()).await?;
    let is_up = |it: &Status| places(it).len() == PORTS.len() && it.attention.is_empty();
    let home = places(&fleet.mesh.until(0, RETURNS_WITHIN, "all services run", is_up).await?);
    let mut counters = [0; PORTS.len()];
    for (host, name) in HOSTS.into_iter().enumerate() {
        ensure!(home.iter().any(|it| it.ends_with(name)), "{name} runs nothing: {home:?}");
        let (other, stop) = ((host + 1) % HOSTS.len(), CancellationToken::new());
        let mut clients = JoinSet::new();
        for (index, port) in PORTS.into_iter().enumerate() {
            let client = count((address(other), port).into(), counters[index], stop.clone());
            clients.spawn(async move { (index, client.await) });
        }
        fleet.mesh.nodes()[other].run(&["node", "drain", name]).await?;
        fleet.kill(host).await?;
        fleet.revive(host).await?;
        let all_live = |it: &Status| live(it) == HOSTS.len();
        fleet.mesh.until(other, RETURNS_WITHIN, "the host is back", all_live).await?;
        fleet.mesh.nodes()[other].run(&["node", "undrain", name]).await?;
        let is_home = |it: &Status| is_up(it) && places(it) == home;
        fleet.mesh.until(other, RETURNS_WITHIN, "the services have returned", is_home).await?;
        stop.cancel();
        for (index, reached) in clients.join_all().await {
            counters[index] = reached.with_context(|| format!("during the reboot of {name}"))?;
        }
        say(&format!("{name} rebooted; no write failed, and the counters are at {counters:?}"));
    }
    fleet.mesh.judge_logs()
}

/// Increments a counter on one connection. A lost or repeated write shows in the next reply.
async fn count(server: SocketAddr, mut counter: u64, stop: CancellationToken) -> Result<u64> {
    let mut stream = BufReader::new(TcpStream::connect(server).await?);
    loop {
        let (is_last, mut reply) = (stop.is_cancelled(), String::new());
        stream.write_all(b"*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n").await?;
        tokio::time::timeout(RETURNS_WITHIN, stream.read_line(&mut reply)).await??;
        counter += 1;
        ensure!(reply == format!(":{counter}\r\n"), "{server} answered {reply:?}, not {counter}");
        if is_last {
            return Ok(counter);
        }
        tokio::time::sleep(PACE).await;
    }
}
