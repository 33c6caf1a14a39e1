//! `flocker attend`: a process that stands for a container, so that engine and guard treat it like
//! any service.
//!
//! It is held back like one until the guard has it, then has Docker start the container beneath its
//! own control group, writes the container's output where its own goes, passes the request to end on
//! to it, and ends as it does. When the container's control group is frozen or killed, that is done to
//! both by the kernel. It must never start a container before it is let go.
//!
//! ```text
//!   engine ── order ──▶ attendant          a length before each
//!          ◀─ started, or why not ─
//!          ── the volume's folder ──▶      only if the container waits in the init stub: its service may
//!          ◀─ it runs, or why not ─        run from now on
//! ```

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use bollard::Docker as Client;
use bollard::container::LogOutput;
use bollard::errors::Error;
use bollard::query_parameters::{AttachContainerOptions, KillContainerOptions};
use flocker_model::{ContainerSpec, HealthCheck, RestartPolicy};
use flocker_network::kernel::Namespace;
use futures_util::{Stream, StreamExt as _};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};

use super::attachment::{Attachment, Joined, Reservation};
use super::start_directory::StartDirectory;
use super::{create, mounts, naming, standby, words, writable_layer};
use crate::watch::{self, Running};
use crate::{Container, Launch, launch};

pub(crate) mod notices;
mod stopped;

/// The hidden subcommand's name.
pub const SUBCOMMAND: &str = "attend";
/// The word that the container runs, with [`Started`] after it.
pub(crate) const STARTED: u8 = b's';
/// The shim ends by this signal if Docker reports no exit code, since every code may be the container's.
pub(crate) const UNKNOWN_EXIT: Signal = Signal::USR1;

/// The longest thing said to or by an attendant. A container's test may be in it.
const MAX_BYTES: u32 = 16 << 20;
/// What a container said last may take so long to arrive.
const LAST_WORDS: Duration = Duration::from_millis(500);
/// Docker has so long to say how a container ended.
pub(super) const CODE_LIMIT: Duration = Duration::from_secs(5);
/// The limit if the code is the container's result: a slow Docker must not fail or repeat a task.
const FINAL_CODE_LIMIT: Duration = Duration::from_secs(100);
/// Time between two tries to hear a container's output again.
const HEAR_AGAIN: Duration = Duration::from_secs(1);

/// What the engine wants started.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Order {
    pub(crate) socket: PathBuf,
    /// The stem of the guard's control groups.
    pub(crate) guard: String,
    /// Which start of the service it is.
    pub(crate) start: String,
    /// The control group to start it beneath, from the hierarchy's root.
    pub(crate) cgroup: String,
    pub(crate) labels: BTreeMap<String, String>,
    /// The files of secrets, and where the container sees them.
    pub(crate) secrets: Vec<(PathBuf, String)>,
    /// Where bundles are unpacked.
    #[serde(default)]
    pub(crate) bundles: PathBuf,
    /// Where the records of writable layers are.
    #[serde(default)]
    pub(crate) layers: PathBuf,
    /// The engine's state directory.
    #[serde(default)]
    pub(crate) state_dir: PathBuf,
    /// An engine of release 0.3 names none, and would not remove it.
    pub(crate) directory: Option<StartDirectory>,
    /// The program that holds its command back, if the container is to stand by.
    pub(crate) gate: Option<PathBuf>,
    /// The engine takes the container's input and output. It is told the id, and answers before the start.
    #[serde(default)]
    pub(crate) is_attached: bool,
    /// Its place in the cluster's network, and the init stub that waits for that.
    pub(crate) network: Option<(Reservation, PathBuf)>,
    pub(crate) launch: Launch,
    pub(crate) container: Container,
}

impl Order {
    /// The container's name unless it has Compose's: the service's, and a suffix that no other start has.
    pub(super) fn name(&self) -> String {
        let unique = blake3::hash(format!("{} {}", self.guard, self.start).as_bytes()).to_hex();
        format!("{}-{}", self.launch.name, &unique[..8])
    }
}

