//! All nodes come back with addresses that none has had. Status advises a setting, and that is enough.

use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use flocker_chaos::harness::binary;
use flocker_chaos::harness::loopback::Network;
use flocker_chaos::harness::mesh::PATIENCE;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

fn flocker(directory: &Path, node: &str) -> Result<Command> {
    let mut command = Command::new(binary::flocker()?);
    command.current_dir(directory).arg("--socket").arg(directory.join(format!("{node}.sock")));
    command.kill_on_drop(true);
    Ok(command)
}

fn start(directory: &Path, node: &str, at: Ipv4Addr, options: &[&str]) -> Result<Child> {
    let mut command = flocker(directory, node)?;
    command.args(["up", "--name", node, "--bind", &at.to_string(), "--storage", "dir"]);
    command.args(["--http", "none", "--docker-plugin", "none"]).args(options);
    command.arg("--state-dir").arg(directory.join(node));
    command.arg("--docker").arg(directory.join("no-docker"));
    Ok(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?)
}

/// Returns the first status of a node that has these words so many times.
async fn until_status(directory: &Path, node: &str, words: &str, count: usize) -> Result<String> {
    let mut status = String::new();
    let poll = async {
        while status.matches(words).count() < count {
            sleep(Duration::from_millis(200)).await;
            let output = flocker(directory, node)?.args(["status", "--json"]).output().await?;
            status = String::from_utf8(output.stdout)?;
        }
        anyhow::Ok(())
    };
    timeout(PATIENCE, poll)
        .await
        .with_context(|| format!("{node} does not say {words}: {status}"))??;
    Ok(status)
}

#[tokio::test]
#[expect(clippy::disallowed_methods, reason = "a user's files, not state files")]
async fn a_node_that_reaches_no_other_advises_seeds_which_reunite_the_cluster() -> Result<()> {
    const LIVE: &str = "\"live\"";
    let network = Network::claim(4)?;
    let at = |host| network.address(host);
    let temporary = tempfile::tempdir()?;
    let directory = temporary.path();
    let mut agents = vec![start(directory, "one", at(1), &[])?];
    until_status(directory, "one", LIVE, 1).await?;
    let token = flocker(directory, "one")?.args(["token", "create", "--quiet"]).output().await?;
    std::fs::write(directory.join("token"), token.stdout)?;
    agents.push(start(directory, "two", at(2), &["--join-file", "token"])?);
    until_status(directory, "one", LIVE, 2).await?;
    until_status(directory, "two", LIVE, 2).await?;
    for mut agent in agents {
        agent.kill().await?;
    }

    let (mut one, _two) =
        (start(directory, "one", at(3), &[])?, start(directory, "two", at(4), &[])?);
    let status = until_status(directory, "one", "node two is", 1).await?;
    let setting = status.split('\'').find(|part| part.starts_with("seeds"));
    let setting = setting.with_context(|| format!("there is no advice: {status}"))?;
    ensure!(status.matches(LIVE).count() == 1, "nothing leads from one to two: {status}");
    std::fs::write(directory.join("flocker.conf"), setting.replace("ADDRESS", &at(4).to_string()))?;
    one.kill().await?;
    let _one = start(directory, "one", at(3), &["--config", "flocker.conf"])?;
    until_status(directory, "one", LIVE, 2).await?;
    until_status(directory, "two", LIVE, 2).await.map(drop)
}
