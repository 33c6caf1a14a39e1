//! Three machines with an sshd and a Docker, and a fourth that has only the CLI, `ssh` and `curl`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use flocker_base::durable::write_plain;
use flocker_chaos::harness::machine::Machine;
use flocker_chaos::harness::netns::{Hosts, address};
use flocker_chaos::harness::{binary, fleet};
use flocker_chaos::say;
use serde_json::Value;

use crate::project::fixture;

pub(super) struct Laptop {
    // In this order: a disk goes once nothing runs on it.
    pub(super) machines: Vec<Machine>,
    pub(super) hosts: Hosts,
    home: tempfile::TempDir,
}

/// Runs a command that must succeed, and returns its output.
pub(super) fn output(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("{command:?}"))?;
    let [out, errors] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    ensure!(output.status.success(), "{}: {errors}{out}", output.status);
    Ok(out.into_owned())
}

impl Laptop {
    pub(super) async fn start() -> Result<Self> {
        let home = tempfile::Builder::new().prefix("flocker-laptop-").tempdir()?;
        let disks: Vec<PathBuf> = (1..=3).map(|n| home.path().join(format!("host-{n}"))).collect();
        let hosts = Hosts::make(disks.clone(), "4g")?;
        let mut laptop = Self { machines: Vec::new(), hosts, home };
        laptop.configure_ssh()?;
        for (host, disk) in disks.iter().enumerate() {
            laptop.machines.push(Machine::start(&laptop.hosts, host, disk).await?);
            let mut script = laptop.on(host);
            output(script.arg(fixture("remote/machine.sh")).arg(disk).arg(laptop.home()))?;
        }
        let image = fleet::image("busybox")?.display().to_string();
        // A command builds on whichever node responds first.
        for machine in &laptop.machines {
            machine.docker(&["load", "--input", &image])?;
        }
        Ok(laptop)
    }

    /// `ssh` takes its files from the account's home, whatever `HOME` says, so a script names ours.
    fn configure_ssh(&self) -> Result<()> {
        let (home, shown) = (self.home(), self.home().display());
        for key in ["id", "host"] {
            let mut keygen = Command::new("ssh-keygen");
            output(keygen.args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(home.join(key)))?;
        }
        let key = std::fs::read_to_string(home.join("host.pub"))?;
        write_plain(&home.join("known_hosts"), format!("10.77.0.* {key}").as_bytes(), 0o600)?;
        let options = format!("-i {shown}/id -o UserKnownHostsFile={shown}/known_hosts");
        let script = format!("#!/bin/sh\nexec /usr/bin/ssh -F /dev/null {options} \"$@\"\n");
        Ok(write_plain(&home.join("ssh"), script.as_bytes(), 0o700)?)
    }

    pub(super) fn home(&self) -> &Path {
        self.home.path()
    }

    /// A command on a machine; its program comes next.
    pub(super) fn on(&self, host: usize) -> Command {
        let launcher = self.machines[host].launcher();
        let mut command = Command::new(&launcher[0]);
        command.args(&launcher[1..]);
        command
    }

    pub(super) fn command(&self, words: &[&str]) -> Result<Command> {
        let path = format!("{}:{}", self.home().display(), std::env::var("PATH")?);
        let mut command = Command::new(binary::flocker()?);
        command.args(words).current_dir(fixture("remote/app")).env_clear();
        command.env("HOME", self.home()).env("PATH", path);
        // Never the Docker of the machine that runs the tests.
        command.env("DOCKER_HOST", format!("unix://{}/docker.sock", self.home().display()));
        Ok(command)
    }

    pub(super) fn flocker(&self, words: &[&str]) -> Result<String> {
        output(&mut self.command(words)?).with_context(|| format!("flocker {}", words.join(" ")))
    }

    /// The same for words without spaces in them.
    pub(super) fn run(&self, line: &str) -> Result<String> {
        self.flocker(&line.split(' ').collect::<Vec<_>>())
    }

    pub(super) fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(&format!("--json {line}"))?)?)
    }

    /// Runs a command that must fail with this text.
    pub(super) fn refused(&self, line: &str, text: &str) -> Result<()> {
        let error = format!("{:#}", self.run(line).err().with_context(|| format!("{line} works"))?);
        ensure!(error.contains(text), "no '{text}' in: {error}");
        Ok(())
    }

    /// Fetches a URL from a machine, whatever host it names.
    pub(super) fn curl(&self, host: usize, url: &str, options: &[&str]) -> Result<String> {
        let mut curl = Command::new("curl");
        curl.args([
            "-q",
            "--silent",
            "--show-error",
            "--fail",
            "--max-time",
            "5",
            "--noproxy",
            "*",
        ]);
        output(curl.args(["--connect-to", &format!("::{}:", address(host)), url]).args(options))
    }

    pub(super) fn show_logs(&self) {
        for log in ["host-1/agent.log", "host-2/agent.log", "host-3/agent.log", "pebble.log"] {
            let text = std::fs::read_to_string(self.home().join(log)).unwrap_or_default();
            let lines: Vec<&str> = text.lines().collect();
            say(&format!("{log}:\n{}", lines[lines.len().saturating_sub(20)..].join("\n")));
        }
    }
}
