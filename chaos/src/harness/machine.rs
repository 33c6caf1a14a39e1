//! What runs on a host: processes and mounts of its own, and a Docker. All of it ends in one instant, as
//! when the power goes, and the kernel sees to that: it is one namespace of processes.
//!
//! The host ([`crate::harness::netns`]) and its disk stay, and another machine can be started on them.
//! Control groups are the one thing that does not go with the namespace: they are taken away here, and
//! none that is not this machine's.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use flocker::engine::cgroup::Cgroups;
use flocker_base::{BootTime, Clock as _, SystemClock};
use rustix::process::{Pid, Signal, kill_process};

use crate::harness::netns::Hosts;

/// How long a machine's first process, or its Docker, may take to be there, or all of it to end.
const WITHIN: Duration = Duration::from_secs(30);
/// What its Docker is told in a file: nothing, and above all not what this computer's own is told.
const DOCKER_CONFIG: &str = "/run/docker.json";
/// It takes what others leave as orphans to their end, and does nothing else.
const FIRST_PROCESS: &str = "mount -t tmpfs -o mode=755 run /run && echo '{}' >\"$0\" && \
     { ! [ -e \"$1\" ] || hostname --file \"$1\"; } && \
     : >/run/up && while :; do sleep 3600; done";

/// If this variable is `0`, no Docker installs its iptables rules.
const DOCKER_IPTABLES: &str = "FLOCKER_TEST_DOCKER_IPTABLES";
const NO_IPTABLES: [&str; 4] =
    ["--iptables=false", "--ip6tables=false", "--ip-forward=false", "--userland-proxy=false"];
/// The image store that `scripts/newest-docker` has chosen.
const IMAGE_STORE: &str = "FLOCKER_TEST_IMAGE_STORE";

/// A machine that runs.
#[derive(Debug)]
pub struct Machine {
    /// Ends when nothing of the machine is left.
    holder: Child,
    first: Pid,
    folder: PathBuf,
    /// Which host it is on.
    host: usize,
    docker: Option<Child>,
}

impl Machine {
    /// Starts one on this host, whose disk is in this folder.
    ///
    /// # Errors
    /// If a namespace cannot be made, or its Docker does not answer.
    pub async fn start(hosts: &Hosts, host: usize, folder: &Path) -> Result<Self> {
        let launcher = hosts.launcher(host)?;
        let (program, arguments) = launcher.split_first().context("no launcher")?;
        let mut holder = Command::new(program)
            .args(arguments)
            .args([
                "unshare",
                "--uts",
                "--mount",
                "--pid",
                "--fork",
                "--kill-child",
                "--mount-proc",
                "--",
            ])
            .args(["sh", "-c", FIRST_PROCESS, DOCKER_CONFIG])
            .arg(folder.join("hostname"))
            .stdin(Stdio::null())
            // It complains when its child is killed.
            .stderr(Stdio::null())
            .spawn()
            .context("cannot run unshare")?;
        let Some(first) = first_process(&holder).await else {
            drop(holder.kill());
            drop(holder.wait());
            bail!("a machine does not start: is this root?");
        };
        let mut machine = Self { holder, first, folder: folder.to_owned(), host, docker: None };
        machine.start_docker().await?;
        if let Ok(store) = std::env::var(IMAGE_STORE) {
            let is_chosen = machine.has_containerd_store()? == (store == "containerd");
            ensure!(is_chosen, "Docker does not use the {store} image store");
        }
        Ok(machine)
    }

    /// What to put before a command that is to run on it.
    #[must_use]
    pub fn launcher(&self) -> Vec<OsString> {
        let target = self.first.as_raw_nonzero().to_string();
        let words = ["nsenter", "--target", &target, "--net", "--uts", "--mount", "--pid", "--"];
        words.map(OsString::from).into()
    }

    /// Gives it a host name of its own, which it keeps through a reboot.
    ///
    /// # Errors
    /// If that cannot be set.
    pub fn set_hostname(&self, name: &str) -> Result<()> {
        flocker_base::durable::write_plain(&self.folder.join("hostname"), name.as_bytes(), 0o644)?;
        let launcher = self.launcher();
        let status =
            Command::new(&launcher[0]).args(&launcher[1..]).args(["hostname", name]).status()?;
        status.success().then_some(()).context("cannot set a host name")
    }

