//! A mesh on machines of their own, each with a Docker: what a data centre is, on one computer.
//!
//! ```text
//!   10.77.0.254 (here) ── bridge ─┬─ 10.77.0.1  a machine: agent, guard, dockerd, containers, a disk
//!                                 ├─ 10.77.0.2  another
//!                                 └─ 10.77.0.3  another
//! ```
//!
//! To be used in namespaces of one's own ([`apart`]): whatever ends the process that began them, the kernel
//! takes all of it away, but for control groups and what is frozen in one. Those go with an orderly end.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::SystemTime;

use anyhow::{Context, Result, bail, ensure};
use flocker_base::BootTime;
use rustix::process::Pid;

use crate::harness::machine::Machine;
use crate::harness::mesh::Mesh;
use crate::harness::netns::{Hosts, address};
use crate::harness::node::{Node, PLUGIN};
use crate::harness::programs::need;
use crate::say;

/// The room on a machine's disk, which is memory as far as it is used.
const DISK: &str = "12g";
/// The room for its volumes.
const POOL: &str = "8G";
/// The agents' `--storage`, unless a test chooses another.
const STORAGE: &str = "btrfs";
/// Where logs are saved, in the mesh's folder.
const KEPT: &str = "kept";
/// Leaves a program nothing but the second version of control groups.
const UNIFIED: &str = "umount --recursive /sys/fs/cgroup && \
     mount -t cgroup2 cgroup2 /sys/fs/cgroup && exec \"$0\" \"$@\"";
/// Set for a test that was started again in its own namespaces.
const ISOLATED: &str = "FLOCKER_TEST_ISOLATED";
/// If this variable is set, the cluster trusts its network.
const TRUST_NETWORK: &str = "FLOCKER_TEST_TRUST_NETWORK";
/// The test that [`test()`] starts, in the module of its caller.
const INNER: &str = "on_machines_of_their_own";
/// What is needed, and the package that has it.
const PROGRAMS: [(&str, &str); 9] = [
    ("dockerd", "docker.io"),
    ("docker", "docker.io"),
    ("setpriv", "util-linux"),
    ("unshare", "util-linux"),
    ("nsenter", "util-linux"),
    ("mount", "mount"),
    ("ip", "iproute2"),
    ("iptables", "iptables"),
    ("mkfs.btrfs", "btrfs-progs"),
];

/// The machines and their agents.
#[derive(Debug)]
pub struct Fleet {
    // In this order: a disk goes once nothing runs on it, and the folder once no disk is in it.
    machines: Vec<Machine>,
    hosts: Hosts,
    /// The agents.
    pub mesh: Mesh,
}

/// A command that runs in namespaces of its own, which go with it, and with the thread that starts it.
///
/// # Errors
/// Without root's rights, or the programs that a fleet needs.
pub fn apart(program: &Path) -> Result<Command> {
    ensure!(
        rustix::process::geteuid().is_root(),
        "machines of one's own need root: run it as root"
    );
    for (program, package) in PROGRAMS {
        need(program, package)?;
    }
    let mut command = Command::new("setpriv");
    command
        .args(["--pdeathsig", "KILL", "--", "unshare"])
        .args(["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc", "--"])
        .arg(program);
    Ok(command)
}

/// The archive of an image that `scripts/image` makes; it is made if it is missing or older than the recipes.
///
/// # Errors
/// If it cannot be made.
pub fn image(name: &str) -> Result<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("no workspace")?;
    let target =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), Into::into);
    let archive = target.join("images").join(format!("{name}.tar"));
    let script = root.join("scripts/image");
    if last_change(&archive) < last_change(&script).max(last_change(&root.join("scripts/images"))) {
        say(&format!("making the image {name}:debian of Debian's packages"));
        let made = Command::new(script).arg(name).arg(&archive).status();
        ensure!(made.context("cannot run scripts/image")?.success(), "there is no image {name}");
    }
    Ok(archive)
}

/// When a file, or anything in a directory, was last modified.
fn last_change(path: &Path) -> Option<SystemTime> {
    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let own = path.metadata().and_then(|found| found.modified()).ok();
    entries.filter_map(|entry| last_change(&entry.path())).chain(own).max()
}

fn trust_if_asked(binary: &Path, mesh: &Mesh) -> Result<()> {
    let Some(node) = mesh.nodes().first().filter(|_| std::env::var_os(TRUST_NETWORK).is_some())
    else {
        return Ok(());
    };
    let mut command = Command::new(binary);
    command.env("FLOCKER_SOCKET", mesh.folder().join(node.name()).join("api.sock"));
    let status = command.args(["--quiet", "network", "trust", "10.77.0.0/24"]).status()?;
    ensure!(status.success(), "cannot trust the network");
    Ok(())
}