/// What the engine is told of a container that runs.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Started {
    pub(crate) address: SocketAddr,
    /// How it is to be tested: its image may say so.
    pub(crate) check: Option<HealthCheck>,
    pub(crate) joined: Option<Joined>,
}

/// As it is said: with its length first.
pub(crate) fn framed(words: &[u8]) -> Vec<u8> {
    let length = u32::try_from(words.len()).unwrap_or(u32::MAX);
    [&length.to_le_bytes(), words].concat()
}

/// Hears one thing that was [`framed`].
pub(crate) async fn receive(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = from.read_u32_le().await?;
    if length > MAX_BYTES {
        return Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("a message of {length} bytes is too large"),
        ));
    }
    let mut words = vec![0; length as usize];
    from.read_exact(&mut words).await?;
    Ok(words)
}

/// Waits for the word and an order on standard input (a socket), then attends the container.
///
/// # Errors
/// When not started by an engine, or when the engine went away.
pub fn run() -> anyhow::Result<ExitCode> {
    let control = launch::await_word()?;
    control.set_nonblocking(true)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut control = UnixStream::from_std(control)?;
        let order = receive(&mut control).await.context("no request received")?;
        let mut order: Order = serde_json::from_slice(&order).context("invalid request")?;
        let _router = hold_router(&mut order).context("cannot open the router")?;
        let mut attended = match start(&order, &mut control).await {
            Ok(attended) => attended,
            Err(NotRunning::Failed(reason)) => return refuse(&mut control, &reason).await,
            Err(NotRunning::Exited(code)) => {
                // No address is left to report, and nothing listens on this one.
                let address = SocketAddr::new(order.launch.host, 0);
                report(&mut control, &Started { address, check: None, joined: None }).await?;
                return Ok(ExitCode::from(code));
            }
        };
        let (address, check) = (attended.address, attended.created.check.clone());
        let joined = attended.attachment.as_ref().map(|it| it.joined.clone());
        let gone = "the agent disconnected before the container started";
        report(&mut control, &Started { address, check, joined }).await.context(gone)?;
        let mut folder = PathBuf::new();
        if order.gate.is_some() || order.network.is_some() {
            // If the agent goes away now, the command never runs.
            let path = tokio::select! {
                folder = receive(&mut control) => folder.context(gone)?,
                // Docker was restarted, say.
                _ = attended.process.readable() => return Ok(ExitCode::FAILURE),
            };
            folder = PathBuf::from(OsString::from_vec(path));
            if let Err(reason) = attended.let_go(&order, &folder).await {
                return refuse(&mut control, &reason).await;
            }
            // Its record is whole: an agent that goes away now is followed by one that finds it.
            drop(control.write_all(&framed(&[STARTED])).await);
            if order.gate.is_some()
                && let Err(error) =
                    writable_layer::register(&order, &attended.created.id, &attended.created.image)
                        .await
            {
                writable_layer::report_loss(&error);
            }
        }
        drop(control);
        let limit = code_limit(&order.container.spec);
        let naming =
            Box::pin(naming::keep(attended.client.clone(), &order, attended.created.id.clone()));
        let code = tokio::select! {
            code = Box::pin(attended.supervise(&order, &folder, limit)) => code,
            never = naming => match never {},
        };
        if let Some(directory) = &order.directory {
            // The agent does so too, but may be down.
            directory.remove().ok();
        }
        if code.is_none() {
            rustix::process::kill_process(rustix::process::getpid(), UNKNOWN_EXIT)?;
        }
        Ok(code.map_or(ExitCode::FAILURE, ExitCode::from))
    })
}

/// How long Docker has to report the exit code. A server is restarted whatever its code, so it must not wait long.
fn code_limit(container: &ContainerSpec) -> Duration {
    let may_be_task = container.options.listen_within.is_some() || container.port == Some(0);
    match container.options.restart {
        RestartPolicy::Never | RestartPolicy::OnFailure(_) => FINAL_CODE_LIMIT,
        RestartPolicy::Unset if may_be_task => FINAL_CODE_LIMIT,
        RestartPolicy::Always | RestartPolicy::Unset => CODE_LIMIT,
    }
}