    /// Where its Docker listens.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.folder.join("docker.sock")
    }

    /// Its root folder, with all that is mounted there.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root", self.first.as_raw_nonzero()))
    }

    /// What Docker puts containers into that others than flocker start.
    fn cgroup(&self) -> String {
        let names = [self.folder.parent().and_then(Path::file_name), self.folder.file_name()];
        names.map(|name| name.unwrap_or_default().to_string_lossy().into_owned()).join("-")
    }

    /// Sends its dockerd a signal, by the name that `kill` knows.
    ///
    /// # Errors
    /// If it does not run.
    pub fn signal_docker(&self, signal: &str) -> Result<()> {
        let launcher = self.launcher();
        let (program, arguments) = launcher.split_first().context("no launcher")?;
        let send = format!("kill -{signal} \"$(cat /run/docker.pid)\"");
        let sent = Command::new(program).args(arguments).args(["sh", "-c", &send]).status();
        ensure!(sent.context("cannot run nsenter")?.success(), "its Docker does not run");
        // Its launcher stops with it, and has to go on with it.
        if let Some(launcher) = self.docker.as_ref().filter(|_| signal == "CONT") {
            let pid = i32::try_from(launcher.id()).ok().and_then(Pid::from_raw);
            kill_process(pid.context("no pid")?, Signal::CONT)
                .context("cannot wake its launcher")?;
        }
        Ok(())
    }

    /// Starts its dockerd once the one before has ended, and waits until it answers.
    ///
    /// # Errors
    /// If one of them does not.
    pub async fn start_docker(&mut self) -> Result<()> {
        let (host, deadline) = (self.host, SystemClock.boot() + WITHIN);
        while let Some(former) = &mut self.docker
            && former.try_wait().context("cannot wait for Docker")?.is_none()
        {
            ensure!(SystemClock.boot() < deadline, "Docker does not end: see its docker.log");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        drop(std::fs::remove_file(self.socket()));
        let mut log = std::fs::OpenOptions::new();
        let log = log.create(true).append(true).open(self.folder.join("docker.log"));
        let launcher = self.launcher();
        let (program, arguments) = launcher.split_first().context("no launcher")?;
        let (data, socket) = (self.folder.join("docker"), self.socket());
        let has_rules = std::env::var_os(DOCKER_IPTABLES).is_none_or(|value| value != "0");
        let docker = Command::new(program)
            .args(arguments)
            .args(["dockerd", "--exec-root", "/run/docker", "--pidfile", "/run/docker.pid"])
            .args(["--config-file", DOCKER_CONFIG])
            .args([Path::new("--data-root"), &data])
            .args(["--host", &format!("unix://{}", socket.display())])
            .args(["--bip", &format!("172.20.{host}.1/24")])
            .args(if has_rules { &[][..] } else { &NO_IPTABLES })
            .args(["--exec-opt", "native.cgroupdriver=cgroupfs"])
            .args(["--cgroup-parent", &format!("/{}", self.cgroup())])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.context("cannot open a log")?)
            .spawn();
        self.docker = Some(docker.context("cannot run dockerd")?);
        let deadline = SystemClock.boot() + WITHIN;
        while self.docker(&["version"]).is_err() {
            ensure!(SystemClock.boot() < deadline, "Docker does not answer: see its docker.log");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    /// Has `docker` do something there, to its end; answers what it printed.
    ///
    /// # Errors
    /// What it said.
    pub fn docker(&self, arguments: &[&str]) -> Result<String> {
        self.client("docker", arguments)
    }

    /// Whether its Docker keeps images in containerd. Such a Docker is sent all layers of an image.
    ///
    /// # Errors
    /// Docker does not answer.
    pub fn has_containerd_store(&self) -> Result<bool> {
        let driver = self.docker(&["info", "--format={{.DriverStatus}}"])?;
        Ok(driver.contains("io.containerd.snapshotter"))
    }

    /// Has a program that speaks with Docker do something there, to its end; answers what it printed.
    ///
    /// # Errors
    /// What it said.
    pub fn client(&self, program: &str, arguments: &[&str]) -> Result<String> {
        let host = format!("unix://{}", self.socket().display());
        let output = Command::new(program).args(["--host", &host]).args(arguments).output();
        let output = output.with_context(|| format!("cannot run {program}: install it"))?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{program} {}: {}", arguments.join(" "), said.trim());
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Ends all that runs on it at this instant, and waits until nothing is left.
    ///
    /// # Errors
    /// If something can't be killed.
    pub fn kill(&mut self) -> Result<BootTime> {
        let at = SystemClock.boot();
        if self.holder.try_wait().context("cannot ask for its end")?.is_some() {
            return Ok(at);
        }
        kill_process(self.first, Signal::KILL).context("cannot kill a machine")?;
        let deadline = at + WITHIN;
        let groups = || Cgroups::open(&self.folder.join("state/guard"));
        while self.holder.try_wait().context("cannot ask for its end")?.is_none() {
            ensure!(SystemClock.boot() < deadline, "a machine can't be killed");
            // The first version of control groups lets nobody die who is frozen.
            for group in groups().iter().flat_map(Cgroups::all) {
                drop(group.container_box().thaw());
                drop(group.thaw());
            }
            std::thread::yield_now();
        }
        if let Some(mut docker) = self.docker.take() {
            drop(docker.wait());
        }
        for group in groups().iter().flat_map(Cgroups::all) {
            group.forget_container();
        }
        drop(groups());
        remove_groups(Path::new("/sys/fs/cgroup"), &self.cgroup());
        Ok(at)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            crate::say(&format!("a machine is left: {error:#}"));
        }
    }
}

/// The one process that the holder has, once it is ready.
async fn first_process(holder: &Child) -> Option<Pid> {
    let (deadline, id) = (SystemClock.boot() + WITHIN, holder.id());
    loop {
        let children = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children"));
        let first = children.ok().and_then(|text| text.trim().parse().ok());
        if let Some(first) = first
            && Path::new(&format!("/proc/{first}/root/run/up")).exists()
        {
            return Pid::from_raw(first);
        }
        if SystemClock.boot() > deadline {
            return None;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Takes the group of this name away, in whatever hierarchy it is.
fn remove_groups(top: &Path, name: &str) {
    let folders = |of: &Path| {
        let entries = std::fs::read_dir(of).into_iter().flatten().flatten();
        entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect::<Vec<_>>()
    };
    for hierarchy in folders(top).into_iter().chain([top.to_owned()]) {
        let group = hierarchy.join(name);
        for inner in folders(&group) {
            drop(std::fs::remove_dir(inner));
        }
        drop(std::fs::remove_dir(group));
    }
}