impl Fleet {
    /// Starts a machine with an agent for each name and region.
    ///
    /// # Errors
    /// If one does not come up.
    pub async fn start(of: &[(String, &str)]) -> Result<Self> {
        Self::start_on(of, STORAGE).await
    }

    async fn start_on(of: &[(String, &str)], storage: &str) -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("flocker-fleet-").tempdir();
        let folder = folder.context("cannot make a folder")?;
        let binary = crate::harness::binary::flocker()?;
        let disks = of.iter().map(|(name, _)| folder.path().join(name)).collect();
        let hosts = Hosts::make(disks, DISK)?;
        let path = folder.path().to_owned();
        let started = match start_machines(&hosts, of, &path, &binary, storage).await {
            Ok((machines, nodes)) => {
                let mesh = Mesh::of_nodes(nodes, folder, binary.clone()).await;
                mesh.and_then(|mesh| trust_if_asked(&binary, &mesh).map(|()| (machines, mesh)))
            }
            Err(error) => {
                let _kept = folder.keep();
                Err(error)
            }
        };
        match started {
            Ok((machines, mesh)) => Ok(Self { machines, hosts, mesh }),
            Err(error) => {
                let kept = path.join(KEPT);
                hosts.save_logs(&kept)?;
                Err(error.context(format!("all logs are in {}", kept.display())))
            }
        }
    }

    /// Destroys every machine with its disk, and starts a new cluster in another region on this storage.
    ///
    /// # Errors
    /// If a machine does not end or start.
    pub async fn replace(&mut self, storage: &str) -> Result<()> {
        let names: Vec<_> =
            self.mesh.nodes().iter().map(|node| (node.name().to_owned(), "there")).collect();
        for host in 0..names.len() {
            self.kill(host).await?;
        }
        self.machines.clear();
        self.hosts.remove_network()?;
        *self = Box::pin(Self::start_on(&names, storage)).await?;
        Ok(())
    }

    /// Saves all logs, which otherwise go with the disks; says where.
    ///
    /// # Errors
    /// If they cannot be copied.
    pub fn save_logs(&mut self) -> Result<PathBuf> {
        self.mesh.keep();
        let kept = self.mesh.folder().join(KEPT);
        self.hosts.save_logs(&kept)?;
        Ok(kept)
    }

    /// One machine.
    ///
    /// # Errors
    /// If there is none of this number.
    pub fn machine(&self, host: usize) -> Result<&Machine> {
        self.machines.get(host).with_context(|| format!("there is no machine {host}"))
    }

    /// One machine, to do something to.
    ///
    /// # Errors
    /// If there is none of this number.
    pub fn machine_mut(&mut self, host: usize) -> Result<&mut Machine> {
        self.machines.get_mut(host).with_context(|| format!("there is no machine {host}"))
    }

    /// Has every machine's Docker take these images.
    ///
    /// # Errors
    /// If one is not there, or a Docker refuses it.
    pub fn load(&self, images: &[&str]) -> Result<()> {
        for name in images {
            let archive = image(name)?.display().to_string();
            let arguments = ["load", "--input", &archive];
            std::thread::scope(|scope| {
                let load = |machine| scope.spawn(move || Machine::docker(machine, &arguments));
                let loads: Vec<_> = self.machines.iter().map(load).collect();
                loads.into_iter().try_for_each(|it| it.join().expect("no panic").map(drop))
            })?;
        }
        Ok(())
    }

    /// Runs a command in the first container of a service that is found on any machine.
    ///
    /// # Errors
    /// If it runs nowhere, or what the command said.
    pub fn inside(&self, service: &str, command: &[&str]) -> Result<String> {
        let name = format!("label=org.flocker.name={service}");
        for machine in &self.machines {
            // Docker does not answer on one that is dead.
            let found = machine.docker(&["ps", "--quiet", "--filter", &name]).unwrap_or_default();
            if let Some(id) = found.lines().next() {
                return machine.docker(&[&["exec", id][..], command].concat());
            }
        }
        bail!("{service} runs nowhere")
    }

    /// The process of an agent. What started it on its machine stays its parent, and ends or stands still with it.
    ///
    /// # Errors
    /// If it does not run.
    pub fn agent(&self, host: usize) -> Result<Pid> {
        let launcher = self.mesh.nodes().get(host).and_then(Node::pid);
        let launcher = launcher.with_context(|| format!("agent {host} does not run"))?;
        let children =
            std::fs::read_to_string(format!("/proc/{launcher}/task/{launcher}/children"));
        let agent = children.ok().and_then(|text| text.trim().parse().ok()).and_then(Pid::from_raw);
        agent.with_context(|| format!("nobody knows the process of agent {host}"))
    }

    /// The bytes that all machines have received from their network.
    ///
    /// # Errors
    /// If an agent does not run.
    pub fn received(&self) -> Result<u64> {
        let of_host = |host| {
            let path = format!("/proc/{}/net/dev", self.agent(host)?.as_raw_nonzero());
            let text =
                std::fs::read_to_string(&path).with_context(|| format!("cannot read {path}"))?;
            let counts = text.lines().find_map(|line| line.trim_start().strip_prefix("net:"));
            let bytes =
                counts.and_then(|counts| counts.split_whitespace().next()?.parse::<u64>().ok());
            bytes.with_context(|| format!("{path} counts nothing for the machine's network"))
        };
        (0..self.machines.len()).map(of_host).sum()
    }

    /// The power goes: the network is silent, and all that ran is gone.
    ///
    /// # Errors
    /// If something is left.
    pub async fn kill(&mut self, host: usize) -> Result<BootTime> {
        self.hosts.plug(host, false)?;
        let at = self.machines.get_mut(host).context("no such machine")?.kill()?;
        self.mesh.node_mut(host)?.died().await?;
        Ok(at)
    }

    /// Two machines no longer hear one another.
    ///
    /// # Errors
    /// If it cannot be arranged.
    pub fn part(&self, one: usize, other: usize) -> Result<()> {
        self.hosts.part(one, other)
    }

    /// They hear one another again.
    ///
    /// # Errors
    /// If it cannot be done.
    pub fn mend(&self) -> Result<()> {
        self.hosts.mend()
    }

    /// The power is back.
    ///
    /// # Errors
    /// If the machine or its agent does not come up.
    pub async fn revive(&mut self, host: usize) -> Result<()> {
        self.hosts.plug(host, true)?;
        let folder = self.mesh.folder().join(self.mesh.nodes()[host].name());
        let machine = Machine::start(&self.hosts, host, &folder).await?;
        let node = self.mesh.node_mut(host)?;
        node.set_launcher(machine.launcher());
        self.machines[host] = machine;
        node.start(None)?;
        node.wait_until_up().await.map(drop)
    }
}