/// The agent's path to the router ends with the agent, and the container may start again after that.
fn hold_router(order: &mut Order) -> io::Result<Option<Namespace>> {
    let Some((reservation, _)) = &mut order.network else { return Ok(None) };
    let router = Namespace::open(&reservation.router)?;
    reservation.router = router.path();
    Ok(Some(router))
}

async fn report(control: &mut UnixStream, started: &Started) -> io::Result<()> {
    let mut word = vec![STARTED];
    serde_json::to_writer(&mut word, started)?;
    control.write_all(&framed(&word)).await
}

/// Why there is no container to attend.
enum NotRunning {
    Failed(String),
    /// It may exit by design, and did so before it could be looked at.
    Exited(u8),
}

impl From<String> for NotRunning {
    fn from(reason: String) -> Self {
        Self::Failed(reason)
    }
}

async fn refuse(control: &mut UnixStream, reason: &str) -> anyhow::Result<ExitCode> {
    let told = control.write_all(&framed(&[&[launch::FAILED], reason.as_bytes()].concat())).await;
    told.context("the agent disconnected")?;
    Ok(ExitCode::FAILURE)
}

pub(super) type Output = Pin<Box<dyn Stream<Item = Result<LogOutput, Error>> + Send>>;
pub(super) type Input = Pin<Box<dyn AsyncWrite + Send>>;

/// The circumstances in which a container's first process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Exit {
    /// The engine asked for it.
    Requested,
    /// Docker had dropped the connection, and had not answered since. So no client of it has asked.
    WhileDockerWasDown,
    Other,
}

struct Shim {
    client: Client,
    created: create::Created,
    address: SocketAddr,
    /// The container's first process: its end is the container's.
    process: AsyncFd<OwnedFd>,
    stop_signal: String,
    output: Option<Output>,
    /// What stands by waits there.
    input: Input,
    attachment: Option<Attachment>,
    asked: tokio::signal::unix::Signal,
}

async fn start(order: &Order, control: &mut UnixStream) -> Result<Shim, NotRunning> {
    let asked = signal(SignalKind::terminate())
        .map_err(|e| format!("cannot install signal handlers: {e}"))?;
    let client = super::connect_for(&order.socket, crate::MAX_START_TIME.as_secs()).await?;
    let created = create::create(&client, order).await?;
    if order.gate.is_none() {
        writable_layer::restore(&client, order, &created).await?;
    }
    // Before it starts, so that not a word is lost.
    let (output, input): (Output, Input) = if order.is_attached {
        let told = control.write_all(&framed(&[&[STARTED], created.id.as_bytes()].concat())).await;
        told.and(receive(control).await).map_err(|e| format!("the agent disconnected: {e}"))?;
        (Box::pin(futures_util::stream::pending()), Box::pin(tokio::io::sink()))
    } else {
        hear(&client, &created.id, order.gate.is_some()).await.map_err(|error| words(&error))?
    };
    let mut output = Some(output);
    let running = create::start(&client, order, &created).await.and_then(|running| {
        let process = Running::handle(running.pid).and_then(watch::readable_fd);
        Ok((process.map_err(|e| format!("cannot watch pid {}: {e}", running.pid))?, running))
    });
    let (process, running) = match running {
        Ok(running) => running,
        Err(reason) => {
            tokio::time::timeout(LAST_WORDS, write_all(&mut output)).await.ok();
            let options = &order.container.spec.options;
            let may_exit = options.restart != RestartPolicy::Always || options.behaviour().plain;
            if may_exit
                && order.gate.is_none()
                && order.network.is_none()
                && let Some(code) = create::exit_code(&client, &created).await
            {
                return Err(NotRunning::Exited(code));
            }
            return Err(reason.into());
        }
    };
    Ok(Shim {
        client,
        address: running.address,
        process,
        stop_signal: created.stop_signal.clone().unwrap_or_else(|| "SIGTERM".to_owned()),
        created,
        output,
        input,
        attachment: running.attachment,
        asked,
    })
}

