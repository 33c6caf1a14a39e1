//! Runs the program `zfs`: each command with a time limit, its output read strictly,
//! what it says against us turned into a typed error. Nothing here knows what a volume is.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Clock};
use rustix::event::{PollFd, PollFlags, Timespec};

use crate::error::{BackendError, Result};

/// Longest time for a command that only looks or changes a few records.
pub(crate) const QUICK: Duration = Duration::from_secs(300);
/// Longest time without a byte while a stream goes in or out.
const STALL: Duration = Duration::from_secs(120);
/// Longest time that a killed program is waited for before it is left to itself: one that hangs
/// in the kernel cannot be ended.
const GRACE: Duration = Duration::from_secs(2);
/// Longest time that a dataset which was unmounted may be busy.
const LET_GO: Duration = Duration::from_secs(10);
/// The kind of an error of a dataset whose key is not loaded.
pub(crate) const NO_KEY: io::ErrorKind = io::ErrorKind::PermissionDenied;
/// Most bytes of output that are read from one command.
const OUTPUT_MAX: usize = 256 * 1024 * 1024;
/// Room in the pipe to or from a stream's program, in bytes.
const PIPE: usize = 1024 * 1024;

/// The ZFS programs of this machine.
#[derive(Clone, Debug)]
pub(crate) struct Programs {
    clock: Arc<dyn Clock>,
    /// The daemon behind them hangs if it is to mount two datasets at once.
    one_mount: bool,
}

/// Commands after which something may be mounted.
const MOUNTING: [&str; 6] = ["clone", "create", "inherit", "mount", "rename", "set"];
/// Held while one of them runs, if only one may. All of this process speak to the same daemon.
static MOUNTS: Mutex<()> = Mutex::new(());

impl Programs {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, one_mount: false }
    }

    /// The same for the user-space ZFS.
    pub(crate) fn one_mount_at_a_time(self) -> Self {
        Self { one_mount: true, ..self }
    }

    /// Runs `zfs` and answers what it printed.
    pub(crate) fn zfs(&self, doing: &'static str, args: &[&str]) -> Result<String> {
        self.run("zfs", doing, args)
    }

    /// The same with a dataset that was just unmounted: ZFS may let go of it only a moment later.
    pub(crate) fn zfs_when_free(&self, doing: &'static str, args: &[&str]) -> Result<String> {
        let until = self.clock.boot() + LET_GO;
        loop {
            match self.zfs(doing, args) {
                Err(BackendError::Io { source, .. })
                    if source.kind() == io::ErrorKind::ResourceBusy
                        && self.clock.boot() < until =>
                {
                    let pause = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };
                    // Cut short by a signal, it only looks again sooner.
                    let _waited = rustix::event::poll(&mut [], Some(&pause));
                }
                done => return done,
            }
        }
    }

    /// Runs `zpool` and answers what it printed.
    pub(crate) fn zpool(&self, doing: &'static str, args: &[&str]) -> Result<String> {
        self.run("zpool", doing, args)
    }

    fn run(&self, program: &'static str, doing: &'static str, args: &[&str]) -> Result<String> {
        let target = args.last().copied().unwrap_or_default();
        let mounts = self.one_mount && args.first().is_some_and(|it| MOUNTING.contains(it));
        let _alone = mounts.then(|| locked(&MOUNTS));
        let output = self.start(program, doing, args)?.finish(QUICK)?;
        String::from_utf8(output).map_err(|_cause| {
            BackendError::io(
                doing,
                target,
                io::Error::other("the program's output is not valid text"),
            )
        })
    }

    fn start(&self, program: &'static str, doing: &'static str, args: &[&str]) -> Result<Running> {
        let target = args.last().copied().unwrap_or_default();
        let mut command = Command::new(program);
        command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Running::start(&mut command, self.clock.clone(), program, doing, target)
    }

    /// Runs `zfs` and answers what it printed, whether it ended well or not.
    pub(crate) fn zfs_said(&self, doing: &'static str, args: &[&str]) -> Result<String> {
        let (_status, said, _complaint) = self.start("zfs", doing, args)?.end_within(QUICK)?;
        Ok(String::from_utf8_lossy(&said).into_owned())
    }

    /// Runs a program other than ZFS's own, for as long as it takes.
    pub(crate) fn other(
        &self,
        program: &'static str,
        doing: &'static str,
        args: &[&std::ffi::OsStr],
    ) -> Result<()> {
        let mut command = Command::new(program);
        command.args(args).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let running = Running::start(&mut command, self.clock.clone(), program, doing, "")?;
        running.finish(Duration::MAX).map(drop)
    }

    /// Starts `zfs send`, to be read from.
    pub(crate) fn sending(&self, args: &[&str]) -> Result<Running> {
        let mut command = Command::new("zfs");
        command.arg("send").args(args);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let target = args.last().copied().unwrap_or_default();
        Running::start(&mut command, self.clock.clone(), "zfs", "send", target)
    }

    /// Starts `zfs receive`, to be written to.
    pub(crate) fn receiving(&self, args: &[&str]) -> Result<Running> {
        let mut command = Command::new("zfs");
        command.arg("receive").args(args);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        let target = args.last().copied().unwrap_or_default();
        Running::start(&mut command, self.clock.clone(), "zfs", "receive", target)
    }
}