/// Starts the machines, and says which agents are to run there.
async fn start_machines(
    hosts: &Hosts,
    of: &[(String, &str)],
    folder: &Path,
    binary: &Path,
    storage: &str,
) -> Result<(Vec<Machine>, Vec<Node>)> {
    let (mut machines, mut nodes) = (Vec::new(), Vec::new());
    for (host, (name, region)) in of.iter().enumerate() {
        let machine = Machine::start(hosts, host, &folder.join(name)).await?;
        let mut node = Node::new(name, region, address(host), folder, binary);
        node.set_launcher(machine.launcher());
        node.set_options(options(&machine, storage));
        machines.push(machine);
        nodes.push(node);
    }
    Ok((machines, nodes))
}

fn options(machine: &Machine, storage: &str) -> Vec<std::ffi::OsString> {
    let socket = machine.socket();
    let plugin = [PLUGIN, "/run/docker/plugins/flocker.sock"];
    let words = [&plugin[..], &["--storage", storage, "--pool-size", POOL, "--docker"]].concat();
    let words = words.into_iter().map(OsStr::new);
    words.chain([socket.as_os_str()]).map(OsStr::to_owned).collect()
}

/// Runs `holds` on new machines with these names. Call it first in a `#[test]`: it builds the images, which needs
/// the network, and then starts that test again in its own namespaces, where [`check`] does the rest.
///
/// # Errors
/// As for [`apart`], [`image`] and [`check`].
pub fn run(
    hosts: &[&str],
    images: &[&str],
    holds: impl AsyncFnOnce(&mut Fleet) -> Result<()>,
) -> Result<()> {
    run_on_storage(hosts, images, STORAGE, holds)
}

/// Like [`run`], with this `--storage` for the agents.
///
/// # Errors
/// As for [`run`].
pub fn run_on_storage(
    hosts: &[&str],
    images: &[&str],
    storage: &str,
    holds: impl AsyncFnOnce(&mut Fleet) -> Result<()>,
) -> Result<()> {
    if std::env::var_os(ISOLATED).is_some() {
        return check_on(hosts, storage, holds);
    }
    relaunch(&current_test()?, images, Setup::Usual)
}

