//! Pulls from a registry that refuses, limits their rate or is slow.
//!
//! Docker accepts a registry without TLS on loopback only, so each machine runs one, on the same files.

use anyhow::{Context, Result, bail, ensure};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::say;
use tokio::process::Command;

mod prebuilt;

use crate::project::{HOSTS, Project, eventually, fixture, output};

/// The faults of `faulty_registry.py` that fail a pull. Each has the error code and the status, one of which
/// Docker reports, depending on its image store.
const REFUSALS: [(&str, [&str; 2]); 3] = [
    ("refusing", ["denied", "403 Forbidden"]),
    ("unavailable", ["unavailable:", "503 Service Unavailable"]),
    ("rate-limited", ["toomanyrequests", "429 Too Many Requests"]),
];
/// The servers run in the background, and end with their machine.
const START_REGISTRY: &str = "docker-registry serve registry.yml >>servers.log 2>&1 &
     python3 faulty_registry.py >>servers.log 2>&1 &
     curl --silent --show-error --fail --retry 60 --retry-delay 1 --retry-all-errors 127.0.0.1:5001/v2/";

#[test]
fn a_project_outlasts_a_slow_refusing_and_rate_limited_registry() {
    fleet::run(&HOSTS, &["busybox"], all).expect("it holds");
}

async fn all(fleet: &mut Fleet) -> Result<()> {
    let mut project = Project::copy_of(fleet, &fixture("pulls")).await?;
    start_registry(fleet, &project).await?;
    publish(fleet, &["store", "web", "next"])?;
    for (fault, reasons) in REFUSALS {
        refused_deployment(&project, fault, reasons).await.context(fault)?;
    }
    slow_deployment(&project).await.context("a slow registry")?;
    project.write("fault", "rate-limited")?;
    project.deploy().await.context("an unchanged project needs no registry")?;
    refused_update(&project).await.context("a rate-limited update")?;
    failover(fleet, &mut project).await.context("a rate-limited failover")?;
    project.write("fault", "none")?;
    project.deploy_with(&[("WEB", "next")]).await.context("the update once the limit has ended")?;
    project.expect("web", "cat /tag", "next\n").await
}

async fn start_registry(fleet: &Fleet, project: &Project) -> Result<()> {
    project.write("requests.log", "")?;
    for host in 0..HOSTS.len() {
        let launcher = fleet.machine(host)?.launcher();
        let mut command = Command::new(&launcher[0]);
        command.args(&launcher[1..]).args(["env", "--chdir"]).arg(&project.directory);
        output(command.args(["sh", "-c", START_REGISTRY])).await?;
    }
    Ok(())
}

/// Pushes images that have their tag in `/tag`. No machine keeps a layer of them.
fn publish(fleet: &Fleet, tags: &[&str]) -> Result<()> {
    let machine = fleet.machine(0)?;
    machine.docker(&["load", "--input", &fleet::image("busybox")?.display().to_string()])?;
    for tag in tags {
        let image = format!("localhost:5000/app:{tag}");
        let script = format!("echo {tag} >/tag");
        machine.docker(&["run", "--name", tag, "busybox:debian", "sh", "-c", &script])?;
        machine.docker(&["commit", tag, &image])?;
        machine.docker(&["push", &image])?;
        machine.docker(&["rm", tag])?;
    }
    machine.docker(&["image", "prune", "--all", "--force"]).map(drop)
}

/// The number of lines in the registry's log that begin with this text.
fn count_requests(project: &Project, start: &str) -> Result<usize> {
    let log = std::fs::read_to_string(project.directory.join("requests.log"))?;
    Ok(log.lines().filter(|line| line.starts_with(start)).count())
}

/// A first deployment fails with the registry's reason, and creates nothing.
async fn refused_deployment(project: &Project, fault: &str, reasons: [&str; 2]) -> Result<()> {
    project.write("fault", fault)?;
    let Err(error) = project.flocker(&["deploy"]).await else { bail!("the deployment succeeded") };
    let error = error.to_string();
    let requests = count_requests(project, fault)?;
    say(&format!("{fault}: after {requests} requests, {error}"));
    ensure!(requests > 0, "the registry was not asked");
    ensure!(error.contains("localhost:5001/app:"), "the image is not named");
    ensure!(reasons.iter().any(|reason| error.contains(reason)), "the reason is missing");
    for kind in ["service", "volume"] {
        let created = project.flocker(&[kind, "ls", "--quiet"]).await?;
        ensure!(created.is_empty(), "it created a {kind}: {created}");
    }
    Ok(())
}

/// The deployment waits for the pull. Other nodes copy the images, and spend none of the registry's allowance.
async fn slow_deployment(project: &Project) -> Result<()> {
    project.write("fault", "slow")?;
    project.deploy().await?;
    project.expect("web", "cat /tag", "web\n").await?;
    project.exec("store", "cp /tag /data/file").await?;
    project.replicate("store").await?;
    // The shared layer, and each image's own layer and configuration.
    let downloads = count_requests(project, "slow GET /v2/app/blobs/")?;
    ensure!(downloads == 5, "5 blobs took {downloads} downloads");
    Ok(())
}

async fn refused_update(project: &Project) -> Result<()> {
    project.exec("web", "echo same container >/tmp/mark").await?;
    ensure!(project.deploy_with(&[("WEB", "next")]).await.is_err(), "the update succeeded");
    project.expect("web", "cat /tag /tmp/mark", "web\nsame container\n").await
}

/// Both services lose their host. One has no volume whose replicas would bring its image to other nodes.
async fn failover(fleet: &mut Fleet, project: &mut Project) -> Result<()> {
    for host in 0..HOSTS.len() {
        let machine = fleet.machine(host)?;
        let inspect = || async { machine.docker(&["image", "inspect", "localhost:5001/app:web"]) };
        eventually("every node has the image", inspect).await?;
    }
    let services = project.flocker(&["ps"]).await?;
    let victim = services
        .lines()
        .filter(|line| line.contains("web"))
        .find_map(|line| HOSTS.iter().position(|host| line.contains(host)))
        .with_context(|| format!("web runs nowhere: {services}"))?;
    if project.host_of("store").await? != victim {
        project.move_to("store", victim).await?;
        project.replicate("store").await?;
    }
    project.fail_over(fleet, "store").await?;
    project.expect("store", "cat /data/file", "store\n").await?;
    eventually("web runs again", || project.expect("web", "cat /tag", "web\n")).await
}
