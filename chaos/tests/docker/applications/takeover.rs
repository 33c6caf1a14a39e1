//! WordPress under Docker Compose is taken over while it runs, loses its node, and goes back to Compose.

use anyhow::{Context, Result, ensure};
use flocker_chaos::harness::fleet::{self, Fleet};

use super::{
    Application, Browser, DATABASE, WordPress, load_images, publish, read, wordpress_source,
};
use crate::project::{HOSTS, Project, eventually};

#[test]
#[ignore = "run by scripts/test applications"]
fn wordpress_moves_from_docker_compose_and_back() {
    let images = WordPress::IMAGES.map(|(image, _)| image);
    wordpress_source();
    fleet::run(&HOSTS, &images, scenario).expect("it holds");
}

async fn scenario(fleet: &mut Fleet) -> Result<()> {
    load_images::<WordPress>(fleet)?;
    // Docker Compose needs the port that the agents serve HTTP on.
    let first = fleet.mesh.node_mut(0)?;
    first.stop().await?;
    first.set_http_port(WordPress::PORT + 1);
    first.start(None)?;
    first.wait_until_up().await?;

    let mut project = Project::copy_of(fleet, &wordpress_source()).await?;
    project.compose(&["up", "--detach"]).await?;
    let browser = Browser::new(WordPress::PORT, fleet.mesh.folder());
    eventually("WordPress answers", || browser.visit("/wp-admin/install.php", &[])).await?;
    let site = WordPress::install(&browser).await.context("cannot install")?;
    let mut posts = vec![publish(&site, &browser, "under-compose".to_owned()).await?];

    // Through another node than the one that Compose runs on.
    project.host = 1;
    let refusal = project.flocker(&["deploy"]).await.err().context("it is not refused")?;
    ensure!(refusal.to_string().contains("--take-over"), "{refusal}");
    project.flocker(&["deploy", "--take-over"]).await?;
    read(&browser, &posts[0]).await.context("after the takeover")?;
    posts.push(publish(&site, &browser, "taken-over".to_owned()).await?);

    for service in [WordPress::SERVICE, DATABASE] {
        ensure!(project.host_of(service).await? == 0, "{service} has left its data's node");
        project.replicate(service).await?;
    }
    project.fail_over(fleet, DATABASE).await?;
    let survivor = browser.through(2);
    eventually("WordPress has failed over", || project.host_of(WordPress::SERVICE)).await?;
    for post in &posts {
        read(&survivor, post).await.context("after the failover")?;
    }
    posts.push(publish(&site, &survivor, "failed-over".to_owned()).await?);

    fleet.revive(0).await?;
    let label = "--filter=label=com.docker.compose.config-hash";
    let running = fleet.machine(0)?.docker(&["ps", "--quiet", label])?;
    ensure!(running.trim().is_empty(), "Docker has started Compose's containers at boot");
    project.flocker(&["down"]).await?;
    for volume in ["wordpress", DATABASE] {
        let original = format!("wordpress_{volume}");
        let export = ["volume", "export", volume, "--to-docker", &original, "--node", HOSTS[0]];
        let inspect = ["volume", "inspect", "--format={{.Mountpoint}}", &original];
        let kept = format!("{}-before-flocker", fleet.machine(0)?.docker(&inspect)?.trim());
        let launcher = fleet.machine(0)?.launcher();
        let mut test = std::process::Command::new(&launcher[0]);
        test.args(&launcher[1..]).args(["test", "-d", &kept]);
        ensure!(test.status()?.success(), "the old files are not kept in {kept}");
        project.flocker(&export).await?;
    }
    project.host = 0;
    project.compose(&["up", "--detach", "--force-recreate"]).await?;
    for post in &posts {
        eventually("Compose serves the post", || read(&browser, post)).await?;
    }
    publish(&site, &browser, "back".to_owned()).await.map(drop)
}
