//! Runs a user's command, or a program that talks to the user's provider. Secrets reach it through an
//! otherwise empty environment or its standard input, never as arguments, and no error contains them.

use std::collections::BTreeMap;
use std::fmt;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use flocker_base::settings_file;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::unix::pipe;
use tokio::process::Command;
use tokio::time::timeout;

/// In bytes.
const MAX_COMMAND: usize = 4096;
const MAX_CREDENTIALS: usize = 8192;
const MAX_OUTPUT: usize = 64 * 1024;
/// The characters of output in an error.
const MAX_QUOTED: usize = 400;
/// Shorter values are settings, such as a number of seconds, and hiding them would garble the output.
const MIN_SECRET: usize = 4;
const INHERITED: [&str; 6] = ["PATH", "HOME", "HTTPS_PROXY", "https_proxy", "NO_PROXY", "no_proxy"];
/// How long output may still arrive from a process that has left its group.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_RETRY_PAUSE: Duration = Duration::from_secs(60);

/// Environment variables whose values are secret.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credentials(BTreeMap<String, String>);

impl Credentials {
    /// Reads `NAME=VALUE` lines. An error does not quote them.
    pub fn parse(file: &[u8]) -> Result<Self, String> {
        if file.len() > MAX_CREDENTIALS {
            return Err(format!("the credentials exceed {MAX_CREDENTIALS} bytes"));
        }
        let mut all = BTreeMap::new();
        for (number, line) in settings_file::lines(file) {
            let (name, value) = assignment(&line)
                .ok_or_else(|| format!("line {number} of the credentials must be NAME=VALUE"))?;
            if all.insert(name.to_owned(), value.to_owned()).is_some() {
                return Err(format!("line {number} of the credentials sets a variable again"));
            }
        }
        Ok(Self(all))
    }

    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub fn variables(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

fn assignment(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.trim_start_matches("export ").split_once('=')?;
    let (name, (value, rest)) = (name.trim(), settings_file::value(value)?);
    let is_valid = name.starts_with(|first: char| !first.is_ascii_digit())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
        && !value.is_empty()
        && !value.contains(char::is_control)
        && (rest.is_empty() || rest.starts_with('#'));
    is_valid.then_some((name, value))
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// Checks a user's command before it is stored.
pub fn check_command(command: &str) -> Result<(), String> {
    if command.trim().is_empty() || command.len() > MAX_COMMAND || command.contains('\0') {
        return Err(format!("a command has 1 to {MAX_COMMAND} bytes, none of them NUL"));
    }
    Ok(())
}

/// The pause after so many failures in a row. Callers retry, since only they know whether they still may.
pub fn retry_pause(failures: u32) -> Duration {
    Duration::from_secs(1 << failures.saturating_sub(1).min(6)).min(MAX_RETRY_PAUSE)
}

/// One run of a program.
pub struct ProgramCall {
    /// The program and its arguments.
    pub arguments: Vec<String>,
    /// Its variables, including the secret ones.
    pub environment: BTreeMap<String, String>,
    /// All of its standard input.
    pub input: String,
    time_limit: Duration,
    secrets: Vec<String>,
}

impl ProgramCall {
    #[doc(hidden)]
    pub fn new(arguments: Vec<String>, time_limit: Duration) -> Self {
        let (environment, input, secrets) = Default::default();
        Self { arguments, environment, input, time_limit, secrets }
    }

    /// A user's command.
    #[doc(hidden)]
    pub fn shell(command: &str, time_limit: Duration) -> Self {
        Self::new(["/bin/sh", "-c", command].map(str::to_owned).into(), time_limit)
    }

    #[doc(hidden)]
    pub fn variable(mut self, name: &str, value: &str) -> Self {
        self.environment.insert(name.to_owned(), value.to_owned());
        self
    }

    /// Adds those that are not set yet.
    #[doc(hidden)]
    pub fn credentials(mut self, credentials: &Credentials) -> Self {
        for (name, value) in &credentials.0 {
            self.environment.entry(name.clone()).or_insert_with(|| value.clone());
            self.secrets.push(value.clone());
        }
        self
    }

    /// The end of the output on one line, without the secrets.
    fn quote(&self, output: &str) -> String {
        let mut secrets = Vec::from_iter(self.secrets.iter().filter(|one| one.len() >= MIN_SECRET));
        // One secret may contain another.
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        let text =
            secrets.iter().fold(output.to_owned(), |text, one| text.replace(one.as_str(), "***"));
        let words = text.split(|letter: char| letter.is_whitespace() || letter.is_control());
        let text = Vec::from_iter(words.filter(|word| !word.is_empty())).join(" ");
        text.chars().skip(text.chars().count().saturating_sub(MAX_QUOTED)).collect()
    }
}

/// Takes the place of child processes, as a simulation does.
#[async_trait]
pub trait ProgramRunner: Send + Sync {
    /// Runs the program to its end. Dropping the future ends the program.
    ///
    /// # Errors
    /// The output of a program that has failed, and how it ended.
    async fn run(&self, call: &ProgramCall) -> Result<(), String>;
}

/// Runs programs, as child processes unless it has a replacement for those.
#[derive(Clone, Default)]
pub struct Programs(pub Option<Arc<dyn ProgramRunner>>);

impl Programs {
    /// Makes one attempt. Cancel safe: dropping it kills the program and its children.
    pub async fn run(&self, call: ProgramCall) -> Result<(), String> {
        let running = async {
            match &self.0 {
                Some(runner) => runner.run(&call).await,
                None => Box::pin(run_process(&call))
                    .await
                    .unwrap_or_else(|error| Err(format!("cannot run the program: {error}"))),
            }
        };
        let limit = call.time_limit.as_secs();
        let outcome = timeout(call.time_limit, running).await;
        let outcome = outcome.map_err(|_elapsed| format!("it did not end within {limit} s"))?;
        outcome.map_err(|output| call.quote(&output))
    }
}

struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let _has_ended = self.0.map(|group| kill_process_group(group, Signal::KILL));
    }
}

async fn run_process(call: &ProgramCall) -> std::io::Result<Result<(), String>> {
    let (writer, mut reader) = pipe::pipe()?;
    let writer = writer.into_blocking_fd()?;
    let (lifeline, _agent) = std::io::pipe()?;
    // The group's leader kills it when the agent dies, so that no stale command acts later.
    let leader = Command::new("/bin/sh")
        .args(["-c", "read -r line; kill -s KILL 0"])
        .stdin(lifeline)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()?;
    let id = leader.id().ok_or(std::io::ErrorKind::NotFound)?.cast_signed();
    let group = ProcessGroup(Pid::from_raw(id));
    let (program, arguments) =
        call.arguments.split_first().ok_or(std::io::ErrorKind::InvalidInput)?;
    let spawned = Command::new(program)
        .args(arguments)
        .current_dir("/")
        .env_clear()
        .envs(INHERITED.iter().filter_map(|name| Some((name, std::env::var_os(name)?))))
        .envs(&call.environment)
        .stdin(Stdio::piped())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .process_group(id)
        .kill_on_drop(true)
        .spawn();
    let mut child = match spawned {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Ok(Err(format!("{program} is not installed")));
        }
        spawned => spawned?,
    };
    let mut output = Vec::new();
    let ending = async {
        if let Some(mut stdin) = child.stdin.take() {
            let _may_not_read = stdin.write_all(call.input.as_bytes()).await;
        }
        child.wait().await
    };
    let reading = async {
        read_end(&mut reader, &mut output).await;
        std::future::pending().await
    };
    let status = tokio::select! {
        status = ending => status,
        never = reading => never,
    }?;
    drop(group);
    if status.success() {
        return Ok(Ok(()));
    }
    let _in_time = timeout(OUTPUT_TIMEOUT, read_end(&mut reader, &mut output)).await;
    Ok(Err(format!("{} ({status})", String::from_utf8_lossy(&output))))
}

