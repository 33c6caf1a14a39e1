//! A command in a running container. It must never signal a process that is not in the container's own
//! control group.

use std::path::Path;
use std::time::Duration;

use bollard::Docker as Client;
use bollard::container::LogOutput;
use bollard::errors::Error;
use bollard::exec::StartExecResults;
use bollard::models::ExecConfig;
use flocker_base::Private;
use futures_util::StreamExt as _;
use rustix::process::Signal;

use super::{Place, connect, no_docker, ours, words};
use crate::cgroup;
use crate::group::Stat;
use crate::process_tree::Look;
use crate::watch::Running;

/// Time for Docker to say which process is to be killed.
const KILL_LIMIT: Duration = Duration::from_secs(2);
/// The interval at which Docker is asked whether a health check has begun.
const START_POLL: Duration = Duration::from_millis(200);

/// How often the innermost processes of a health check are killed before all are, and the time that their
/// parents get to reap them.
const REAPING_ROUNDS: usize = 4;
const REAPING_PAUSE: Duration = Duration::from_millis(50);

/// Why a command did not do as it should.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Docker did not run it, so nothing is known of the container.
    Docker(String),
    /// The same, with Docker's own message, which may quote the command.
    Refused(Private<String>),
    /// It ended otherwise than with 0, or not in time.
    Command(String),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Refused(Private::new(words(&error)))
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
    let mut created = None;
    let running = async {
        let (client, id) = created.insert(create(socket, place, command).await?);
        copy_output(client.start_exec(id, None).await?, said).await;
        result(client, id).await
    };
    if let Ok(outcome) = tokio::time::timeout(deadline, running).await {
        return outcome;
    }
    let Some((client, id)) = &created else {
        return Err(Failure::Docker(format!("Docker did not start it within {deadline:?}")));
    };
    kill_tree(client, id, place, 0).await;
    Err(Failure::Command(format!("timed out after {deadline:?}")))
}

/// Runs a health check. As in Docker, only the command's own time counts towards `timeout`, so a slow
/// daemon fails no check. A check may time out again and again, and must not leave zombies.
pub(crate) async fn check(
    socket: &Path,
    place: &Place,
    command: &[String],
    timeout: Duration,
    said: &mut (dyn std::io::Write + Send),
) -> Result<(), Failure> {
    let (client, id) = create(socket, place, command).await?;
    let output = copy_output(client.start_exec(&id, None).await?, said);
    let expired = async {
        tokio::time::sleep(START_POLL).await;
        while pid_of(&client, &id).await.is_none() {
            tokio::time::sleep(START_POLL).await;
        }
        tokio::time::sleep(timeout).await;
    };
    tokio::select! {
        () = output => {}
        () = expired => if client.inspect_exec(&id).await?.running == Some(true) {
            kill_tree(&client, &id, place, REAPING_ROUNDS).await;
            return Err(Failure::Command(format!("timed out after {timeout:?}")));
        }
    }
    result(&client, &id).await
}

async fn create(
    socket: &Path,
    place: &Place,
    command: &[String],
) -> Result<(Client, String), Failure> {
    let client = connect(socket).await.map_err(Failure::Docker)?;
    let container = container(&client, socket, place).await.map_err(Failure::Docker)?;
    let config = ExecConfig {
        cmd: Some(command.to_vec()),
        attach_stdout: Some(true),
        attach_stderr: Some(true),
        ..ExecConfig::default()
    };
    let id = client.create_exec(&container, config).await?.id;
    Ok((client, id))
}

/// The id of the container that is there.
pub(super) async fn container(
    client: &Client,
    socket: &Path,
    place: &Place,
) -> Result<String, String> {
    let start = cgroup::start_name(&place.start);
    let listed = ours(client, &place.guard, Some(&start)).await;
    let listed = listed.map_err(|error| no_docker(socket, &error))?;
    let container = listed.into_iter().find(|container| container.start == start);
    Ok(container.ok_or("Docker does not list the container")?.id)
}

async fn copy_output(started: StartExecResults, said: &mut (dyn std::io::Write + Send)) {
    if let StartExecResults::Attached { mut output, .. } = started {
        while let Some(Ok(heard)) = output.next().await {
            if let LogOutput::StdErr { message } | LogOutput::StdOut { message } = heard {
                // A full disk is no reason to call it failed.
                said.write_all(&message).ok();
            }
        }
    }
}

async fn result(client: &Client, id: &str) -> Result<(), Failure> {
    let ended = client.inspect_exec(id).await?;
    match ended.exit_code {
        Some(0) => Ok(()),
        Some(code) => Err(Failure::Command(format!("exit code {code}"))),
        None => Err(Failure::Docker("Docker reported no exit code".to_owned())),
    }
}

async fn pid_of(client: &Client, id: &str) -> Option<u32> {
    let inspected = tokio::time::timeout(KILL_LIMIT, client.inspect_exec(id)).await.ok()?.ok()?;
    u32::try_from(inspected.pid?).ok().filter(|pid| *pid > 1)
}

/// Kills a command with all that it has started. In each of the first `rounds` only processes without children
/// are killed: a container's first process often does not reap orphans.
async fn kill_tree(client: &Client, id: &str, place: &Place, rounds: usize) {
    let (Some(pid), Some(cgroup)) = (pid_of(client, id).await, &place.cgroup) else { return };
    for round in 0..=rounds {
        let (path, is_last) = (cgroup.path(), round == rounds);
        let signalled = tokio::task::spawn_blocking(move || {
            // The runtime makes each command the leader of a process group.
            let mut tree = Look::take().unwrap_or_default().descent(pid);
            tree.extend(Stat::read(pid).filter(|it| it.group != pid));
            tree.retain(|it| cgroup::is_below(it.pid, &path));
            let is_due = |one: &&Stat| is_last || tree.iter().all(|it| it.parent != one.pid);
            tree.iter().filter(is_due).for_each(|it| drop(it.signal(Signal::KILL)));
            tree.len()
        });
        if signalled.await.is_ok_and(|found| found == 0) || is_last {
            return;
        }
        tokio::time::sleep(REAPING_PAUSE).await;
    }
}

/// Docker has no way to end a command, so the kernel does.
pub(super) async fn kill(client: &Client, id: &str, place: &Place) {
    let (Some(pid), Some(cgroup)) = (pid_of(client, id).await, &place.cgroup) else { return };
    // The handle comes first, so that what is proven to be in there is what is killed.
    let Ok(handle) = Running::handle(pid) else { return };
    if cgroup::is_below(pid, &cgroup.path()) {
        rustix::process::pidfd_send_signal(&handle, Signal::KILL).ok();
    }
}
