//! `flocker launch`: holds a service's command back until its engine says go.
//!
//! The process makes a session of its own, tells the engine, and waits. The engine meanwhile
//! writes down whose process it is and has it guarded. Only then does the command take the
//! process over, with the same pid and start time. When the engine dies first, the wait ends and
//! the command never runs. This must not start a runtime or read a file before that.

use std::ffi::OsString;
use std::io::{IoSliceMut, IsTerminal, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::{Context, bail};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};

/// "The session is made; here I wait."
pub(super) const READY: u8 = b'r';
/// "Run it."
pub(super) const GO: u8 = b'g';
/// "It cannot be run", and why; nothing when it runs.
pub(super) const FAILED: u8 = b'e';
/// "This is your standard input", which comes with it.
pub(super) const INPUT: u8 = b'i';
/// The hidden subcommand's name.
pub const SUBCOMMAND: &str = "launch";
/// Before the `--`: the command has an input, which comes after the word.
pub(super) const WITH_INPUT: &str = "--with-input";
/// In place of a program: the process copies files from or to a container.
pub(super) const COPY: &str = "--copy";

/// Waits for the word on standard input (a socket), then becomes `command`.
///
/// # Errors
/// When not started by an engine, when the engine went away, or when the command cannot be run.
pub fn run(command: &[OsString]) -> anyhow::Result<()> {
    let with_input = command.strip_prefix(&[OsString::from(WITH_INPUT), OsString::from("--")]);
    let Some((program, arguments)) = with_input.unwrap_or(command).split_first() else {
        bail!("'flocker {SUBCOMMAND}' is for internal use: no command was given");
    };
    let mut control = await_word()?;
    crate::oom::unprotect().ok();
    if with_input.is_some() {
        take_input(&control)?;
    }
    if let ([request], true) = (arguments, program == COPY) {
        drop(control);
        return copy(request.as_encoded_bytes());
    }
    let error = Command::new(program).args(arguments).exec();
    let text = crate::withheld::log_to_stderr(
        "cannot run the program",
        format!("{}: {error}", program.display()),
    );
    let mut reply = vec![FAILED];
    reply.extend_from_slice(text.as_bytes());
    control.write_all(&reply).ok();
    bail!("{text}")
}

/// With the container's root as its own, no link leads this process to the node's files.
fn copy(request: &[u8]) -> anyhow::Result<()> {
    let (pid, cgroup, end): (u32, String, _) = serde_json::from_slice(request)?;
    rustix::process::chdir(format!("/proc/{pid}/root")).context("cannot enter the container")?;
    anyhow::ensure!(crate::cgroup::is_below(pid, &cgroup), "the container has exited");
    rustix::process::chroot(".").context("cannot enter the container")?;
    let output = std::fs::File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    Ok(crate::archive::run(&end, std::io::stdin().lock(), output)?)
}

/// Makes a session, waits for the word, and gives back the socket that it came from.
pub(super) fn await_word() -> anyhow::Result<UnixStream> {
    let control =
        std::io::stdin().as_fd().try_clone_to_owned().context("cannot duplicate stdin")?;
    let mut control = UnixStream::from(control);
    rustix::process::setsid().context("cannot create a session")?;
    control.write_all(&[READY]).context("this command is for internal use")?;
    let mut word = [0];
    control.read_exact(&mut word).context("the agent disconnected before the start signal")?;
    if word != [GO] {
        bail!("the agent sent an invalid start signal");
    }
    let nothing = std::fs::File::open("/dev/null").context("cannot open /dev/null")?;
    rustix::stdio::dup2_stdin(&nothing).context("cannot replace stdin")?;
    Ok(control)
}

/// Takes the standard input that the engine gives. A terminal becomes this session's own.
fn take_input(control: &UnixStream) -> anyhow::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    let mut word = [0];
    let flags = RecvFlags::CMSG_CLOEXEC;
    rustix::net::recvmsg(control, &mut [IoSliceMut::new(&mut word)], &mut ancillary, flags)
        .context("the agent disconnected before passing stdin")?;
    let input = ancillary.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    let input = input.filter(|_| word == [INPUT]).context("the agent did not pass stdin")?;
    if input.is_terminal() {
        rustix::process::ioctl_tiocsctty(&input).context("cannot set the controlling terminal")?;
    }
    rustix::stdio::dup2_stdin(&input).context("cannot replace stdin")
}
