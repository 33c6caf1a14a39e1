//! Compose's commands and scheduled jobs, as `fixtures/commands/check.sh` uses them.

use anyhow::{Context as _, Result};
use flocker_chaos::harness::fleet::{self, Fleet};
use tokio::process::Command;

use crate::project::{HOSTS, Project, fixture, output};

#[test]
fn composes_commands_work_through_another_node() {
    fleet::run(&HOSTS, &["busybox"], async |fleet| check(fleet, "commands").await)
        .expect("it holds");
}

#[test]
#[ignore = "run by scripts/test applications"]
fn a_scheduled_job_is_neither_skipped_nor_doubled_by_drains() {
    fleet::run(&HOSTS, &["busybox"], async |fleet| check(fleet, "schedule").await)
        .expect("it holds");
}

async fn check(fleet: &Fleet, part: &str) -> Result<()> {
    fleet.load(&["busybox"])?;
    let project = Project::copy_of(fleet, &fixture("commands")).await?;
    let binaries = fleet.mesh.binary().parent().context("the binary has no directory")?;
    let mut script = Command::new("bash");
    script
        .args(["check.sh", part])
        .current_dir(&project.directory)
        .env("PATH", format!("{}:{}", binaries.display(), std::env::var("PATH")?))
        .env("FLOCKER_SOCKET", fleet.mesh.nodes()[0].client().socket())
        .env("DOCKER_HOST", format!("unix://{}", fleet.machine(0)?.socket().display()));
    output(&mut script).await.map(drop)
}
