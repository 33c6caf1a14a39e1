//! Network namespaces, and running code in one.

use std::fs::File;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::OnceLock;
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpSocket, TcpStream};
use tokio::process::Command;

const CURRENT: &str = "/proc/thread-self/ns/net";
const IPTABLES_TIMEOUT: Duration = Duration::from_secs(120);

/// A network namespace, which exists at least as long as this handle.
#[derive(Debug)]
pub struct Namespace(pub(super) File);

impl Namespace {
    /// Opens one by a path in `/proc`.
    ///
    /// # Errors
    /// If its process has exited.
    pub fn open(path: impl AsRef<Path>) -> io::Result<Self> {
        File::open(path).map(Self)
    }

    /// The one that a process is in.
    ///
    /// # Errors
    /// If the process has exited.
    pub fn of(pid: u32) -> io::Result<Self> {
        Self::open(format!("/proc/{pid}/ns/net"))
    }

    /// The one with this [`Self::id`], if the process has a handle to it.
    #[must_use]
    pub fn held_by(pid: u32, id: u64) -> Option<Self> {
        let wanted = PathBuf::from(format!("net:[{id}]"));
        let mut files =
            std::fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten().map(|it| it.path());
        Self::open(files.find(|it| it.read_link().is_ok_and(|it| it == wanted))?).ok()
    }

    #[expect(unsafe_code, reason = "rustix has one function for all kinds of unsharing")]
    pub(crate) fn create() -> io::Result<Self> {
        Self::node()?.enter(|| {
            // SAFETY: only unsharing the file table is unsafe.
            unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;
            Self::open(CURRENT)
        })
    }

    /// The one that this process runs in.
    pub(crate) fn node() -> io::Result<&'static Self> {
        static NODE: OnceLock<Namespace> = OnceLock::new();
        NODE.get().map_or_else(|| Self::open(CURRENT).map(|it| NODE.get_or_init(|| it)), Ok)
    }

    pub(crate) fn try_clone(&self) -> io::Result<Self> {
        self.0.try_clone().map(Self)
    }

    pub(crate) fn is_node(&self) -> io::Result<bool> {
        Ok(self.id() == Self::node()?.id())
    }

    /// Opens a TCP connection from inside it.
    ///
    /// # Errors
    /// The kernel's.
    pub async fn connect(&self, to: SocketAddr) -> io::Result<TcpStream> {
        let open = if to.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
        // Only root may enter a namespace, even its own.
        let socket = if self.is_node()? { open() } else { self.enter(open) };
        socket?.connect(to).await
    }

    /// Identifies it while it exists.
    #[must_use]
    pub fn id(&self) -> u64 {
        self.0.metadata().map_or(0, |it| it.ino())
    }

    /// Where another process can open it.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd()).into()
    }

    /// Runs `act` there on this thread. The sockets that it opens stay in the namespace. Calls must not nest.
    pub(crate) fn enter<T>(&self, act: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        let switch =
            |to: &Self| move_into_link_name_space(to.0.as_fd(), Some(LinkNameSpaceType::Network));
        let node = Self::node()?;
        switch(self)?;
        let outcome = act();
        switch(node).expect("a thread must not stay in another network namespace");
        outcome
    }

    /// Sets a file below `/proc/sys/net`. A kernel without IPv6 needs no settings for it.
    pub(crate) fn sysctl(&self, name: &str, value: &str) -> io::Result<()> {
        let write = || {
            File::options()
                .write(true)
                .open(format!("/proc/sys/net/{name}"))?
                .write_all(value.as_bytes())
        };
        match self.enter(write) {
            Err(error) if !name.starts_with("ipv6/") => {
                Err(io::Error::other(format!("cannot set {name}: {error}")))
            }
            _ => Ok(()),
        }
    }

    /// Runs `iptables-restore`. Without `flush`, only the chains that the text declares are replaced.
    pub(crate) async fn restore_rules(&self, rules: &str, flush: bool) -> io::Result<()> {
        self.restore("iptables-restore", rules, flush).await
    }

    /// Replaces the IPv6 tables that the text names.
    pub(crate) async fn restore_ipv6_rules(&self, rules: &str) -> io::Result<()> {
        self.restore("ip6tables-restore", rules, true).await
    }

    async fn restore(&self, program: &str, rules: &str, flush: bool) -> io::Result<()> {
        let mut command = Command::new(program);
        let path = std::env::var("PATH").unwrap_or_else(|_| "/usr/bin".to_owned());
        command
            .env("PATH", format!("{path}:/usr/sbin:/sbin:/usr/local/sbin"))
            .arg("--wait")
            .args((!flush).then_some("--noflush"));
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let run = async {
            let mut child = self.enter(|| command.spawn())?;
            if let Some(mut input) = child.stdin.take() {
                // If it stops reading, its output says why.
                drop(input.write_all(rules.as_bytes()).await);
            }
            child.wait_with_output().await
        };
        let why = match tokio::time::timeout(IPTABLES_TIMEOUT, run)
            .await
            .unwrap_or_else(|late| Err(late.into()))
        {
            Ok(output) if output.status.success() => return Ok(()),
            Ok(output) => String::from_utf8_lossy(&output.stderr).trim().replace('\n', " "),
            Err(error) => error.to_string(),
        };
        Err(io::Error::other(format!("{program} failed: {why}")))
    }
}
