//! One agent as a process of its own, with a folder and a loopback address. It ends with this
//! process, whatever ends that: it holds the reading end of a pipe from here.

use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use flocker::api::Status;
use flocker::api::client::Client;
use flocker_base::{BootTime, Clock, SystemClock};
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tokio::process::{Child, Command};

use crate::harness::log::Log;
use crate::harness::loopback::{CONTROL_PORT, DATA_PORT, HTTP_PORT};

/// How long an agent may take to answer after its start.
pub const START_DEADLINE: Duration = Duration::from_secs(20);
/// How long an agent may take to answer a question.
const ANSWER_DEADLINE: Duration = Duration::from_secs(10);
/// How long it may take over an order: each step of a move has a deadline of its own.
const ORDER_DEADLINE: Duration = Duration::from_secs(120);
/// How long an agent may take to end in good order.
const STOP_DEADLINE: Duration = Duration::from_secs(15);
/// Variables that must not reach an agent from whoever runs the tests.
const NOT_PASSED_ON: [&str; 4] =
    ["FLOCKER_SOCKET", "FLOCKER_JOIN", "FLOCKER_STATE_DIR", "FLOCKER_LOG"];

/// Says where its Docker looks for volumes.
pub(crate) const PLUGIN: &str = "--docker-plugin";

/// An agent, running or not.
#[derive(Debug)]
pub struct Node {
    name: String,
    region: String,
    address: Ipv4Addr,
    http_port: u16,
    folder: PathBuf,
    binary: PathBuf,
    environment: Vec<(String, OsString)>,
    options: Vec<OsString>,
    launcher: Vec<OsString>,
    process: Option<Child>,
    paused: bool,
}

impl Node {
    /// One that has not been started.
    #[must_use]
    pub fn new(name: &str, region: &str, address: Ipv4Addr, mesh: &Path, binary: &Path) -> Self {
        Self {
            name: name.to_owned(),
            region: region.to_owned(),
            address,
            http_port: HTTP_PORT,
            folder: mesh.join(name),
            binary: binary.to_owned(),
            environment: Vec::new(),
            options: Vec::new(),
            launcher: Vec::new(),
            process: None,
            paused: false,
        }
    }

    /// Its name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Where its state is.
    #[must_use]
    pub fn state_dir(&self) -> PathBuf {
        self.folder.join("state")
    }

    /// Its log.
    #[must_use]
    pub fn log(&self) -> Log {
        Log::new(self.folder.join("agent.log"))
    }

    /// Its control port.
    #[must_use]
    pub fn control(&self) -> SocketAddr {
        SocketAddr::new(IpAddr::V4(self.address), CONTROL_PORT)
    }

    /// Its data port.
    #[must_use]
    pub fn data(&self) -> SocketAddr {
        SocketAddr::new(IpAddr::V4(self.address), DATA_PORT)
    }

    /// Its proxy.
    #[must_use]
    pub fn http(&self) -> SocketAddr {
        SocketAddr::new(IpAddr::V4(self.address), self.http_port)
    }

    /// Sets the port of its proxy, from its next start on.
    pub const fn set_http_port(&mut self, port: u16) {
        self.http_port = port;
    }

    /// A client of its API.
    #[must_use]
    pub fn client(&self) -> Client {
        Client::new(self.folder.join("api.sock"), ORDER_DEADLINE)
    }

    /// The same for questions that are answered at once.
    #[must_use]
    pub fn prompt(&self) -> Client {
        Client::new(self.folder.join("api.sock"), ANSWER_DEADLINE)
    }

    /// Runs a command of the binary with it, as a user does. What that printed.
    ///
    /// # Errors
    /// With what the command said, if it fails.
    pub async fn run(&self, words: &[&str]) -> Result<String> {
        let mut command = Command::new(&self.binary);
        command.args(words).env("FLOCKER_SOCKET", self.client().socket()).stdin(Stdio::null());
        let done = command.output().await;
        let done = done.with_context(|| format!("cannot run {}", self.binary.display()))?;
        if !done.status.success() {
            bail!("{words:?}: {}", String::from_utf8_lossy(&done.stderr));
        }
        Ok(String::from_utf8_lossy(&done.stdout).into_owned())
    }

