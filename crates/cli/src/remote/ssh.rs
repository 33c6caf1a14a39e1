//! Runs commands on a machine with the system's `ssh`, which knows the user's keys, jump hosts and
//! known hosts. Every word of a remote command is quoted, and host keys are never accepted here.

use std::io::{self, IsTerminal as _};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use flocker_api::{ApiError, Envelope, ErrorCode};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::Host;
use crate::render::values::clean;

/// The line after which a remote command's output begins. Login scripts may print before it.
pub(crate) const READY: &str = "flocker-ready/1";
/// The most bytes that may come before that line.
const MAX_BANNER: usize = 64 * 1024;
/// The most bytes read of a remote command's output or errors.
const MAX_OUTPUT: u64 = 1024 * 1024;
/// Time to log in, and the same for a user who types a password.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(15);
const PROMPT_TIMEOUT: Duration = Duration::from_secs(120);
/// The path of a Unix socket has about 100 bytes, and `ssh` appends to it.
const MAX_TEMP_DIR: usize = 50;
/// The exit codes of `ssh` for its own errors, and of a shell for a missing program.
const SSH_FAILED: i32 = 255;
const NOT_FOUND: i32 = 127;

const OPTIONS: [&str; 7] = [
    "ClearAllForwardings=yes",
    "ControlPersist=no",
    "ForwardAgent=no",
    "LogLevel=ERROR",
    "RemoteCommand=none",
    "ServerAliveCountMax=3",
    "ServerAliveInterval=5",
];

/// Runs its arguments as root.
const AS_ROOT: &str = r#"[ "$(id -u)" = 0 ] || set -- sudo -n -- "$@"; exec "$@""#;

/// Whether `ssh` may ask for a password or about a host key, if there is a terminal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Prompts {
    Allowed,
    Never,
}

/// One login, which all commands to that machine share. It ends with this process.
#[derive(Debug)]
pub(crate) struct Session {
    host: Host,
    _master: Child,
    directory: TempDir,
}

/// A command line for a POSIX shell in which each word stays one word.
fn quote(words: &[&str]) -> String {
    let quoted = words.iter().map(|word| format!("'{}'", word.replace('\'', r"'\''")));
    quoted.collect::<Vec<_>>().join(" ")
}

/// The words that run a shell script with these arguments.
pub(crate) fn script<'a>(text: &'a str, arguments: &[&'a str]) -> Vec<&'a str> {
    [&["sh", "-c", text, "sh"], arguments].concat()
}

/// The words that run a command as root, through `sudo` if the account is another.
pub(crate) fn as_root<'a>(words: &[&'a str]) -> Vec<&'a str> {
    script(AS_ROOT, words)
}

fn ssh(host: &Host, directory: &TempDir, options: &[&str], words: &[&str]) -> Command {
    let mut command = Command::new("ssh");
    command.args(["-T", "-x", "-S"]).arg(directory.path().join("ssh"));
    command.args(OPTIONS.iter().chain(options).flat_map(|option| ["-o", option]));
    command.args(host.ssh_arguments()).arg(quote(words));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    command
}

fn not_started(error: &io::Error) -> ApiError {
    ApiError::new(ErrorCode::NoAgent, format!("cannot run ssh: {error}"))
        .hint("install the OpenSSH client")
}

fn private_directory() -> io::Result<TempDir> {
    use std::os::unix::fs::PermissionsExt as _;
    let usual = std::env::temp_dir();
    let fits =
        usual.to_str().is_some_and(|it| it.len() <= MAX_TEMP_DIR && !it.contains(['%', '$']));
    let mut builder = tempfile::Builder::new();
    builder.prefix("flocker-").permissions(std::fs::Permissions::from_mode(0o700));
    builder.tempdir_in(if fits { usual } else { PathBuf::from("/tmp") })
}

