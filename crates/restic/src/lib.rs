//! Runs the `restic` program on one repository. The key and the credentials reach it through an
//! otherwise empty environment. Dropping a call kills the process, which restic's format tolerates.

#![allow(missing_docs, reason = "this crate is internal")]

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flocker_documents::{ApiError, ErrorCode};
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};
use tokio_util::codec::{AnyDelimiterCodec, FramedRead};

mod access;
mod keep;
mod output;
mod priority;
mod program;
mod store;

pub use access::{Access, Credentials, Key, Location};
pub use keep::Keep;
use output::Output;
use priority::Lowering;
pub use program::{INSTALL_HINT, Version, installed, judge_version};
pub use store::{BackupCall, BackupStore};

/// SSH must neither ask a question nor wait for a dead server.
const SFTP_OPTIONS: &str =
    "--option=sftp.args=-oBatchMode=yes -oConnectTimeout=20 -oServerAliveInterval=60";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResticError {
    #[error("there is no backup repository at {0}")]
    Missing(String),
    #[error("the recovery key does not open {0}")]
    WrongKey(String),
    #[error("{0} is locked by another restic process; an abandoned lock expires after 30 minutes")]
    Locked(String),
    /// Its creation was begun before, and perhaps completed.
    #[error("{0} already exists")]
    Exists(String),
    #[error("some files could not be read: {0}")]
    Partial(String),
    #[error("{url} did not delete the backups: {cause}")]
    Undeleted { url: String, cause: String },
    #[error("{0}")]
    Other(String),
}

impl From<ResticError> for ApiError {
    fn from(error: ResticError) -> Self {
        let code = match error {
            ResticError::Missing(_) => ErrorCode::NotFound,
            ResticError::WrongKey(_) => ErrorCode::NotPermitted,
            ResticError::Locked(_) => ErrorCode::Busy,
            _ => ErrorCode::Internal,
        };
        Self::new(code, error.to_string())
    }
}

/// What a running call reports.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Update {
    /// `total` is zero if it is unknown.
    Bytes { done: u64, total: u64 },
    /// A request has failed for this reason, and is being repeated.
    Retrying(String),
}

pub type Observer = Arc<dyn Fn(Update) + Send + Sync>;

/// One run of the program.
pub struct Call {
    command: &'static str,
    options: Vec<String>,
    operands: Vec<String>,
    directory: PathBuf,
    input: Option<BoxStream<'static, io::Result<Bytes>>>,
    is_isolated: bool,
}

impl Call {
    pub fn new(command: &'static str) -> Self {
        Self {
            command,
            options: Vec::new(),
            operands: Vec::new(),
            directory: "/".into(),
            input: None,
            is_isolated: false,
        }
    }

    pub fn flag(mut self, name: &'static str) -> Self {
        self.options.push(format!("--{name}"));
        self
    }

    /// Adds the option once for each value. No value can be taken for another option.
    pub fn option(mut self, name: &'static str, values: impl IntoIterator<Item: ToString>) -> Self {
        self.options
            .extend(values.into_iter().map(|value| format!("--{name}={}", value.to_string())));
        self
    }

    pub fn operands(mut self, values: impl IntoIterator<Item: ToString>) -> Self {
        self.operands.extend(values.into_iter().map(|value| value.to_string()));
        self
    }

    pub fn within(self, directory: &Path) -> Self {
        Self { directory: directory.to_owned(), ..self }
    }

    /// Runs it in a new PID namespace, if this user may create one.
    pub fn isolated(self) -> Self {
        Self { is_isolated: rustix::process::geteuid().is_root(), ..self }
    }

    /// Backs this up as a file of this name.
    pub fn input(self, name: &str, content: BoxStream<'static, io::Result<Bytes>>) -> Self {
        Self { input: Some(content), ..self }.flag("stdin").option("stdin-filename", [name])
    }

    /// The call fails after this long without progress. restic retries a request for 15 minutes.
    fn patience(&self) -> Duration {
        Duration::from_secs(match self.command {
            "cat" | "init" | "unlock" => 60,
            "snapshots" | "dump" => 300,
            "backup" | "restore" | "forget" => 1800,
            _ => 24 * 3600,
        })
    }
}

/// The program, set up for one repository.
#[derive(Clone)]
pub struct Restic {
    pub program: PathBuf,
    /// Runs the calls in place of the program.
    pub store: Option<Arc<dyn BackupStore>>,
    pub access: Access,
    /// The repository's name below the location.
    pub name: String,
    /// Holds restic's cache and temporary files.
    pub directory: PathBuf,
    /// Whether it gives way to the services.
    pub is_background: bool,
    pub observer: Observer,
}

impl Restic {
    pub fn url(&self) -> String {
        format!("{}/{}", self.access.location, self.name)
    }