/// A program that runs. It is killed when this is dropped.
#[derive(Debug)]
pub(crate) struct Running {
    child: Child,
    input: Option<ChildStdin>,
    output: Option<ChildStdout>,
    clock: Arc<dyn Clock>,
    program: &'static str,
    doing: &'static str,
    target: String,
    ended: bool,
}

impl Running {
    fn start(
        command: &mut Command,
        clock: Arc<dyn Clock>,
        program: &'static str,
        doing: &'static str,
        target: &str,
    ) -> Result<Self> {
        // Messages are told apart by their text, which a locale would translate.
        command.env("LC_ALL", "C");
        let mut child = command.spawn().map_err(|error| {
            let error = match error.kind() {
                io::ErrorKind::NotFound => io::Error::new(
                    io::ErrorKind::NotFound,
                    format!("the program '{program}' is not installed"),
                ),
                _ => error,
            };
            BackendError::io(doing, target, error)
        })?;
        let (input, output) = (child.stdin.take(), child.stdout.take());
        let target = target.to_owned();
        let running = Self { child, input, output, clock, program, doing, target, ended: false };
        let pipes = [
            running.input.as_ref().map(AsFd::as_fd),
            running.output.as_ref().map(AsFd::as_fd),
            running.child.stderr.as_ref().map(AsFd::as_fd),
        ];
        for pipe in pipes.into_iter().flatten() {
            running.set_up(pipe).map_err(|error| running.error(error.into()))?;
        }
        Ok(running)
    }

    fn set_up(&self, pipe: BorrowedFd<'_>) -> rustix::io::Result<()> {
        let flags = rustix::fs::fcntl_getfl(pipe)?;
        rustix::fs::fcntl_setfl(pipe, flags | rustix::fs::OFlags::NONBLOCK)?;
        if matches!(self.doing, "send" | "receive") {
            // Only faster: the system may not allow it.
            let _as_it_was = rustix::pipe::fcntl_setpipe_size(pipe, PIPE);
        }
        Ok(())
    }

    fn error(&self, error: io::Error) -> BackendError {
        BackendError::io(self.doing, &self.target, error)
    }

