//! A Compose project on a fleet, handled as its user would: with `flocker` commands in its directory.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use flocker::api::client::Client;
use flocker::api::{ServiceState, ServiceStatus, Status};
use flocker_base::{Clock as _, SystemClock};
use flocker_chaos::harness::fleet::Fleet;
use tokio::process::Command;

pub(crate) const HOSTS: [&str; 3] = ["host-1", "host-2", "host-3"];
/// The limit for anything that has to happen. No test here checks a promised time.
pub(crate) const WITHIN: Duration = Duration::from_secs(120);
/// `deploy --wait` gives up by itself after five minutes.
const MAX_COMMAND_TIME: Duration = Duration::from_secs(330);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A directory under `fixtures`.
pub(crate) fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/docker/fixtures").join(name)
}

/// Runs a command to its end, and returns its standard output and standard error.
pub(crate) async fn output(command: &mut Command) -> Result<(String, String)> {
    let arguments: Vec<_> = command.as_std().get_args().map(|it| it.to_string_lossy()).collect();
    let shown = format!("`{}`", arguments.join(" "));
    let running = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let ended = tokio::time::timeout(MAX_COMMAND_TIME, running).await;
    let output = ended.with_context(|| format!("{shown} does not end"))?;
    let output = output.with_context(|| format!("cannot run {shown}"))?;
    let [out, error] = [output.stdout, output.stderr].map(|it| String::from_utf8_lossy(&it).into());
    ensure!(output.status.success(), "{shown} failed ({}): {error}{out:.2000}", output.status);
    Ok((out, error))
}

/// Waits for a state that comes about by itself. On timeout it returns the last error.
pub(crate) async fn eventually<T, F>(what: &str, attempt: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let deadline = SystemClock.boot() + WITHIN;
    loop {
        match attempt().await {
            Err(_) if SystemClock.boot() < deadline => tokio::time::sleep(POLL_INTERVAL).await,
            outcome => return outcome.with_context(|| format!("timed out waiting until {what}")),
        }
    }
}

#[derive(Clone)]
pub(crate) struct Project {
    pub(crate) name: String,
    pub(crate) directory: PathBuf,
    /// The host that gets the commands.
    pub(crate) host: usize,
    binary: PathBuf,
    /// The sockets of each host's agent and Docker.
    sockets: Vec<(PathBuf, PathBuf)>,
}

impl Project {
    /// A copy of this directory, whose name is the project's.
    pub(crate) async fn copy_of(fleet: &Fleet, source: &Path) -> Result<Self> {
        let name = source.file_name().and_then(|it| it.to_str()).context("no directory name")?;
        let directory = fleet.mesh.folder().join(name);
        output(Command::new("cp").arg("--recursive").args([source, &directory])).await?;
        let mut sockets = Vec::new();
        for (host, node) in fleet.mesh.nodes().iter().enumerate() {
            sockets.push((node.client().socket().to_owned(), fleet.machine(host)?.socket()));
        }
        let binary = fleet.mesh.binary().to_owned();
        Ok(Self { name: name.to_owned(), directory, host: 0, binary, sockets })
    }

    #[expect(clippy::disallowed_methods, reason = "a user's file, not a state file")]
    pub(crate) fn write(&self, file: &str, text: &str) -> Result<()> {
        std::fs::write(self.directory.join(file), text).with_context(|| format!("writing {file}"))
    }

    /// `flocker` with these arguments. It inherits no variable that a Compose file could read.
    pub(crate) fn command(&self, arguments: &[&str]) -> Command {
        self.program(&self.binary, arguments)
    }

    /// Runs Docker Compose on the project, with the Docker of the current host.
    pub(crate) async fn compose(&self, arguments: &[&str]) -> Result<String> {
        Ok(output(&mut self.program(Path::new("docker-compose"), arguments)).await?.0)
    }

    fn program(&self, program: &Path, arguments: &[&str]) -> Command {
        let (agent, docker) = &self.sockets[self.host];
        let mut command = Command::new(program);
        command
            .args(arguments)
            .current_dir(&self.directory)
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
            .env("FLOCKER_SOCKET", agent)
            .env("DOCKER_HOST", format!("unix://{}", docker.display()));
        command
    }

    pub(crate) async fn flocker(&self, arguments: &[&str]) -> Result<String> {
        Ok(output(&mut self.command(arguments)).await?.0)
    }

    pub(crate) async fn deploy(&self) -> Result<()> {
        self.deploy_with(&[]).await.map(drop)
    }

    /// Deploys with these variables in the shell, and returns the diagnostics.
    pub(crate) async fn deploy_with(&self, variables: &[(&str, &str)]) -> Result<String> {
        let timeout = format!("{}s", WITHIN.as_secs());
        let mut command = self.command(&["deploy", "--wait", "--timeout", &timeout]);
        Ok(output(command.envs(variables.iter().copied())).await?.1)
    }

    /// The name that commands accept for a service of this project.
    fn qualified(&self, service: &str) -> String {
        format!("{}-{}", self.name, service.replace('_', "-"))
    }

