//! A command in a running container. It must never signal a process that is not in the container's own
//! control group.

use std::path::Path;
use std::time::Duration;

use bollard::Docker as Client;
use bollard::container::LogOutput;
use bollard::errors::Error;
use bollard::exec::StartExecResults;
use bollard::models::ExecConfig;
use futures_util::StreamExt as _;
use rustix::process::Signal;

use super::{Place, connect, no_docker, ours, words};
use crate::cgroup;
use crate::watch::Running;

/// Time for Docker to say which process is to be killed.
const KILL_LIMIT: Duration = Duration::from_secs(2);

/// Why a command did not do as it should.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Docker did not run it, so nothing is known of the container.
    Docker(String),
    /// It ended otherwise than with 0, or not in time.
    Command(String),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Docker(words(&error))
    }
}

impl From<Failure> for String {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Docker(why) | Failure::Command(why) => why,
        }
    }
}

/// Runs it to its end, and kills it when that takes too long. What it says is written there.
pub(crate) async fn run(
    socket: &Path,
    place: &Place,
    command: &[String],
    deadline: Duration,
    said: &mut (dyn std::io::Write + Send),
) -> Result<(), Failure> {
    let mut begun = None;
    let running = async {
        let client = connect(socket).await.map_err(Failure::Docker)?;
        let container = container(&client, socket, place).await.map_err(Failure::Docker)?;
        let config = ExecConfig {
            cmd: Some(command.to_vec()),
            attach_stdout: Some(true),
            attach_stderr: Some(true),
            ..ExecConfig::default()
        };
        let made = client.create_exec(&container, config).await?;
        let (client, id) = begun.insert((client, made.id));
        to_its_end(client, id, said).await
    };
    match tokio::time::timeout(deadline, running).await {
        Ok(outcome) => outcome,
        Err(_late) => {
            let Some((client, id)) = &begun else {
                return Err(Failure::Docker(format!(
                    "Docker did not begin it within {deadline:?}"
                )));
            };
            kill(client, id, place).await;
            Err(Failure::Command(format!("it did not end within {deadline:?}")))
        }
    }
}

/// The id of the container that is there.
pub(super) async fn container(
    client: &Client,
    socket: &Path,
    place: &Place,
) -> Result<String, String> {
    let listed = ours(client, &place.guard).await.map_err(|error| no_docker(socket, &error))?;
    let start = cgroup::start_name(&place.start);
    let container = listed.into_iter().find(|container| container.start == start);
    Ok(container.ok_or("Docker does not list its container")?.id)
}

async fn to_its_end(
    client: &Client,
    id: &str,
    said: &mut (dyn std::io::Write + Send),
) -> Result<(), Failure> {
    let started = client.start_exec(id, None).await?;
    if let StartExecResults::Attached { mut output, .. } = started {
        while let Some(Ok(heard)) = output.next().await {
            if let LogOutput::StdErr { message } | LogOutput::StdOut { message } = heard {
                // A full disk is no reason to call it failed.
                said.write_all(&message).ok();
            }
        }
    }
    let ended = client.inspect_exec(id).await?;
    match ended.exit_code {
        Some(0) => Ok(()),
        Some(code) => Err(Failure::Command(format!("exit code {code}"))),
        None => Err(Failure::Docker("Docker does not say how it ended".to_owned())),
    }
}

/// Docker has no way to end a command, so the kernel does.
pub(super) async fn kill(client: &Client, id: &str, place: &Place) {
    let inspected = tokio::time::timeout(KILL_LIMIT, client.inspect_exec(id)).await;
    let inspected = inspected.ok().and_then(Result::ok);
    let pid = inspected.and_then(|it| u32::try_from(it.pid?).ok()).filter(|pid| *pid > 1);
    let (Some(pid), Some(cgroup)) = (pid, &place.cgroup) else { return };
    // The handle comes first, so that what is proven to be in there is what is killed.
    let Ok(handle) = Running::handle(pid) else { return };
    if cgroup::is_below(pid, &cgroup.path()) {
        rustix::process::pidfd_send_signal(&handle, Signal::KILL).ok();
    }
}