impl Session {
    /// Logs in.
    pub(crate) async fn open(host: &Host, prompts: Prompts) -> Result<Self, ApiError> {
        if host.https_port().is_some() {
            return Err(super::needs_ssh(host));
        }
        let directory = private_directory().map_err(|error| {
            ApiError::internal(format!("cannot create a temporary directory: {error}"))
        })?;
        let (options, limit) = if prompts == Prompts::Allowed && io::stdin().is_terminal() {
            (&["ControlMaster=yes"][..], PROMPT_TIMEOUT)
        } else {
            // The timeout covers the whole login to a jump host, so it applies only if nobody types.
            (&["ControlMaster=yes", "BatchMode=yes", "ConnectTimeout=5"][..], LOGIN_TIMEOUT)
        };
        // `cat` holds the connection until this process closes the pipe, however it ends.
        let hold = script(r#"echo; echo "$1"; exec cat >/dev/null"#, &[READY]);
        let master = ssh(host, &directory, options, &hold).stdin(Stdio::piped()).spawn();
        let mut master = master.map_err(|error| not_started(&error))?;
        let mut output = master.stdout.take().ok_or_else(|| ApiError::internal("no pipe"))?;
        await_ready(host, &mut master, &mut output, limit).await?;
        Ok(Self { host: host.clone(), _master: master, directory })
    }

    pub(crate) const fn host(&self) -> &Host {
        &self.host
    }

    /// A path for a local socket that only this user can reach.
    pub(crate) fn socket_path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn command(&self, words: &[&str]) -> Command {
        ssh(&self.host, &self.directory, &["ControlMaster=no", "BatchMode=yes"], words)
    }

    /// A connection to a socket on the machine, through `flocker dial-stdio` with these arguments.
    pub(crate) async fn dial_stdio(&self, arguments: &[&str]) -> Result<UnixStream, ApiError> {
        let words = [&["flocker", "--json", "dial-stdio"], arguments].concat();
        // Unlike a pipe, a socket can be closed in one direction. `ssh` ends when it is closed in both.
        let spawn = || {
            let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
            ours.set_nonblocking(true)?;
            let mut command = self.command(&words);
            command.stdin(OwnedFd::from(theirs.try_clone()?)).stdout(OwnedFd::from(theirs));
            Ok((UnixStream::from_std(ours)?, command.kill_on_drop(false).spawn()?))
        };
        let (mut stream, mut child) = spawn().map_err(|error: io::Error| not_started(&error))?;
        await_ready(&self.host, &mut child, &mut stream, LOGIN_TIMEOUT).await?;
        Ok(stream)
    }

    /// Starts a command. Its output is what the command wrote, without that of login scripts.
    pub(crate) async fn spawn(
        &self,
        words: &[&str],
        input: Stdio,
    ) -> Result<(Child, tokio::process::ChildStdout), ApiError> {
        let marked = script(r#"echo; echo "$1"; shift; exec "$@""#, &[&[READY], words].concat());
        let mut child =
            self.command(&marked).stdin(input).spawn().map_err(|it| not_started(&it))?;
        let mut output = child.stdout.take().ok_or_else(|| ApiError::internal("no pipe"))?;
        await_ready(&self.host, &mut child, &mut output, LOGIN_TIMEOUT).await?;
        Ok((child, output))
    }

    /// Waits for a command that [`Self::spawn`] started to succeed.
    pub(crate) async fn finish(&self, mut child: Child) -> Result<(), ApiError> {
        match ended(&mut child).await {
            (Some(status), _) if status.success() => Ok(()),
            (status, errors) => Err(failure(&self.host, status, &errors)),
        }
    }

    /// Runs a command to its end, and returns its output.
    pub(crate) async fn run(
        &self,
        words: &[&str],
        input: Stdio,
        limit: Duration,
    ) -> Result<String, ApiError> {
        let work = async {
            let (child, output) = self.spawn(words, input).await?;
            let (text, ended) = tokio::join!(read_text(output), self.finish(child));
            ended.map(|()| text)
        };
        timeout(limit, work).await.map_err(|_elapsed| late(&self.host, limit))?
    }
}

async fn read_text(from: impl AsyncRead + Unpin) -> String {
    let mut bytes = Vec::new();
    // What came before an error is all there is to show.
    drop(from.take(MAX_OUTPUT).read_to_end(&mut bytes).await);
    String::from_utf8_lossy(&bytes).into_owned()
}

/// A command's exit status and its standard error.
async fn ended(child: &mut Child) -> (Option<ExitStatus>, String) {
    let errors = match child.stderr.take() {
        Some(errors) => read_text(errors).await,
        None => String::new(),
    };
    (child.wait().await.ok(), errors)
}

/// Reads up to [`READY`] and no further. If the output ends first, returns the command's error.
async fn await_ready(
    host: &Host,
    child: &mut Child,
    output: &mut (impl AsyncRead + Unpin),
    limit: Duration,
) -> Result<(), ApiError> {
    let work = async {
        let (mut seen, end) = (Vec::new(), format!("{READY}\n"));
        while let Ok(byte) = output.read_u8().await {
            seen.push(byte);
            if seen.ends_with(end.as_bytes()) {
                return Ok(());
            }
            if seen.len() > MAX_BANNER {
                let text = format!("the login on {host} prints more than {MAX_BANNER} bytes");
                return Err(ApiError::new(ErrorCode::NoAgent, text));
            }
        }
        let (status, errors) = ended(child).await;
        Err(failure(host, status, &errors))
    };
    let outcome = timeout(limit, work).await.unwrap_or_else(|_elapsed| Err(late(host, limit)));
    if outcome.is_err() {
        drop(child.start_kill());
    }
    outcome
}

fn late(host: &Host, limit: Duration) -> ApiError {
    let text = format!("{host} did not respond within {}", humantime::format_duration(limit));
    ApiError::new(ErrorCode::NoAgent, text).hint("check that 'ssh' can log in there")
}

/// Explains why a remote command failed.
fn failure(host: &Host, status: Option<ExitStatus>, errors: &str) -> ApiError {
    let last = errors.lines().map(str::trim).rfind(|line| !line.is_empty()).unwrap_or_default();
    if let Ok(Envelope::<ApiError> { body, .. }) = serde_json::from_str(last) {
        if body.message.contains("unrecognized subcommand") {
            return ApiError::new(ErrorCode::NoAgent, format!("flocker on {host} is too old"))
                .hint("upgrade it to 0.2 or later");
        }
        return ApiError { message: format!("{host}: {}", body.message), ..body };
    }
    let code = status.and_then(|status| status.code());
    let said = match (last, status) {
        ("", Some(status)) => status.to_string(),
        _ => clean(last.trim_start_matches("ssh: ").trim_end_matches('.')),
    };
    let (code, text, hint) = match code {
        Some(SSH_FAILED) if said.contains("Host key verification") => (
            ErrorCode::NotPermitted,
            format!("the host key of {host} is unknown or has changed"),
            "log in once with 'ssh' to check it",
        ),
        Some(SSH_FAILED) if said.contains("Permission denied") => (
            ErrorCode::NotPermitted,
            format!("cannot log in to {host}: {said}"),
            "check the user name, and add your key with 'ssh-copy-id'",
        ),
        Some(SSH_FAILED) => (
            ErrorCode::NoAgent,
            format!("cannot connect to {host}: {said}"),
            "check the address, and that 'ssh' can log in there",
        ),
        _ if said.starts_with("sudo:") || said.contains("sudo: not found") => (
            ErrorCode::NotPermitted,
            format!("cannot become root on {host}: {said}"),
            "log in as root or as a user with passwordless sudo",
        ),
        Some(NOT_FOUND) if said.contains("flocker") => (
            ErrorCode::NoAgent,
            format!("flocker is not installed on {host}"),
            "set the machine up with 'flocker node add'",
        ),
        _ => (ErrorCode::Internal, format!("a command failed on {host}: {said}"), ""),
    };
    ApiError::new(code, text).hint(hint)
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    #[test]
    fn quoted_words_reach_the_remote_command_unchanged() {
        let words =
            ["", "a b", "it's", "$(echo x)", "`echo x`", "a;b|c&d", "*", "\\", "a\nb", "-n"];
        let line = quote(&script(r#"printf '%s\0' "$@""#, &words));
        let output = std::process::Command::new("sh").args(["-c", &line]).output().expect("runs");
        let printed = String::from_utf8(output.stdout).expect("text");
        assert_eq!(printed.split_terminator('\0').collect::<Vec<_>>(), words);
    }

    #[test]
    fn failures_name_their_cause() {
        let host: Host = "a".parse().expect("a host");
        let old =
            r#"{"schema":"flocker.error/1","code":"usage","message":"unrecognized subcommand"}"#;
        for (exit, errors, code, part) in [
            (255, "ssh: connect to host a: Connection refused\r\n", 4, "Connection refused"),
            (255, "u@a: Permission denied (publickey).", 8, "cannot log in"),
            (255, "@@@\nHost key verification failed.\n", 8, "host key"),
            (127, "bash: line 1: flocker: command not found", 4, "not installed"),
            (1, "sudo: a password is required", 8, "cannot become root"),
            (2, old, 4, "too old"),
            (3, "", 1, "exit status: 3"),
        ] {
            let error = failure(&host, Some(ExitStatus::from_raw(exit << 8)), errors);
            assert_eq!(error.code.exit_code(), code, "{error}");
            assert!(error.message.contains(part) && error.message.contains("ssh://a"), "{error}");
        }
    }
}
