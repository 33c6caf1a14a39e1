//! A name and a port follow the primary of a database cluster, and a lost member waits to be replaced.

use anyhow::{Result, anyhow, ensure};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::harness::netns::address;
use flocker_chaos::workload::http::HttpClient;

use crate::project::{HOSTS, Project, WITHIN, eventually, fixture};

#[test]
fn clients_follow_the_primary_and_a_lost_member_is_replaced() {
    fleet::run(&HOSTS, &["busybox"], async |fleet| check(fleet).await).expect("it holds");
}

async fn check(fleet: &mut Fleet) -> Result<()> {
    fleet.load(&["busybox"])?;
    let mut project = Project::copy_of(fleet, &fixture("trio")).await?;
    project.deploy().await?;
    project.host = project.host_of("a").await?;
    project.exec("b", "touch /data/primary").await?;
    project.expect("a", "wget -qO- http://main/", "b\n").await?;
    let (kept, lost) = (project.exec("b", "hostname -i").await?, project.host_of("b").await?);
    project.replicate_as("b", false).await?;
    let replace = ["service", "replace", "b", "--empty", "--yes"];
    ensure!(project.flocker(&replace).await.is_err(), "a running member was replaced");

    fleet.kill(lost).await?;
    eventually("status shows the lost member", async || {
        let status = project.flocker(&["status"]).await?;
        ensure!(status.contains("member b is down") && !status.contains("promote"), "{status}");
        Ok(())
    })
    .await?;
    project.exec("c", "touch /data/primary").await?;
    let page = HttpClient::new((address(project.host), 8100).into(), "any").get("/", WITHIN).await;
    let page = page.map_err(|failure| anyhow!("the published port fails: {failure}"))?;
    ensure!(page == "c\n", "the published port leads to {page:?}");

    eventually("it is replaced", || project.flocker(&replace)).await?;
    let expected = format!("index.html\n{kept}");
    eventually("it runs without data", || project.expect("b", "ls /data; hostname -i", &expected))
        .await
}

#[test]
fn a_volume_changes_its_storage_and_moves_with_its_data() {
    fleet::run(&HOSTS, &["busybox"], async |fleet| change_storage(fleet).await).expect("it holds");
}

async fn change_storage(fleet: &mut Fleet) -> Result<()> {
    fleet.load(&["busybox"])?;
    let mut project = Project::copy_of(fleet, &fixture("storage")).await?;
    let mut expected = String::new();
    for (storage, btrfs_mounts) in [("dir", 0), ("pool", 1), ("dir", 0)] {
        project.deploy_with(&[("STORAGE", storage)]).await?;
        project.exec("db", &format!("echo {storage} >>/data/log")).await?;
        expected += &format!("{storage}\n");
        project.move_on("db").await?;
        let script = "cat /data/log; grep ' /data btrfs' /proc/mounts | wc -l";
        project.expect("db", script, &format!("{expected}{btrfs_mounts}\n")).await?;
    }
    project.replicate("db").await?;
    project.fail_over(fleet, "db").await?;
    eventually("it has failed over", || project.expect("db", "cat /data/log", &expected)).await
}
