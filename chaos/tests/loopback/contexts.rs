//! Two clusters operated from one command line. A script stands in for `ssh`.

use std::time::Duration;

use anyhow::{Result, ensure};
use flocker_base::durable::write_plain;
use flocker_chaos::harness::mesh::{Mesh, PATIENCE, running_on};
use tokio::process::Command;

/// Runs the remote command here, with the socket of the machine that it names.
const SSH: &str = r#"#!/bin/sh
while [ "$1" != -- ]; do shift; done
FLOCKER_SOCKET="$HOME/$2.sock" exec sh -c "$3"
"#;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_context_reaches_its_own_cluster() -> Result<()> {
    let prod = Mesh::start(&[("prod-1", "eu")]).await?;
    let staging = Mesh::start(&[("staging-1", "eu")]).await?;
    let home = tempfile::tempdir()?;
    write_plain(&home.path().join("ssh"), SSH.as_bytes(), 0o700)?;
    std::os::unix::fs::symlink(prod.binary(), home.path().join("flocker"))?;
    let run = async |line: &str| -> Result<String> {
        let mut command = Command::new(prod.binary());
        command.args(line.split(' ')).env_clear().env("HOME", home.path());
        command.env("PATH", format!("{}:/usr/bin:/bin", home.path().display()));
        let output = command.output().await?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    };
    for (name, mesh) in [("prod", &prod), ("staging", &staging)] {
        let socket = home.path().join(format!("{name}.sock"));
        std::os::unix::fs::symlink(mesh.nodes()[0].client().socket(), socket)?;
        run(&format!("context add {name} {name}")).await?;
        mesh.deploy(Duration::from_secs(1)).await?;
        mesh.until(0, PATIENCE, "the service runs", |it| running_on(it).is_some()).await?;
    }
    let mixed = run("context add mixed prod staging").await;
    ensure!(mixed.is_err(), "a context has nodes of two clusters");

    run("context use prod").await?;
    ensure!(run("node ls -q").await? == "prod-1\n");
    ensure!(run("--context staging node ls -q").await? == "staging-1\n");
    run("--context staging service rm tally --yes").await?;
    ensure!(run("service ls -q").await? == "tally\n", "the other cluster has changed");
    run("context use staging").await?;
    ensure!(run("service ls -q").await?.is_empty());
    Ok(())
}
