//! The command behind `scripts/hosts`: a mesh on machines of their own, for as long as a command runs.

use std::path::PathBuf;
use std::process::{Command, ExitCode};

use anyhow::{Context, Result};
use clap::Parser;
use flocker_base::durable::write_plain;
use flocker_chaos::harness::binary;
use flocker_chaos::harness::fleet::{self, Fleet};
use flocker_chaos::harness::machine::Machine;
use flocker_chaos::harness::netns::Hosts;
use flocker_chaos::say;
use tokio::signal::unix::{SignalKind, signal};

/// Starts several machines on this one, each with a Docker, an agent and a disk, then a shell in their
/// midst; when that ends, all of it is taken away.
///
/// In it `flocker` talks to the first node and `docker` to its Docker. Each machine is reached at
/// 10.77.0.N; HTTP is at port 8080.
#[derive(Debug, Parser)]
#[command(name = "scripts/hosts")]
struct Arguments {
    /// Machines.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    hosts: u8,
    /// Images that the first machine has, as `scripts/image` makes them; the others get them from it.
    #[arg(long, value_delimiter = ',', default_value = "busybox")]
    images: Vec<String>,
    /// Start no agents, and give every machine the images. `$FLOCKER_HOSTS/host-N/enter COMMAND` runs a
    /// command on a machine.
    #[arg(long, requires = "command")]
    no_agents: bool,
    #[arg(long, hide = true)]
    apart: bool,
    /// What to run instead of a shell.
    #[arg(last = true)]
    command: Vec<String>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let outcome = if arguments.apart { inside(arguments) } else { outside(&arguments.images) };
    outcome.unwrap_or_else(|error| {
        say(&format!("error: {error:#}"));
        ExitCode::FAILURE
    })
}

/// Starts this program again in namespaces of its own, which end with this process.
#[tokio::main(flavor = "current_thread")]
async fn outside(images: &[String]) -> Result<ExitCode> {
    // In the new namespaces apt cannot reach its mirror.
    images.iter().try_for_each(|name| fleet::image(name).map(drop))?;
    // Ctrl-C is for what runs inside: that ends in order, and then this does.
    let _heard = signal(SignalKind::interrupt()).context("cannot hear signals")?;
    let own = std::env::current_exe().context("cannot tell where this program is")?;
    let ended = fleet::apart(&own)?.arg("--apart").args(std::env::args_os().skip(1)).status();
    Ok(code(ended.context("cannot run unshare")?))
}

fn code(ended: std::process::ExitStatus) -> ExitCode {
    ended.code().and_then(|code| u8::try_from(code).ok()).map_or(ExitCode::FAILURE, ExitCode::from)
}

#[tokio::main]
async fn inside(arguments: Arguments) -> Result<ExitCode> {
    let Arguments { hosts, images, command, no_agents, .. } = arguments;
    let archives: Result<Vec<PathBuf>> = images.iter().map(|i| fleet::image(i)).collect();
    let archives = archives?;
    if no_agents {
        return Box::pin(without_agents(hosts, &archives, &command)).await;
    }
    let names: Vec<_> = (1..=hosts).map(|n| (format!("host-{n}"), "here")).collect();
    let fleet = Box::pin(Fleet::start(&names)).await?;
    let (first, node) = (fleet.machine(0)?, &fleet.mesh.nodes()[0]);
    for archive in archives {
        first.docker(&["load", "--input", &archive.display().to_string()])?;
    }
    for node in fleet.mesh.nodes() {
        say(&format!(
            "{}: http://{}, log {}",
            node.name(),
            node.http(),
            node.log().path().display()
        ));
    }
    let shell = std::env::var("SHELL").unwrap_or_else(|_| "/bin/sh".to_owned());
    let (program, words) = match command.split_first() {
        Some((program, words)) => (program.clone(), words),
        None => (shell, &[][..]),
    };
    let binaries = binary::flocker()?.parent().context("a binary lies in a folder")?.to_owned();
    let paths = std::env::var_os("PATH").unwrap_or_default();
    let paths = std::env::join_paths([binaries].into_iter().chain(std::env::split_paths(&paths)));
    let mut command = Command::new(&program);
    command
        .args(words)
        .env("PATH", paths.context("a folder's name has a colon")?)
        .env("FLOCKER_SOCKET", fleet.mesh.folder().join(node.name()).join("api.sock"))
        .env("DOCKER_HOST", format!("unix://{}", first.socket().display()));
    let ended = tokio::task::spawn_blocking(move || command.status()).await?;
    Ok(code(ended.with_context(|| format!("cannot run {program}"))?))
}

async fn without_agents(count: u8, archives: &[PathBuf], words: &[String]) -> Result<ExitCode> {
    let directory = tempfile::Builder::new().prefix("flocker-hosts-").tempdir()?;
    let disks: Vec<_> = (1..=count).map(|n| directory.path().join(format!("host-{n}"))).collect();
    let hosts = Hosts::make(disks.clone(), "4g")?;
    let mut machines = Vec::new();
    for (host, disk) in disks.iter().enumerate() {
        let machine = Machine::start(&hosts, host, disk).await?;
        for archive in archives {
            machine.docker(&["load", "--input", &archive.display().to_string()])?;
        }
        let launcher = machine.launcher().join(std::ffi::OsStr::new(" "));
        let script = format!("#!/bin/sh\nexec {} \"$@\"\n", launcher.display());
        write_plain(&disk.join("enter"), script.as_bytes(), 0o700)?;
        machines.push(machine);
    }
    let (program, words) = words.split_first().context("no command is given")?;
    let mut command = Command::new(program);
    command.args(words).env("FLOCKER_HOSTS", directory.path());
    let ended = tokio::task::spawn_blocking(move || command.status()).await?;
    Ok(code(ended.with_context(|| format!("cannot run {program}"))?))
}
