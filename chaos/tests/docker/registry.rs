//! An application from a registry that demands a password, and clones of it.
//!
//! Docker accepts a registry without TLS on loopback only, so each machine runs one, on the same files.

use anyhow::{Context, Result, ensure};
use flocker_base::{Clock as _, SystemClock};
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::harness::mesh::since;
use flocker_chaos::say;
use tokio::process::Command;

use crate::project::{HOSTS, Project, eventually, fixture, output};

const IMAGE: &str = "localhost:5000/app:1";
const NEXT_IMAGE: &str = "localhost:5000/app:2";
/// `deployer:secret` and `deployer:wrong`, as `docker login` stores them.
const LOGINS: [&str; 2] = ["ZGVwbG95ZXI6c2VjcmV0", "ZGVwbG95ZXI6d3Jvbmc="];

#[test]
fn a_private_image_is_pulled_with_the_users_login_and_its_project_is_cloned() {
    fleet::run(&HOSTS, &["busybox"], all).expect("it holds");
}

async fn all(fleet: &mut Fleet) -> Result<()> {
    let project = Project::copy_of(fleet, &fixture("private")).await?;
    fleet.load(&["busybox"])?;
    for host in 0..HOSTS.len() {
        let launcher = fleet.machine(host)?.launcher();
        let mut command = Command::new(&launcher[0]);
        command.args(&launcher[1..]).args(["env", "--chdir"]).arg(&project.directory);
        // In the background, so that it ends with its machine.
        output(command.args(["sh", "-c", "docker-registry serve registry.yml >/dev/null 2>&1 &"]))
            .await?;
    }
    let digest = push(fleet, &project).await?;
    log_in(&project, LOGINS[1])?;
    let mut wrong = project.command(&["deploy"]);
    wrong.env("IMAGE", IMAGE).env("DOCKER_CONFIG", &project.directory);
    let refusal = output(&mut wrong).await.err().context("a wrong login is accepted")?.to_string();
    ensure!(refusal.to_lowercase().contains("unauthorized"), "{refusal}");
    log_in(&project, LOGINS[0])?;
    deploy(&project, IMAGE, &[]).await?;
    ensure!(project.flocker(&["secret", "ls", "--quiet"]).await?.is_empty(), "a login is stored");
    project.move_on("web").await.context("the image comes from a peer")?;
    clones(&project).await.context("clones")?;
    deploy(&project, &digest, &["--keep-login"]).await?;
    project.move_on("web").await.context("an image that is named by its digest")?;
    project.write("config.json", "{}")?;
    deploy(&project.on(2), NEXT_IMAGE, &[]).await.context("a pull with the stored login")
}

fn log_in(project: &Project, login: &str) -> Result<()> {
    let config = serde_json::json!({"auths": {"localhost:5000": {"auth": login}}});
    project.write("config.json", &config.to_string())
}

/// Returns the image's name by digest. No machine keeps it under any name of the registry.
async fn push(fleet: &Fleet, project: &Project) -> Result<String> {
    let (machine, config) = (fleet.machine(0)?, project.directory.display().to_string());
    log_in(project, LOGINS[0])?;
    for image in [IMAGE, NEXT_IMAGE] {
        machine.docker(&["tag", "busybox:debian", image])?;
        let push = || async { machine.docker(&["--config", &config, "push", image]) };
        eventually("the registry accepts the image", push).await?;
    }
    // The containerd image store lists a digest for every name of the image.
    let digests =
        machine.docker(&["inspect", "--format={{range .RepoDigests}}{{.}} {{end}}", IMAGE])?;
    let digest = digests.split_whitespace().find(|it| it.starts_with("localhost:5000/"));
    machine.docker(&["rmi", IMAGE, NEXT_IMAGE])?;
    Ok(digest.context("no digest from the registry")?.to_owned())
}

async fn deploy(project: &Project, image: &str, options: &[&str]) -> Result<()> {
    let mut command = project.command(&["deploy", "--wait", "--timeout", "120s"]);
    command.args(options).env("IMAGE", image).env("DOCKER_CONFIG", &project.directory);
    output(&mut command).await.map(drop)
}

async fn clones(project: &Project) -> Result<()> {
    const READ: &str = "cat /data/file /notes/note";
    project.exec("web", "echo source >/data/file; echo second >>/notes/note").await?;
    project.replicate("web").await?;
    let copies = [1, 2, 3].map(|number| {
        let mut copy = project.clone();
        copy.name = format!("copy{number}");
        copy
    });
    let began = SystemClock.boot();
    for copy in &copies {
        deploy(copy, IMAGE, &["-p", &copy.name, "--clone-from", "private"]).await?;
    }
    say(&format!("clones: three copies ran after {} ms", since(began)));
    for copy in &copies {
        copy.expect("web", READ, "source\nfirst\nsecond\n").await?;
        copy.exec("web", "echo copy >/data/file").await?;
    }
    copies[0].replicate("web").await?;
    copies[0].move_on("web").await?;
    copies[0].expect("web", "cat /data/file", "copy\n").await?;
    project.expect("web", READ, "source\nfirst\nsecond\n").await
}