    /// Writes all of it to the program.
    pub(crate) fn write(&mut self, mut data: &[u8]) -> io::Result<()> {
        let Some(input) = &mut self.input else { return Err(io::ErrorKind::BrokenPipe.into()) };
        while !data.is_empty() {
            match input.write(data) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => data = &data[written..],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    wait(input.as_fd(), PollFlags::OUT, STALL)?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Ends the program's input, reads what it still prints, and waits for it to end well.
    pub(crate) fn finish(self, within: Duration) -> Result<Vec<u8>> {
        let (program, doing, target) = (self.program, self.doing, self.target.clone());
        let (status, said, complaint) = self.end_within(within)?;
        if status.success() {
            return Ok(said);
        }
        let refusal = refusal(program, status, &String::from_utf8_lossy(&complaint));
        Err(BackendError::io(doing, target, refusal))
    }

    /// The same, however it ends: how, what it printed, and what it complained of.
    fn end_within(mut self, within: Duration) -> Result<(ExitStatus, Vec<u8>, Vec<u8>)> {
        drop(self.input.take());
        let deadline = self.clock.boot() + within;
        let (mut said, mut complaint) = (Vec::new(), Vec::new());
        self.drain(deadline, &mut said, &mut complaint).map_err(|error| self.error(error))?;
        let status = self.await_end(deadline).map_err(|error| self.error(error))?;
        self.ended = true;
        Ok((status, said, complaint))
    }

    /// Stops the program at once.
    pub(crate) fn kill(mut self) {
        self.end();
    }

    fn end(&mut self) {
        drop((self.input.take(), self.output.take()));
        if self.child.kill().is_ok() {
            let deadline = self.clock.boot() + GRACE;
            if let Err(error) = self.await_end(deadline) {
                tracing::warn!(
                    program = self.program, target = self.target, %error,
                    "a killed program did not exit"
                );
            }
        }
        self.ended = true;
    }

    /// Reads both outputs to their ends.
    fn drain(
        &mut self,
        deadline: BootTime,
        said: &mut Vec<u8>,
        complaint: &mut Vec<u8>,
    ) -> io::Result<()> {
        let (mut output, mut errors) = (self.output.take(), self.child.stderr.take());
        let mut buffer = vec![0; 64 * 1024];
        while output.is_some() || errors.is_some() {
            let mut open = Vec::with_capacity(2);
            open.extend(output.as_ref().map(|pipe| PollFd::new(pipe, PollFlags::IN)));
            open.extend(errors.as_ref().map(|pipe| PollFd::new(pipe, PollFlags::IN)));
            poll(&mut open, deadline.saturating_since(self.clock.boot()))?;
            if take(&mut output, &mut buffer, said)? {
                output = None;
            }
            if take(&mut errors, &mut buffer, complaint)? {
                errors = None;
            }
        }
        Ok(())
    }

    fn await_end(&mut self, deadline: BootTime) -> io::Result<ExitStatus> {
        if let Some(status) = self.child.try_wait()? {
            return Ok(status);
        }
        let pid = rustix::process::Pid::from_child(&self.child);
        let handle = rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty())?;
        let left = deadline.saturating_since(self.clock.boot());
        poll(&mut [PollFd::new(&handle, PollFlags::IN)], left)?;
        self.child.wait()
    }
}

/// What the program prints; 0 at its end.
impl Read for Running {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Some(output) = &mut self.output else { return Ok(0) };
        loop {
            match output.read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    wait(output.as_fd(), PollFlags::IN, STALL)?;
                }
                other => return other,
            }
        }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if !self.ended {
            self.end();
        }
    }
}

/// Reads what is there. `true` at the end.
fn take(pipe: &mut Option<impl Read>, buffer: &mut [u8], into: &mut Vec<u8>) -> io::Result<bool> {
    let Some(pipe) = pipe else { return Ok(false) };
    match pipe.read(buffer) {
        Ok(0) => Ok(true),
        Ok(_) if into.len() > OUTPUT_MAX => {
            Err(io::Error::other(format!("it printed more than {OUTPUT_MAX} bytes")))
        }
        Ok(read) => {
            into.extend_from_slice(&buffer[..read]);
            Ok(false)
        }
        Err(error)
            if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) =>
        {
            Ok(false)
        }
        Err(error) => Err(error),
    }
}

fn wait(pipe: BorrowedFd<'_>, flags: PollFlags, within: Duration) -> io::Result<()> {
    poll(&mut [PollFd::from_borrowed_fd(pipe, flags)], within)
}

