//! Adds iptables rules that are missing.

use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::process::Command;

/// A firewall reload may flush the rules; they are restored within this time.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// Each rule comes with the option that adds it. `chain` is created for them.
pub(super) async fn ensure(
    table: &str,
    chain: Option<&str>,
    rules: &[(&str, &[&str])],
) -> anyhow::Result<()> {
    for (action, rule) in rules {
        if run(table, "--check", rule).await?.status.success() {
            continue;
        }
        if let Some(chain) = chain {
            // This fails if the chain exists. Any other cause makes the next command fail too.
            run(table, "--new-chain", &[chain]).await?;
        }
        let added = run(table, action, rule).await?;
        ensure!(added.status.success(), "{}", String::from_utf8_lossy(&added.stderr).trim());
    }
    Ok(())
}

async fn run(table: &str, action: &str, arguments: &[&str]) -> anyhow::Result<Output> {
    let path = std::env::var("PATH").unwrap_or_else(|_| "/usr/bin".to_owned());
    let mut command = Command::new("iptables");
    command.env("PATH", format!("{path}:/usr/sbin:/sbin"));
    command.args(["--wait", "--table", table, action]).args(arguments);
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(COMMAND_TIMEOUT, output).await;
    output.context("iptables timed out")?.context("cannot run iptables")
}