    /// Its process's id, while it runs.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().and_then(Child::id)
    }

    /// Sets the variables that it is started with, besides its own. None of those before stays.
    pub fn set_environment(&mut self, variables: Vec<(String, OsString)>) {
        self.environment = variables;
    }

    /// Sets the arguments that it is started with, besides its own. None of those before stays.
    pub fn set_options(&mut self, options: Vec<OsString>) {
        self.options = options;
    }

    /// Adds an option for its next start.
    pub fn add_option(&mut self, name: &str, value: &str) {
        self.options.extend([name.into(), value.into()]);
    }

    /// Sets the program, with its arguments, that becomes the agent.
    pub fn set_launcher(&mut self, launcher: Vec<OsString>) {
        self.launcher = launcher;
    }

    /// Starts it again if it has ended by itself.
    ///
    /// # Errors
    /// If it does not come up.
    pub async fn revive(&mut self) -> Result<()> {
        self.start_if_ended()?;
        let up = self.wait_until_up().await;
        // It may have been about to end.
        if up.is_err() && self.start_if_ended()? {
            return self.wait_until_up().await.map(drop);
        }
        up.map(drop)
    }

    fn start_if_ended(&mut self) -> Result<bool> {
        let ended = match &mut self.process {
            Some(process) => process.try_wait().context("cannot ask for the agent's end")?,
            None => None,
        };
        if ended.is_some() {
            self.process = None;
            self.start(None)?;
        }
        Ok(ended.is_some())
    }

    /// Whether its process was started and neither killed nor stopped since.
    #[must_use]
    pub const fn is_started(&self) -> bool {
        self.process.is_some()
    }

    /// Starts it; with a join string it joins, if it has no identity yet.
    ///
    /// # Errors
    /// If it runs already or the system refuses.
    pub fn start(&mut self, join: Option<&str>) -> Result<()> {
        if self.process.is_some() {
            bail!("agent {} runs already", self.name);
        }
        std::fs::create_dir_all(&self.folder)
            .with_context(|| format!("cannot make {}", self.folder.display()))?;
        let output = self.log().open()?;
        let binary = self.binary.clone().into_os_string();
        let mut words = self.launcher.iter().chain([&binary]);
        let mut command = Command::new(words.next().context("no program")?);
        let has_plugin = self.options.iter().any(|option| option == PLUGIN);
        command
            .args(words)
            .arg("up")
            .args(["--name", &self.name, "--region", &self.region])
            .arg("--state-dir")
            .arg(self.state_dir())
            .arg("--socket")
            .arg(self.folder.join("api.sock"))
            .args(["--bind", &self.address.to_string()])
            .args(["--http", &self.http().to_string()])
            .args(&self.options)
            // Without a machine of its own it would serve this one's Docker.
            .args(if has_plugin { &[][..] } else { &[PLUGIN, "none"] })
            .arg("--exit-with-parent")
            .stdin(Stdio::piped())
            .stdout(output.try_clone().context("cannot use the log twice")?)
            .stderr(output)
            .process_group(0)
            .kill_on_drop(true);
        for name in NOT_PASSED_ON {
            command.env_remove(name);
        }
        // Many agents on one machine: a test that is about other storage says so in its options.
        command.env("FLOCKER_STORAGE", "dir");
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        if let Some(join) = join {
            command.env("FLOCKER_JOIN", join);
        }
        let process = command.spawn();
        let process = process.with_context(|| format!("cannot run {}", self.binary.display()))?;
        self.process = Some(process);
        self.paused = false;
        Ok(())
    }

    /// Waits until it answers.
    ///
    /// # Errors
    /// With the end of its log, if it ended or does not answer in time.
    pub async fn wait_until_up(&mut self) -> Result<Status> {
        let deadline = SystemClock.boot() + START_DEADLINE;
        loop {
            if let Ok(status) = self.prompt().status().await {
                return Ok(status);
            }
            let Some(process) = &mut self.process else {
                bail!("agent {} was not started", self.name)
            };
            if let Some(code) = process.try_wait().context("cannot ask for the agent's end")? {
                bail!("agent {} ended with {code}:\n{}", self.name, self.log().end());
            }
            if SystemClock.boot() > deadline {
                bail!("agent {} does not answer:\n{}", self.name, self.log().end());
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// SIGKILL, at this instant; its services are not touched.
    ///
    /// # Errors
    /// If it does not run or has ended by itself before.
    pub async fn kill(&mut self) -> Result<BootTime> {
        let Some(mut process) = self.process.take() else {
            bail!("agent {} does not run", self.name)
        };
        if let Some(code) = process.try_wait().context("cannot ask for the agent's end")? {
            bail!("agent {} had ended by itself with {code}:\n{}", self.name, self.log().end());
        }
        process.start_kill().context("cannot kill the agent")?;
        let at = SystemClock.boot();
        process.wait().await.context("cannot wait for the agent's end")?;
        self.paused = false;
        Ok(at)
    }

    /// Waits for the end that came with its machine's.
    ///
    /// # Errors
    /// If it does not run, or goes on without its machine.
    pub async fn died(&mut self) -> Result<()> {
        let Some(mut process) = self.process.take() else {
            bail!("agent {} does not run", self.name)
        };
        let ended = tokio::time::timeout(STOP_DEADLINE, process.wait()).await;
        let ended = ended.with_context(|| format!("agent {} outlives its machine", self.name))?;
        ended.map(drop).context("cannot wait for the agent's end")
    }

    /// SIGSTOP: it hangs.
    ///
    /// # Errors
    /// If it does not run.
    pub fn pause(&mut self) -> Result<()> {
        self.signal(Signal::STOP)?;
        self.paused = true;
        Ok(())
    }

    /// Follows [`Self::pause`]: a thread first finishes its system call, which may be a write.
    ///
    /// # Errors
    /// If the agent does not run.
    pub async fn wait_until_paused(&self) -> Result<()> {
        let pid = self.process.as_ref().and_then(Child::id).context("the agent does not run")?;
        let pid = Pid::from_raw(pid.try_into()?).context("the agent has no process id")?;
        let options = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        while waitid(WaitId::Pid(pid), options | WaitIdOptions::NOHANG)?.is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }

    /// SIGCONT.
    ///
    /// # Errors
    /// If it does not run.
    pub fn resume(&mut self) -> Result<()> {
        self.signal(Signal::CONT)?;
        self.paused = false;
        Ok(())
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = self.process.as_ref().and_then(Child::id);
        let pid = pid.and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
        let pid = pid.with_context(|| format!("agent {} does not run", self.name))?;
        kill_process(pid, signal).with_context(|| format!("cannot signal agent {}", self.name))
    }

    /// Ends it in good order.
    ///
    /// # Errors
    /// If it does not end in time; it is killed then.
    pub async fn stop(&mut self) -> Result<ExitStatus> {
        if self.paused {
            self.resume()?;
        }
        let Some(mut process) = self.process.take() else {
            bail!("agent {} does not run", self.name)
        };
        // The closed pipe asks it to end.
        drop(process.stdin.take());
        match tokio::time::timeout(STOP_DEADLINE, process.wait()).await {
            Ok(ended) => ended.context("cannot wait for the agent's end"),
            Err(_late) => {
                process.kill().await.context("cannot kill the agent")?;
                bail!("agent {} does not end in good order:\n{}", self.name, self.log().end())
            }
        }
    }

    /// SIGKILL without waiting, for the end of a test.
    pub fn abandon(&mut self) {
        if let Some(mut process) = self.process.take() {
            // It may have ended already.
            drop(process.start_kill());
        }
    }
}
