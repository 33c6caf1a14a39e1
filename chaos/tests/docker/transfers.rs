//! Takeovers, imports and exports with real Docker daemons, Docker Compose and btrfs.

use anyhow::{Context, Result, ensure};
use flocker_chaos::harness::fleet::{self, Fleet};
use tokio::process::Command;

use crate::project::{HOSTS, Project, eventually, fixture, output};

/// Prints what a transfer must keep of the files that the fixture creates.
const LIST: &str = "cd /data && stat -c '%n %F %u:%g %a %h %s %t' file link null sparse symlink && \
                    du -k sparse && cat file /up/file /anonymous/file";

#[test]
fn data_comes_from_docker_compose_and_goes_in_and_out() {
    fleet::run(&HOSTS, &["busybox"], scenario).expect("it holds");
}

async fn refusal(project: &Project, arguments: &[&str], why: &str) -> Result<()> {
    let error = project.flocker(arguments).await.err().context("it is not refused")?;
    ensure!(error.to_string().contains(why), "{error}");
    Ok(())
}

async fn scenario(fleet: &mut Fleet) -> Result<()> {
    fleet.load(&["busybox"])?;
    let mut project = Project::copy_of(fleet, &fixture("store")).await?;
    // Without its agent, the third host is a machine that only the command line can read.
    fleet.mesh.node_mut(2)?.stop().await?;
    let elsewhere = project.on(2);
    elsewhere.compose(&["up", "--detach"]).await?;
    let list = ["exec", "-T", "app", "sh", "-c", LIST];
    let listed = eventually("the files exist", || elsewhere.compose(&list)).await?;
    let docker = format!("unix://{}", fleet.machine(2)?.socket().display());
    let deploy = async |flags: &[&str]| {
        output(project.command(&["deploy", "--take-over"]).args(flags).env("DOCKER_HOST", &docker))
            .await
    };

    project.write("broken.yaml", "services: {app: {healthcheck: {test: [CMD, 'false']}, command: [sh, -c, 'sleep 2; exit 3']}}")?;
    let failed = deploy(&["-f", "compose.yaml", "-f", "broken.yaml", "--timeout", "10s"]).await;
    let failed = failed.err().context("a service that exits was taken for ready")?;
    ensure!(failed.to_string().contains("runs under Docker Compose"), "{failed}");
    ensure!(elsewhere.compose(&list).await? == listed, "the original has changed");

    let (_, said) = deploy(&[]).await?;
    ensure!(said.contains("is filled from Docker volume store_data on this machine"), "{said}");
    project.expect("app", LIST, &listed).await?;
    project.expect("app", "cat /data/stops", "stop\nstop\n").await?;
    let (changes, _) = deploy(&[]).await?;
    ensure!(
        !changes.lines().any(|line| line.contains("changed") && !line.contains("unchanged")),
        "{changes}"
    );

    project.host = 1 - project.host_of("app").await?;
    in_and_out(fleet, &project, &listed).await
}

async fn in_and_out(fleet: &Fleet, project: &Project, listed: &str) -> Result<()> {
    let volume = "app-volumes";
    project.exec("app", "touch /data/latest").await?;
    project.flocker(&["volume", "export", volume, "--to", "now"]).await?;
    ensure!(project.directory.join("now/data/latest").exists(), "the export lacks the last write");
    project.flocker(&["volume", "export", volume, "--tar", "all.tar"]).await?;
    project
        .flocker(&["volume", "export", volume, "--to-docker", "copy", "--node", HOSTS[0]])
        .await?;
    for source in [&["--from", "all.tar"][..], &["--from-docker", "copy", "--node", HOSTS[0]]] {
        project.exec("app", "rm /data/link /up/file").await?;
        project.flocker(&[&["volume", "import", volume, "--restart"], source].concat()).await?;
        eventually("it runs again", || project.expect("app", LIST, listed)).await?;
    }

    // The blocks are allocated, and never written.
    let large = fleet.mesh.folder().join("large");
    std::fs::create_dir(&large)?;
    output(Command::new("fallocate").args(["--length", "9G"]).arg(large.join("file"))).await?;
    let import = ["volume", "import", volume, "--restart", "--from"];
    let refused = refusal(project, &[&import[..], &["../large"]].concat(), "is too small").await;
    std::fs::remove_dir_all(large)?;
    refused?;
    output(Command::new("truncate").arg("--size=-1024").arg(project.directory.join("all.tar")))
        .await?;
    refusal(project, &[&import[..], &["all.tar"]].concat(), "truncated").await?;
    eventually("it runs again", || project.expect("app", LIST, listed)).await
}