    pub(crate) async fn exec(&self, service: &str, script: &str) -> Result<String> {
        self.flocker(&["service", "exec", &self.qualified(service), "--", "sh", "-c", script]).await
    }

    /// Fails unless the script prints exactly this.
    pub(crate) async fn expect(&self, service: &str, script: &str, expected: &str) -> Result<()> {
        let printed = self.exec(service, script).await?;
        ensure!(
            printed == expected,
            "in {service}, `{script}` prints {printed:?}, not {expected:?}"
        );
        Ok(())
    }

    /// Without a health check, PostgreSQL counts as ready once it listens, shortly before it accepts logins.
    /// The proxy waits for that, but a client inside the container does not.
    pub(crate) async fn wait_for_postgres(&self, service: &str) -> Result<()> {
        let is_ready = || self.exec(service, "pg_isready --host 127.0.0.1 --username postgres");
        eventually("PostgreSQL accepts logins", is_ready).await.map(drop)
    }

    pub(crate) async fn logs(&self, service: &str) -> Result<String> {
        self.flocker(&["service", "logs", &self.qualified(service)]).await
    }

    pub(crate) async fn restart(&self, service: &str) -> Result<()> {
        self.flocker(&["service", "restart", &self.qualified(service)]).await.map(drop)
    }

    async fn status(&self) -> Result<Status> {
        Ok(Client::new(self.sockets[self.host].0.clone(), WITHIN).status().await?)
    }

    async fn service(&self, service: &str) -> Result<ServiceStatus> {
        let names = self.flocker(&["ps", "--quiet", "--project-name", &self.name]).await?;
        let wanted = [self.qualified(service), service.replace('_', "-")];
        let name = names.lines().find(|name| wanted.iter().any(|it| it == name));
        let name = name.with_context(|| format!("{service} is not among {names:?}"))?;
        // The state is unknown while its node's report is late.
        let known = || async {
            let services = self.status().await?.services;
            let found = services.into_iter().find(|it| it.name.as_str() == name);
            ensure!(found.as_ref().is_none_or(|it| it.state != ServiceState::Unknown), "{found:?}");
            Ok(found)
        };
        let found = eventually(&format!("the state of {name} is known"), known).await?;
        found.with_context(|| format!("the status lacks {name}"))
    }

    /// The host on which a service runs now.
    pub(crate) async fn host_of(&self, service: &str) -> Result<usize> {
        let ServiceStatus { state, node, .. } = self.service(service).await?;
        ensure!(state == ServiceState::Running, "{service} is {state:?}");
        let node = node.with_context(|| format!("{service} has no node"))?;
        HOSTS.iter().position(|host| *host == node.as_str()).context("an unknown node")
    }

    pub(crate) async fn move_to(&self, service: &str, to: usize) -> Result<()> {
        self.flocker(&["move", &self.qualified(service), "--to", HOSTS[to]]).await?;
        eventually(&format!("{service} runs on {}", HOSTS[to]), || async {
            let host = self.host_of(service).await?;
            ensure!(host == to, "it runs on {}", HOSTS[host]);
            Ok(())
        })
        .await
    }

    /// The same project, with commands sent to another host.
    pub(crate) fn on(&self, host: usize) -> Self {
        Self { host, ..self.clone() }
    }

    /// Moves a service to the next host, and returns that.
    pub(crate) async fn move_on(&self, service: &str) -> Result<usize> {
        let from = eventually("it runs", || self.host_of(service)).await?;
        let to = (from + 1) % HOSTS.len();
        self.move_to(service, to).await?;
        Ok(to)
    }

    /// Waits until every replica has what the service has written so far, and a failover is promised.
    pub(crate) async fn replicate(&self, service: &str) -> Result<()> {
        self.replicate_as(service, true).await
    }

    pub(crate) async fn replicate_as(&self, service: &str, fails_over: bool) -> Result<()> {
        // The master knows first what its replicas have.
        let master = Self { host: self.host_of(service).await?, ..self.clone() };
        let name = master.service(service).await?.volume.context("it has no volume")?;
        master.flocker(&["snapshot", "create", name.as_str()]).await?;
        let volume = || async {
            let found = master.status().await?.volumes.into_iter().find(|it| it.name == name);
            found.with_context(|| format!("the status lacks the volume {name}"))
        };
        let newest = volume().await?.replicas.iter().filter_map(|it| it.head).max();
        ensure!(newest.is_some(), "{name} has no snapshot");
        eventually(&format!("{name} is replicated"), || async {
            let volume = volume().await?;
            let replicated = volume.replicas.iter().all(|it| it.head >= newest);
            ensure!(replicated && volume.can_fail_over == fails_over, "{volume:?}");
            Ok(())
        })
        .await
    }

    /// Kills the host of a service, and waits until it runs on another. Returns the dead host.
    pub(crate) async fn fail_over(&mut self, fleet: &mut Fleet, service: &str) -> Result<usize> {
        let victim = self.host_of(service).await?;
        fleet.kill(victim).await?;
        self.host = (victim + 1) % HOSTS.len();
        eventually(&format!("{service} fails over"), || async {
            ensure!(self.host_of(service).await? != victim, "it is shown on the dead host");
            Ok(victim)
        })
        .await
    }
}