/// What it says from now on, and where it listens if it is to hear something.
pub(super) async fn hear(client: &Client, id: &str, stdin: bool) -> Result<(Output, Input), Error> {
    let options = AttachContainerOptions {
        stream: true,
        stdin,
        stdout: true,
        stderr: true,
        ..Default::default()
    };
    let attached = client.attach_container(id, Some(options)).await?;
    Ok((attached.output, attached.input))
}

/// Hears it again, after a while. A Docker that starts may take long to answer.
async fn hear_again(client: &Client, id: &str) -> Option<Output> {
    tokio::time::sleep(HEAR_AGAIN).await;
    hear(client, id, false).await.ok().map(|(output, _)| output)
}

/// Until there is no more of it.
async fn write_all(output: &mut Option<Output>) {
    while let Some(heard) = output {
        match heard.next().await {
            Some(Ok(LogOutput::StdErr { message })) => drop(io::stderr().write_all(&message)),
            Some(Ok(other)) => drop(io::stdout().write_all(&other.into_bytes())),
            Some(Err(_)) | None => *output = None,
        }
    }
    io::stdout().flush().ok();
}

impl Shim {
    /// Lets the container's command run, after mounting the volume if it is a standby.
    async fn let_go(&mut self, order: &Order, folder: &Path) -> Result<(), String> {
        let served = self.attachment.as_mut().map_or(Ok(()), Attachment::serve);
        served.map_err(|error| format!("cannot start the container's resolver: {error}"))?;
        if order.gate.is_none() {
            return Ok(());
        }
        let failed = |error| format!("cannot mount {} in the container: {error}", folder.display());
        let binds = mounts::prepared(order, folder).map_err(failed)?;
        if let Some(directory) = &order.directory {
            directory.redirect(&binds).map_err(failed)?;
        }
        standby::mount(self.process.get_ref(), binds, &self.created.working).map_err(failed)?;
        let told = async {
            self.input.write_all(standby::WORD).await?;
            self.input.flush().await
        };
        told.await.map_err(|error| format!("cannot signal the container to start: {error}"))
    }

    /// Waits for the end of the container's first process.
    async fn until_exit(&mut self) -> Exit {
        let (mut is_asked, mut is_docker_down) = (false, false);
        loop {
            tokio::select! {
                _ = self.process.readable() => break,
                _ = self.asked.recv() => {
                    is_asked = true;
                    self.ask_to_end().await;
                }
                () = write_all(&mut self.output), if self.output.is_some() => {
                    // A daemon that is up ends the output only after the process has exited.
                    is_docker_down |= !self.has_exited();
                }
                // Docker was restarted and let the container run on.
                heard = hear_again(&self.client, &self.created.id), if self.output.is_none() => {
                    is_docker_down &= heard.is_none() || self.has_exited();
                    self.output = heard;
                }
            }
        }
        self.created.reset_ready_file();
        tokio::time::timeout(LAST_WORDS, write_all(&mut self.output)).await.ok();
        match (is_asked, is_docker_down) {
            (true, _) => Exit::Requested,
            (false, true) => Exit::WhileDockerWasDown,
            (false, false) => Exit::Other,
        }
    }

    /// Asks the kernel, because the runtime may not have noticed yet.
    fn has_exited(&self) -> bool {
        let mut process = [PollFd::new(&self.process, PollFlags::IN)];
        poll(&mut process, Some(&Timespec::default())) == Ok(1)
    }

    /// By the kernel, for Docker may hang. It is asked only for signals that few images want.
    async fn ask_to_end(&self) {
        if let Some(signal) = signal_named(&self.stop_signal) {
            rustix::process::pidfd_send_signal(&self.process, signal).ok();
            return;
        }
        let options = KillContainerOptions { signal: self.stop_signal.clone() };
        let told = self.client.kill_container(&self.created.id, Some(options));
        if !tokio::time::timeout(CODE_LIMIT, told).await.is_ok_and(|told| told.is_ok()) {
            rustix::process::pidfd_send_signal(&self.process, Signal::TERM).ok();
        }
    }
}

