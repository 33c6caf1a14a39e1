//! `flocker dial-stdio`: the node's end of a remote command. It connects its standard input and output to
//! a local socket, and grants no access that the account does not have.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};

use flocker_api::{ApiError, ErrorCode};

use super::Context;
use crate::args::remote::DialStdio;
use crate::remote::ssh::READY;
use crate::{config_file, defaults};

pub(crate) fn run(context: &Context, args: &DialStdio) -> Result<(), ApiError> {
    let (path, what) = match (&context.global.socket, defaults::socket()) {
        _ if args.docker => (config_file::docker_socket(), "Docker"),
        (Some(socket), _) => (socket.clone(), "the agent"),
        (None, own) if own.exists() => (own, "the agent"),
        (None, _) => (PathBuf::from(defaults::SYSTEM_SOCKET), "the agent"),
    };
    let socket = UnixStream::connect(&path).map_err(|error| {
        let text = format!("{what} is not responding on {}: {error}", path.display());
        match error.kind() {
            io::ErrorKind::PermissionDenied if !defaults::is_root() => through_sudo(&path),
            _ => ApiError::new(ErrorCode::NoAgent, text)
                .hint("run 'flocker doctor' to diagnose the machine"),
        }
    })?;
    relay(socket).map_err(|error| ApiError::internal(format!("connection lost: {error}")))
}

/// Replaces this process with the same as root. Returns only if that fails.
fn through_sudo(socket: &Path) -> ApiError {
    let program = std::env::current_exe().unwrap_or_else(|_| PathBuf::from("flocker"));
    let mut sudo = std::process::Command::new("sudo");
    sudo.args(["-n", "--"]).arg(program).args(["--json", "dial-stdio", "--socket"]).arg(socket);
    let text = format!("permission denied for {}; sudo: {}", socket.display(), sudo.exec());
    ApiError::new(ErrorCode::NotPermitted, text)
        .hint("log in as root or as a user with passwordless sudo")
}

fn relay(socket: UnixStream) -> io::Result<()> {
    // The standard library's own handles buffer.
    let input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    output.write_all(format!("{READY}\n").as_bytes())?;
    let to = socket.try_clone()?;
    // It may be blocked in a read when the other direction ends, and then ends with the process.
    std::thread::Builder::new().spawn(move || {
        drop(copy(input, &to));
        drop(to.shutdown(Shutdown::Write));
    })?;
    copy(socket, output)
}

/// `io::copy` would splice, which can keep a pipe locked while it waits for the socket.
fn copy(mut from: impl Read, mut to: impl Write) -> io::Result<()> {
    let mut buffer = vec![0; 64 * 1024];
    loop {
        match from.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(read) => to.write_all(&buffer[..read])?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}
