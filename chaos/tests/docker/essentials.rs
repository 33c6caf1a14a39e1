//! One project keeps its data through a move, a failover and the loss of all hosts. Needs restic.

use anyhow::Result;
use flocker_base::durable::write_plain;
use flocker_chaos::harness::fleet::{self, Fleet};

use crate::project::{HOSTS, Project, eventually, fixture};

const SERVICE: &str = "ledger";

#[test]
fn a_project_is_moved_fails_over_and_is_restored_on_new_hosts() {
    fleet::run(&HOSTS, &["busybox"], async |fleet| Box::pin(check(fleet)).await).expect("it holds");
}

async fn check(fleet: &mut Fleet) -> Result<()> {
    fleet.load(&["busybox"])?;
    let mut project = Project::copy_of(fleet, &fixture("ledger")).await?;
    project.deploy().await?;
    append(&project, "deployed").await?;

    project.move_on(SERVICE).await?;
    expect_entries(&project, "deployed\n").await?;
    append(&project, "moved").await?;

    project.replicate(SERVICE).await?;
    let victim = project.fail_over(fleet, SERVICE).await?;
    expect_entries(&project, "deployed\nmoved\n").await?;
    append(&project, "failed-over").await?;
    fleet.revive(victim).await?;

    // The cluster's own directory is removed with its hosts.
    let off_site = tempfile::tempdir()?;
    let repository = off_site.path().join("backups").display().to_string();
    let key = off_site.path().join("key").display().to_string();
    write_plain(key.as_ref(), b"a-recovery-key-only-for-tests", 0o600)?;
    project.flocker(&["backup", "enable", &repository, "--key-file", &key]).await?;
    project.flocker(&["backup", "create"]).await?;
    fleet.mesh.judge_logs()?;

    fleet.replace("btrfs").await?;
    let project = Project::copy_of(fleet, &fixture("ledger")).await?;
    project
        .flocker(&["backup", "restore", "--all", "--from", &repository, "--key-file", &key])
        .await?;
    expect_entries(&project, "deployed\nmoved\nfailed-over\n").await?;
    project.expect(SERVICE, "cat /run/secrets/word", "only-for-tests\n").await?;
    fleet.mesh.judge_logs()
}

async fn append(project: &Project, entry: &str) -> Result<()> {
    project.exec(SERVICE, &format!("echo {entry} >>/books/entries")).await.map(drop)
}

async fn expect_entries(project: &Project, expected: &str) -> Result<()> {
    eventually("the service runs", || project.host_of(SERVICE)).await?;
    project.expect(SERVICE, "cat /books/entries", expected).await
}
