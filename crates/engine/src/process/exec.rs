//! A command in the place of a service that runs: with its environment, in its folder and in its control
//! group, so that it is frozen and killed with it. It must never run before it is in that group.

use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream as StdStream;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::{Inner, start};
use crate::docker::exec::Failure;
use crate::watch::{self, Running};
use crate::{Ended, ProcessGroup, docker, launch as shim, log, withheld};

/// The longest word from a launcher that could not run its command.
const MAX_REPLY_BYTES: u64 = 4096;

/// Runs it to its end, and kills it when that takes too long.
pub(super) async fn run(
    inner: &Inner,
    running: &Running,
    words: &[String],
    deadline: Duration,
) -> Result<(), String> {
    let path = inner.config.log(running.record.launch.service);
    let opened = || log::open(&path).map_err(|e| format!("cannot open {}: {e}", path.display()));
    let ends = Ends { input: None, output: opened()?.into(), errors: opened()?.into() };
    let mut beside = Beside::hold_back(inner, running, words, ends)?;
    let within = async {
        beside.release(inner, running).await?;
        beside.ended().await
    };
    let outcome = tokio::time::timeout(deadline, within).await;
    match outcome {
        Ok(Ok(Ended::Code(0))) => Ok(()),
        Ok(Ok(how)) => Err(how.to_string()),
        Ok(Err(why)) => Err(why),
        Err(_late) => {
            beside.kill();
            drop(tokio::time::timeout(Duration::from_secs(1), beside.ended()).await);
            Err(format!("timed out after {deadline:?}"))
        }
    }
}

/// The same in a container. What it says goes into the service's log.
pub(super) async fn in_container(
    socket: &Path,
    place: &docker::Place,
    words: &[String],
    deadline: Duration,
) -> Result<(), String> {
    let log = &place.log;
    let mut log = log::open(log).map_err(|e| format!("cannot open {}: {e}", log.display()))?;
    let outcome = docker::exec::run(socket, place, words, deadline, &mut log).await;
    outcome.map_err(|failure| match failure {
        Failure::Docker(why) | Failure::Command(why) => why,
        Failure::Refused(text) => withheld::log("Docker cannot run the command", &text, &mut log),
    })
}

/// What the command reads and writes.
pub(super) struct Ends {
    /// Without one it reads nothing.
    pub(super) input: Option<OwnedFd>,
    pub(super) output: Stdio,
    pub(super) errors: Stdio,
}

/// The command's process. It is killed when nobody waits for it any more, the end of this agent included:
/// the next one may run another in its place.
pub(super) struct Beside {
    control: Option<UnixStream>,
    input: Option<OwnedFd>,
    pid: u32,
    handle: OwnedFd,
    group: Option<ProcessGroup>,
    /// Whether it has ended and its status was taken.
    over: bool,
}

impl Drop for Beside {
    fn drop(&mut self) {
        if self.over {
            return;
        }
        self.kill();
        // Nobody else takes its status. That may wait for the kernel, so it has a thread of its own.
        if let Ok(handle) = self.handle.try_clone() {
            let reaping = std::thread::Builder::new().name("reap".to_owned());
            drop(reaping.spawn(move || Running::reap(&handle)));
        }
    }
}

impl Beside {
    pub(super) fn hold_back(
        inner: &Inner,
        running: &Running,
        words: &[String],
        ends: Ends,
    ) -> Result<Self, String> {
        let (config, record) = (&inner.config, &running.record);
        let (control, theirs) =
            StdStream::pair().map_err(|e| format!("cannot create a socket: {e}"))?;
        let mut command = Command::new(&config.exe);
        command.stdin(OwnedFd::from(theirs)).stdout(ends.output).stderr(ends.errors);
        command.env_clear().arg(shim::SUBCOMMAND);
        command.args(ends.input.is_some().then_some(shim::WITH_INPUT)).arg("--").args(words);
        if record.launch.container.is_none() {
            start::set_environment(&mut command, &record.launch, record.address);
        }
        start::set_marks(&mut command, config, &record.launch);
        let mut child =
            command.spawn().map_err(|e| format!("cannot run {}: {e}", config.exe.display()))?;
        drop(command);
        let pid = child.id();
        let handle = match Running::handle(pid) {
            Ok(handle) => handle,
            Err(e) => {
                // It waits for a word before it runs anything, and ends at once.
                child.kill().ok();
                child.wait().ok();
                return Err(format!("cannot watch pid {pid}: {e}"));
            }
        };
        let input = ends.input;
        let mut beside = Self { control: None, input, pid, handle, group: None, over: false };
        control.set_nonblocking(true).map_err(|e| format!("cannot set up a socket: {e}"))?;
        let control =
            UnixStream::from_std(control).map_err(|e| format!("cannot use a socket: {e}"))?;
        beside.control = Some(control);
        Ok(beside)
    }

    /// Lets it run once it is where the service is.
    pub(super) async fn release(&mut self, inner: &Inner, running: &Running) -> Result<(), String> {
        let mut control = self.control.take().ok_or("the command was already started")?;
        let lost = |e: std::io::Error| format!("its process exited before the command ran: {e}");
        let mut word = [0];
        control.read_exact(&mut word).await.map_err(lost)?;
        self.group = ProcessGroup::led_by(running.record.launch.service, self.pid);
        let cgroup = match running.record.launch.container {
            Some(_) => Some(inner.cgroup(running).ok_or("the container has exited")?.of_shim()),
            None => inner.cgroup(running),
        };
        if let Some(cgroup) = cgroup {
            cgroup
                .add(self.pid)
                .map_err(|e| format!("cannot add it to the service's control group: {e}"))?;
        }
        control.write_all(&[shim::GO]).await.map_err(lost)?;
        if let Some(input) = self.input.take() {
            give(&control, &input).map_err(lost)?;
        }
        let mut reply = Vec::new();
        (&mut control).take(MAX_REPLY_BYTES).read_to_end(&mut reply).await.map_err(lost)?;
        match reply.split_first() {
            None => Ok(()),
            Some((_, text)) => Err(String::from_utf8_lossy(text).into_owned()),
        }
    }

    pub(super) async fn ended(&mut self) -> Result<Ended, String> {
        let pid = self.pid;
        let failed = |e: std::io::Error| format!("cannot wait for pid {pid}: {e}");
        let handle = self.handle.try_clone().and_then(watch::readable_fd).map_err(failed)?;
        drop(handle.readable().await.map_err(failed)?);
        let how = Running::reap(&self.handle);
        self.over = true;
        Ok(how)
    }

    /// Kills it with all that it started; while its first process was not waited for, the number is its.
    fn kill(&self) {
        if let Some(group) = &self.group {
            group.signal(Signal::KILL).ok();
        }
        rustix::process::pidfd_send_signal(&self.handle, Signal::KILL).ok();
    }
}

/// Hands a file to the launcher. It has read all before, so there is room for one more byte.
fn give(control: &UnixStream, file: &OwnedFd) -> std::io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    let files = [file.as_fd()];
    if !ancillary.push(SendAncillaryMessage::ScmRights(&files)) {
        return Err(std::io::Error::other("the message is too small to carry a file descriptor"));
    }
    let word = [IoSlice::new(&[shim::INPUT])];
    rustix::net::sendmsg(control, &word, &mut ancillary, SendFlags::NOSIGNAL)?;
    Ok(())
}