/// Like [`run`], with cgroup v2 as the only hierarchy.
///
/// # Errors
/// As for [`run`], and if the kernel has no cgroup v2.
pub fn run_with_cgroup_v2(
    hosts: &[&str],
    images: &[&str],
    holds: impl AsyncFnOnce(&mut Fleet) -> Result<()>,
) -> Result<()> {
    if std::env::var_os(ISOLATED).is_some() {
        return check(hosts, holds);
    }
    relaunch(&current_test()?, images, Setup::CgroupV2)
}

/// Builds the images and runs the test `on_machines_of_their_own` of the caller's module in its own namespaces.
/// [`run`] does the same without a second test.
///
/// # Errors
/// As for [`apart`] and [`image`], and if that test is missing or fails.
pub fn test(images: &[&str]) -> Result<()> {
    relaunch(&inner_test()?, images, Setup::Usual)
}

/// Like [`test()`], with cgroup v2 as the only hierarchy.
///
/// # Errors
/// As for [`test()`], and if the kernel has no cgroup v2.
pub fn test_with_unified_groups(images: &[&str]) -> Result<()> {
    relaunch(&inner_test()?, images, Setup::CgroupV2)
}

/// The test harness names each thread after its test.
fn current_test() -> Result<String> {
    std::thread::current().name().map(str::to_owned).context("this is not the thread of a test")
}

fn inner_test() -> Result<String> {
    let outer = current_test()?;
    Ok(outer
        .rsplit_once("::")
        .map_or_else(|| INNER.to_owned(), |(module, _)| format!("{module}::{INNER}")))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Setup {
    Usual,
    CgroupV2,
}

/// Runs one test of this program in new namespaces.
fn relaunch(test: &str, images: &[&str], setup: Setup) -> Result<()> {
    let cgroup_v2 = setup == Setup::CgroupV2;
    let program = std::env::current_exe().context("cannot tell where this program is")?;
    let selection = [test, "--exact", "--include-ignored"];
    // The test harness reports success when a name matches nothing.
    let listed = Command::new(&program).args(selection).arg("--list").output();
    let listed = listed.context("cannot list the tests")?.stdout;
    let exists =
        String::from_utf8_lossy(&listed).lines().any(|line| line == format!("{test}: test"));
    ensure!(exists, "{} has no test named '{test}'", program.display());

    let mut command = apart(if cgroup_v2 { Path::new("sh") } else { &program })?;
    if cgroup_v2 {
        command.args(["-c", UNIFIED]).arg(&program);
    }
    images.iter().try_for_each(|name| image(name).map(drop))?;
    command.args(selection).arg("--nocapture").env(ISOLATED, "1").stdin(Stdio::null());
    let status = command.status().context("cannot run unshare")?;
    ensure!(status.success(), "{test} failed ({status}): see above");
    Ok(())
}

/// Checks something on machines of these names, all in one region. If it does not hold, the ends of the agents'
/// logs are shown and all logs are saved.
///
/// # Errors
/// If there are no machines, or it does not hold: with the place of the logs.
pub fn check(hosts: &[&str], holds: impl AsyncFnOnce(&mut Fleet) -> Result<()>) -> Result<()> {
    check_on(hosts, STORAGE, holds)
}

fn check_on(
    hosts: &[&str],
    storage: &str,
    holds: impl AsyncFnOnce(&mut Fleet) -> Result<()>,
) -> Result<()> {
    let runtime = tokio::runtime::Runtime::new().context("no runtime")?;
    runtime.block_on(Box::pin(async {
        let names: Vec<_> = hosts.iter().map(|name| ((*name).to_owned(), "here")).collect();
        let mut fleet = Box::pin(Fleet::start_on(&names, storage)).await?;
        let Err(error) = Box::pin(holds(&mut fleet)).await else { return Ok(()) };
        fleet.mesh.nodes().iter().for_each(|node| say(&node.log().end()));
        Err(match fleet.save_logs() {
            Ok(kept) => error.context(format!("all logs are in {}", kept.display())),
            Err(why) => error.context(format!("no log is kept: {why:#}")),
        })
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relaunching_a_missing_test_fails() {
        let error = test(&[]).expect_err("this module has no such test").to_string();
        assert!(error.ends_with(&format!("fleet::tests::{INNER}'")), "{error}");
    }
}