    /// The same for another repository of the location.
    pub fn at(&self, name: &str) -> Self {
        Self { name: name.to_owned(), ..self.clone() }
    }

    fn command(&self, call: &Call) -> Command {
        let mut command =
            Command::new(if call.is_isolated { Path::new("unshare") } else { &self.program });
        if call.is_isolated {
            command.args(["--pid", "--kill-child", "--"]).arg(&self.program);
        }
        command.args([call.command, "--json", "--cleanup-cache", SFTP_OPTIONS]);
        command.args(
            self.access
                .upload_limit
                .map(|bytes| format!("--limit-upload={}", bytes.div_ceil(1024))),
        );
        command.args(&call.options).arg("--").args(&call.operands).current_dir(&call.directory);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.envs(self.access.environment()).env("RESTIC_REPOSITORY", self.url());
        command
            .env("RESTIC_CACHE_DIR", self.directory.join("cache"))
            .env("TMPDIR", &self.directory);
        // If the agent dies, the next line of progress ends restic with SIGPIPE.
        command.env("RESTIC_PROGRESS_FPS", "2").env("TZ", "UTC");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.process_group(0).kill_on_drop(true);
        priority::prefer_as_oom_victim(&mut command);
        command
    }

    /// Returns the last line of JSON that is not progress.
    pub async fn run(&self, mut call: Call) -> Result<Bytes, ResticError> {
        if let Some(store) = &self.store {
            return Box::pin(store::run(&**store, &self.url(), call)).await;
        }
        let mut command = self.command(&call);
        if call.command == "backup" {
            command.env("RESTIC_FEATURES", program::backup_features(&self.program).await);
        }
        let mut child = command
            .spawn()
            .map_err(|error| ResticError::Other(format!("cannot run restic: {error}")))?;
        let lowering = Lowering::of(call.command).filter(|_| self.is_background);
        if let Some(pid) = child.id().filter(|_| lowering == Some(Lowering::AtStart)) {
            priority::lower(pid);
        }
        let (mut stdin, mut output, patience) =
            (child.stdin.take(), Output::default(), call.patience());
        let feeding = async {
            // After an error the pipe stays open, so that restic does not save half of the input.
            while let Some((input, pipe)) = call.input.as_mut().zip(stdin.as_mut())
                && let Some(chunk) = input.next().await
                && pipe.write_all(&chunk?).await.is_ok()
            {}
            stdin = None;
            std::future::pending().await
        };
        let ended = tokio::select! {
            failed = feeding => failed,
            ended = Box::pin(self.follow(&mut child, &mut output, patience, lowering)) => ended,
        };
        drop(child.start_kill());
        output.finish(ended, &self.url(), |text| self.access.redact(text))
    }

    /// Reads the output until the process ends, and returns its exit code.
    async fn follow(
        &self,
        child: &mut Child,
        output: &mut Output,
        patience: Duration,
        lowering: Option<Lowering>,
    ) -> io::Result<i32> {
        let (stdout, stderr) =
            child.stdout.take().zip(child.stderr.take()).ok_or(io::ErrorKind::BrokenPipe)?;
        let codec =
            || AnyDelimiterCodec::new_with_max_length(b"\n".into(), Vec::new(), output::MAX_LINE);
        let mut lines = futures_util::stream::select(
            FramedRead::new(stdout, codec()).map(|line| (false, line)),
            FramedRead::new(stderr, codec()).map(|line| (true, line)),
        );
        let mut to_lower = child.id().filter(|_| lowering == Some(Lowering::AtFirstProgress));
        let mut stalled = std::pin::pin!(sleep(patience));
        loop {
            let next = tokio::select! {
                next = lines.next() => next,
                () = &mut stalled => {
                    return Err(io::Error::other(format!("no progress for {}", humantime::format_duration(patience))));
                }
            };
            let Some((is_error, line)) = next else { break };
            let line = line.map_err(io::Error::other)?;
            if is_error {
                if let Some(why) = output.error(&String::from_utf8_lossy(&line))? {
                    (self.observer)(Update::Retrying(self.access.redact(&why)));
                }
            } else if let Some(progress) = output.line(line) {
                if let Some(pid) = to_lower.take() {
                    priority::lower(pid);
                }
                stalled.set(sleep(patience));
                (self.observer)(progress);
            }
        }
        let status = timeout(patience, child.wait()).await??;
        status.code().ok_or_else(|| io::Error::other(format!("restic was ended by {status}")))
    }
}

/// The pattern that matches exactly this path.
pub fn literal_pattern(path: &str) -> String {
    let escape = |letter| r"\[]*?".contains(letter).then_some('\\').into_iter().chain([letter]);
    path.chars().flat_map(escape).collect()
}

#[cfg(test)]
mod tests;