/// Keeps the last of what the pipe yields. Cancel safe.
async fn read_end(reader: &mut pipe::Receiver, output: &mut Vec<u8>) {
    while reader.read_buf(output).await.is_ok_and(|count| count > 0) {
        output.drain(..output.len().saturating_sub(MAX_OUTPUT));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(60);

    #[test]
    fn credentials_are_assignments_and_errors_do_not_quote_them() {
        let all = Credentials::parse(b"# a comment\nexport A_1='x y' # why\nB=c==\n").unwrap();
        assert_eq!([all.get("A_1"), all.get("B")], [Some("x y"), Some("c==")]);
        for bad in ["hunter2", "hunter2=", "=hunter2", "A='hunter2", "A='x'hunter2", "A=1\nA=2"] {
            assert!(!Credentials::parse(bad.as_bytes()).unwrap_err().contains("hunter2"), "{bad}");
        }
    }

    #[tokio::test]
    async fn a_failure_quotes_the_end_of_the_output_without_secrets() {
        let credentials = Credentials::parse(b"A=token\nB=token-too\nNAME=other").unwrap();
        let command = r#"seq 100000; cat; echo "$A $B $NAME$CARGO" >&2; sleep 600 & exit 3"#;
        let mut call =
            ProgramCall::shell(command, LIMIT).variable("NAME", "$(x)").credentials(&credentials);
        call.input = "input\n".to_owned();
        let error = Programs::default().run(call).await.unwrap_err();
        assert!(error.ends_with("100000 input *** *** $(x) (exit status: 3)"), "{error}");
        assert_eq!(error.len(), MAX_QUOTED);
        assert_eq!(Programs::default().run(ProgramCall::shell("true", LIMIT)).await, Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_program_that_hangs_or_is_missing_fails() {
        for (call, expected) in [
            (ProgramCall::shell("sleep 600", LIMIT), "it did not end within 60 s"),
            (ProgramCall::new(vec!["/nowhere".to_owned()], LIMIT), "/nowhere is not installed"),
        ] {
            assert_eq!(Programs::default().run(call).await.unwrap_err(), expected);
        }
    }
}
