//! A node's routes and firewall change under its containers. Status and `doctor` say so, and their advice works.

use anyhow::{Context as _, Result, ensure};
use flocker_chaos::harness::fleet::{self, Fleet};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;
use tokio::process::Command;

use crate::project::{HOSTS, Project, eventually, fixture, output};

const FILE: &str = "
services:
  app: {image: 'busybox:debian', command: [httpd, -f], expose: [80], stop_grace_period: 200ms}
";
/// This process's address in the machines' network.
const OUTSIDE: &str = "10.77.0.254";
/// An address of this process in the containers' default range.
const OFFICE: &str = "172.25.3.4";

#[test]
fn a_hidden_route_and_lost_firewall_rules_are_reported_with_advice_that_works() {
    fleet::run(&HOSTS[..1], &["busybox"], async |fleet| Box::pin(check(fleet)).await)
        .expect("it holds");
}

async fn check(fleet: &mut Fleet) -> Result<()> {
    fleet.load(&["busybox"])?;
    let project = Project::copy_of(fleet, &fixture("slow-starter")).await?;
    project.write("compose.yaml", FILE)?;
    project.deploy().await?;
    let listener = TcpListener::bind(("0.0.0.0", 9000)).await?;
    let checks = async {
        check_firewall(fleet, &project).await?;
        check_route(fleet, &project).await
    };
    tokio::select! {
        outcome = Box::pin(checks) => outcome,
        outcome = greet(listener) => outcome,
    }
}

async fn greet(listener: TcpListener) -> Result<()> {
    loop {
        drop(listener.accept().await?.0.write_all(b"hello").await);
    }
}

async fn reach(project: &Project, address: &str) -> Result<()> {
    let said = project
        .exec("app", &format!("busybox nc -w 2 {address} 9000 -e sh -c 'head -c 5 >&2' 2>&1"))
        .await?;
    ensure!(said == "hello", "{address} says {said:?}");
    Ok(())
}

async fn on_node(fleet: &Fleet, script: &str) -> Result<()> {
    let launcher = fleet.machine(0)?.launcher();
    let mut command = Command::new(&launcher[0]);
    output(command.args(&launcher[1..]).args(["sh", "-ec", script])).await.map(drop)
}

/// What a command prints, whatever its exit code.
async fn printed(command: &mut Command) -> Result<String> {
    Ok(String::from_utf8(command.output().await?.stdout)?)
}

async fn until_status(project: &Project, words: &str, is_wanted: bool) -> Result<String> {
    eventually("status follows the change", || async {
        let status = printed(&mut project.command(&["status", "--json"])).await?;
        ensure!(!status.is_empty() && status.contains(words) == is_wanted, "{words}: {status}");
        Ok(status)
    })
    .await
}

/// The findings of `doctor` about the node's machine.
async fn doctor(fleet: &Fleet, project: &Project) -> Result<String> {
    let (machine, local) = (fleet.machine(0)?, project.command(&["doctor", "--local"]));
    let (launcher, local) = (machine.launcher(), local.as_std());
    let mut command = Command::new(&launcher[0]);
    command.args(&launcher[1..]).arg(local.get_program()).args(local.get_args());
    command.envs(local.get_envs().filter_map(|(name, value)| Some((name, value?))));
    printed(&mut command).await
}

async fn check_firewall(fleet: &mut Fleet, project: &Project) -> Result<()> {
    const ADVICE: &str = "systemctl restart docker";
    // `doctor` looks for Docker there. Each machine has its own /run.
    let socket = fleet.machine(0)?.socket();
    on_node(fleet, &format!("ln -s '{}' /run/docker.sock", socket.display())).await?;
    for reload in ["iptables -t nat -F", "iptables -F FORWARD; iptables -P FORWARD DROP"] {
        eventually("the outside is reached", || reach(project, OUTSIDE)).await?;
        until_status(project, ADVICE, false).await?;
        let found = doctor(fleet, project).await?;
        ensure!(found.contains("firewall") && !found.contains(ADVICE), "{found}");

        on_node(fleet, reload).await?;
        ensure!(reach(project, OUTSIDE).await.is_err(), "'{reload}' has done no harm");
        let found = doctor(fleet, project).await?;
        ensure!(found.contains(ADVICE), "after '{reload}': {found}");
        until_status(project, ADVICE, true).await?;

        // These machines have no systemd.
        fleet.machine(0)?.signal_docker("TERM")?;
        fleet.machine_mut(0)?.start_docker().await?;
    }
    eventually("the outside is reached", || reach(project, OUTSIDE)).await?;
    until_status(project, ADVICE, false).await.map(drop)
}

/// Tailscale keeps its subnet routes in such a table.
async fn check_route(fleet: &Fleet, project: &Project) -> Result<()> {
    output(Command::new("ip").args(["address", "add", OFFICE, "dev", "lo"])).await?;
    let vpn = format!("ip route add 172.25.0.0/16 via {OUTSIDE} table 52; ip rule add lookup 52");
    on_node(fleet, &vpn).await?;
    ensure!(reach(project, OFFICE).await.is_err(), "the range hides nothing");
    let status = until_status(project, "route to 172.25.0.0/16", true).await?;
    let advice = status.split('\'').find_map(|part| part.strip_prefix("flocker network range "));
    let advice = format!("network range {}", advice.context("there is no advice")?);
    project.flocker(&Vec::from_iter(advice.split(' '))).await?;
    eventually("the office is reached", || reach(project, OFFICE)).await?;
    until_status(project, "172.25.0.0/16", false).await.map(drop)
}