fn poll(fds: &mut [PollFd<'_>], within: Duration) -> io::Result<()> {
    // A wait without end is cut into pieces that fit the system's clock.
    let within = within.min(Duration::from_secs(365 * 24 * 3600));
    let within = Timespec {
        tv_sec: i64::try_from(within.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: i64::from(within.subsec_nanos()),
    };
    match rustix::event::poll(fds, Some(&within)) {
        Ok(0) => Err(io::Error::new(io::ErrorKind::TimedOut, "it timed out")),
        Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// What the program says against it, as an error whose kind a caller can tell apart.
fn refusal(program: &str, status: ExitStatus, complaint: &str) -> io::Error {
    const KINDS: [(&str, io::ErrorKind); 15] = [
        ("key not loaded", NO_KEY),
        ("out of space", io::ErrorKind::StorageFull),
        ("No space left", io::ErrorKind::StorageFull),
        ("quota exceeded", io::ErrorKind::QuotaExceeded),
        ("does not exist", io::ErrorKind::NotFound),
        ("no such pool", io::ErrorKind::NotFound),
        ("could not find any snapshots", io::ErrorKind::NotFound),
        ("already exists", io::ErrorKind::AlreadyExists),
        ("is busy", io::ErrorKind::ResourceBusy),
        ("invalid stream", io::ErrorKind::InvalidData),
        ("invalid backup stream", io::ErrorKind::InvalidData),
        ("incomplete stream", io::ErrorKind::InvalidData),
        ("checksum mismatch", io::ErrorKind::InvalidData),
        ("has been modified", io::ErrorKind::DirectoryNotEmpty),
        ("read-only", io::ErrorKind::ReadOnlyFilesystem),
    ];
    let found = KINDS.iter().find(|(text, _)| complaint.contains(text));
    // Someone ended it: nothing is wrong with what it was given.
    let otherwise = match status.signal() {
        Some(_) => io::ErrorKind::Interrupted,
        None => io::ErrorKind::Other,
    };
    let kind = found.map_or(otherwise, |(_, kind)| *kind);
    let lines: Vec<&str> = complaint.lines().map(str::trim).filter(|l| !l.is_empty()).collect();
    let text: String = lines.join("; ").chars().take(500).collect();
    match text.is_empty() {
        true => io::Error::new(kind, format!("{program} ended with {status} and no error message")),
        false => io::Error::new(kind, text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use flocker_base::SystemClock;

    fn running(script: &str) -> Running {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Running::start(&mut command, Arc::new(SystemClock), "sh", "run", "a test").expect("starts")
    }

    #[test]
    fn output_is_read_whole_whatever_else_is_said() {
        let script = "head -c 300000 /dev/zero >&2; head -c 300000 /dev/zero";
        assert_eq!(running(script).finish(QUICK).expect("ends").len(), 300_000);
    }

    #[test]
    fn a_program_that_hangs_is_ended() {
        let began = SystemClock.boot();
        let error = running("sleep 1000").finish(Duration::from_millis(50)).expect_err("hangs");
        assert!(error.to_string().contains("timed out"), "{error}");
        assert!(SystemClock.boot() - began < Duration::from_secs(500));
    }

    #[test]
    fn a_refusal_keeps_its_words_and_has_a_kind() {
        let said = "echo 'cannot create snapshot: out of space' >&2; exit 1";
        let error = running(said).finish(QUICK).expect_err("fails");
        assert!(matches!(error, BackendError::Full { .. }), "{error:?}");
        let error = running("echo 'no dice' >&2; exit 1").finish(QUICK).expect_err("fails");
        assert!(error.to_string().contains("no dice"), "{error}");
        let error = running("exit 3").finish(QUICK).expect_err("fails");
        assert!(error.to_string().contains("no error message"), "{error}");
    }

    #[test]
    fn a_missing_program_is_named() {
        let mut command = Command::new("/nowhere/zfs");
        let started = Running::start(&mut command, Arc::new(SystemClock), "zfs", "list", "a pool");
        assert!(started.expect_err("missing").to_string().contains("'zfs' is not installed"));
    }
}
