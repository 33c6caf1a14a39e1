//! Nothing depends on one machine's Docker: neither an image that no registry has, nor the data of a
//! database whose image declares no `VOLUME`.

use anyhow::{Context, Result, ensure};
use flocker_chaos::harness::fleet::{self, Fleet};

use crate::project::{HOSTS, Project, eventually, fixture, output};

const IMAGES: [&str; 2] = ["busybox", "redis"];

#[test]
fn a_drain_keeps_a_redis_and_a_local_image_outlives_its_node() {
    fleet::run(&HOSTS, &IMAGES, all).expect("it holds");
}

async fn all(fleet: &mut Fleet) -> Result<()> {
    fleet.load(&IMAGES)?;
    let project = Project::copy_of(fleet, &fixture("images")).await?.on(2);
    let refusal = project.deploy().await.err().context("it was deployed without its image")?;
    ensure!(refusal.to_string().contains("image 'own:1'"), "{refusal}");
    ensure!(
        project.flocker(&["service", "ls", "--quiet"]).await?.is_empty(),
        "a service was created"
    );

    let first = fleet.machine(0)?;
    first.docker(&["run", "--name=own", "--network=none", "busybox:debian", "touch", "/own"])?;
    first.docker(&["commit", "own", "own:1"])?;
    project.on(0).deploy().await?;
    drain(&project).await?;

    fleet.kill(0).await?;
    eventually("web runs on another node", || project.exec("web", "ls /own")).await?;
    fleet.mesh.judge_logs()
}

async fn drain(project: &Project) -> Result<()> {
    project.expect("redis", "redis-cli rpush jobs a b c; redis-cli save", "3\nOK\n").await?;
    project
        .flocker(&[
            "exec",
            "-T",
            "--user",
            "0",
            "redis",
            "sh",
            "-c",
            "mkdir /notes; echo >/notes/a",
        ])
        .await?;
    let from = project.host_of("redis").await?;
    let (_, steps) = output(&mut project.command(&["node", "drain", HOSTS[from]])).await?;
    ensure!(steps.lines().next().is_some_and(|line| line.contains("/notes")), "{steps}");
    eventually("the jobs are there", || project.expect("redis", "redis-cli llen jobs", "3\n"))
        .await?;
    ensure!(project.host_of("redis").await? != from, "Redis has not moved");
    Ok(())
}