/// The exit code of a container that has exited, or is about to.
pub(super) async fn wait(client: &Client, id: &str, limit: Duration) -> Option<u8> {
    let mut ends = Box::pin(client.wait_container(id, None));
    match tokio::time::timeout(limit, ends.next()).await.ok()?? {
        Ok(ended) => u8::try_from(ended.status_code).ok(),
        Err(Error::DockerContainerWaitError { code, .. }) => u8::try_from(code).ok(),
        Err(_) => None,
    }
}

/// With or without `SIG`, as images write it.
fn signal_named(name: &str) -> Option<Signal> {
    match name.strip_prefix("SIG").unwrap_or(name) {
        "TERM" | "15" => Some(Signal::TERM),
        "INT" | "2" => Some(Signal::INT),
        "QUIT" | "3" => Some(Signal::QUIT),
        "HUP" | "1" => Some(Signal::HUP),
        "USR1" | "10" => Some(Signal::USR1),
        "USR2" | "12" => Some(Signal::USR2),
        "WINCH" | "28" => Some(Signal::WINCH),
        "KILL" | "9" => Some(Signal::KILL),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixListener;

    use super::*;

    #[test]
    fn without_a_policy_only_a_known_server_has_the_short_limit_for_its_exit_code() {
        for (port, listen_within, expected) in [
            (None, Some(0), FINAL_CODE_LIMIT),
            (Some(0), None, FINAL_CODE_LIMIT),
            (Some(80), None, CODE_LIMIT),
        ] {
            let mut container = ContainerSpec { port, ..ContainerSpec::default() };
            container.options.restart = RestartPolicy::Unset;
            container.options.listen_within = listen_within;
            assert_eq!(code_limit(&container), expected, "{port:?}");
        }
    }

    /// A running container whose output has ended.
    fn detached(socket: &Path) -> (Shim, std::process::Child) {
        let path = socket.display().to_string();
        let client = Client::connect_with_unix(&path, 120, bollard::API_DEFAULT_VERSION);
        let container =
            std::process::Command::new("sleep").arg("1000").spawn().expect("sleep runs");
        let process = Running::handle(container.id()).and_then(watch::readable_fd);
        let attended = Shim {
            client: client.expect("a client"),
            created: create::Created::default(),
            address: ([127, 0, 0, 1], 1).into(),
            process: process.expect("a handle"),
            stop_signal: "SIGTERM".to_owned(),
            output: Some(Box::pin(futures_util::stream::empty())),
            attachment: None,
            input: Box::pin(tokio::io::sink()),
            asked: signal(SignalKind::user_defined2()).expect("hears signals"),
        };
        (attended, container)
    }

    #[tokio::test]
    async fn output_that_ends_after_the_exit_is_no_outage_of_docker() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        let (mut attended, mut container) = detached(file.path());
        container.kill().expect("kills");
        container.wait().expect("ends");
        assert_eq!(attended.until_exit().await, Exit::Other);
    }

    /// As systemd's socket is while dockerd starts: it takes connections, and nobody answers.
    #[tokio::test(start_paused = true)]
    async fn the_end_is_noticed_while_docker_does_not_answer() {
        let folder = tempfile::tempdir().expect("a folder");
        let socket = folder.path().join("docker.sock");
        let listener = UnixListener::bind(&socket).expect("listens");
        let (mut attended, mut container) = detached(&socket);
        let ending = async {
            let asked = listener.accept().await.expect("it asks for the output");
            tokio::time::resume();
            container.kill().expect("kills");
            container.wait().expect("ends");
            asked
        };
        let both = async { tokio::join!(attended.until_exit(), ending).0 };
        let exit = tokio::time::timeout(Duration::from_secs(10), both).await;
        assert_eq!(exit.expect("it is noticed"), Exit::WhileDockerWasDown);
    }
}
