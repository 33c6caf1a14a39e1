//! The network of a Compose project on three machines: services reach each other by name on any TCP
//! port, also after a move, and other projects do not. Needs root, docker.io, btrfs-progs, iproute2
//! and iptables.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use flocker::api::{ServiceState, Status};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::workload::http::HttpClient;

const HOSTS: [&str; 3] = ["host-1", "host-2", "host-3"];
const WITHIN: Duration = Duration::from_secs(60);
const PUBLISHED: u16 = 18080;

/// Nothing declares port 8002.
const MARKET: &str = "
services:
  server:
    image: busybox:debian
    command:
      - sh
      - -c
      - |
        mkdir /data/a /data/b && echo front >/data/a/index.html && echo back >/data/b/index.html
        httpd -p 8002 -h /data/b
        exec httpd -f -p 8001 -h /data/a
    hostname: kiosk
    shm_size: 16mb
    environment: {PORT: '1234'}
    labels: {role: server}
    ports: ['18080:8001']
    stop_grace_period: 200ms
    volumes: ['data:/data']
  visitor:
    image: busybox:debian
    command: [sleep, '1000']
    labels: {role: visitor}
    stop_grace_period: 200ms
volumes:
  data:
";

const OTHER: &str = "
services:
  stranger:
    image: busybox:debian
    command: [sleep, '1000']
    labels: {role: stranger}
    stop_grace_period: 200ms
";

#[test]
fn services_of_a_project_reach_each_other_on_any_port() {
    fleet::run(&HOSTS, &["busybox"], async |fleet| all(fleet).await).expect("it holds");
}

async fn all(fleet: &Fleet) -> Result<()> {
    fleet.load(&["busybox"])?;
    deploy(fleet, "market", MARKET)?;
    deploy(fleet, "other", OTHER)?;
    let all_run = |status: &Status| {
        let services = &status.services;
        services.len() == 3 && services.iter().all(|it| it.state == ServiceState::Running)
    };
    for host in 0..HOSTS.len() {
        fleet.mesh.until(host, WITHIN, "both projects run", all_run).await?;
    }
    check_server(fleet).await?;

    // Either before or after the move, server and visitor are on different machines.
    let to = (find(fleet, "server")? + 1) % HOSTS.len();
    flocker(fleet, &["move", "server", "--to", HOSTS[to]])?;
    ensure!(exec_on(fleet, to, "server", "hostname")? == "kiosk\n", "the server did not move");
    check_server(fleet).await?;

    let address = exec(fleet, "visitor", "awk '$2 == \"server\" {print $1}' /etc/hosts")?;
    for port in [8001, 8002] {
        let fetch =
            format!("timeout 20 wget -qO- http://{}:{port}/ || echo refused", address.trim());
        ensure!(exec(fleet, "visitor", &fetch)? != "refused\n", "{fetch} fails in the project");
        let answer = exec(fleet, "stranger", &fetch)?;
        ensure!(answer == "refused\n", "another project reaches port {port}: {answer:?}");
    }
    fleet.mesh.judge_logs()
}

/// The server has its settings, the visitor reaches both ports, and every node publishes the first.
async fn check_server(fleet: &Fleet) -> Result<()> {
    let script =
        "timeout 20 wget -qO- http://server:8001/ && timeout 20 wget -qO- http://server:8002/";
    let pages = exec(fleet, "visitor", script)?;
    ensure!(pages == "front\nback\n", "the visitor reads {pages:?}");
    let script = "hostname; echo $PORT; df -k /dev/shm | awk 'NR == 2 {print $2}'";
    let settings = exec(fleet, "server", script)?;
    ensure!(settings == "kiosk\n1234\n16384\n", "host name, PORT and shm_size are {settings:?}");
    for node in fleet.mesh.nodes() {
        let mut client = HttpClient::new(SocketAddr::new(node.http().ip(), PUBLISHED), "server");
        let page = client.get("/", WITHIN).await;
        let page = page.map_err(|failure| anyhow!("through {}: {failure}", node.name()))?;
        ensure!(page == "front\n", "{} answers {page:?}", node.name());
    }
    Ok(())
}

#[expect(clippy::disallowed_methods, reason = "a user's file, not a state file")]
fn deploy(fleet: &Fleet, project: &str, text: &str) -> Result<()> {
    let directory = fleet.mesh.folder().join(project);
    std::fs::create_dir(&directory)?;
    let file = directory.join("compose.yaml");
    std::fs::write(&file, text)?;
    flocker(fleet, &["deploy", "--wait", file.to_str().context("the path is not UTF-8")?])
}

fn flocker(fleet: &Fleet, arguments: &[&str]) -> Result<()> {
    let socket = fleet.mesh.folder().join(HOSTS[0]).join("api.sock");
    let mut command = Command::new(fleet.mesh.binary());
    let output = command.args(arguments).env("FLOCKER_SOCKET", socket).output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "flocker {}: {error}", arguments.join(" "));
    Ok(())
}

/// The id of the running container with this `role` label on one machine.
fn container(fleet: &Fleet, host: usize, role: &str) -> Result<Option<String>> {
    let filter = format!("label=role={role}");
    let found = fleet.machine(host)?.docker(&["ps", "--quiet", "--filter", &filter])?;
    Ok(found.lines().next().map(str::to_owned))
}

/// The machine that runs the container with this `role` label.
fn find(fleet: &Fleet, role: &str) -> Result<usize> {
    for host in 0..HOSTS.len() {
        if container(fleet, host, role)?.is_some() {
            return Ok(host);
        }
    }
    bail!("no container has the label role={role}")
}

fn exec(fleet: &Fleet, role: &str, script: &str) -> Result<String> {
    exec_on(fleet, find(fleet, role)?, role, script)
}

fn exec_on(fleet: &Fleet, host: usize, role: &str, script: &str) -> Result<String> {
    let id = container(fleet, host, role)?;
    let id = id.with_context(|| format!("{role} does not run on {}", HOSTS[host]))?;
    fleet.machine(host)?.docker(&["exec", &id, "sh", "-c", script])
}
