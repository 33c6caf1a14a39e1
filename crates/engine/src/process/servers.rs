//! Finds the server processes of a service, and reaches them through `/proc`.
//!
//! A container chooses its own paths and links, so every path is resolved inside its root.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use flocker_network::kernel::Namespace;
use rustix::fs::{Mode, OFlags, ResolveFlags};
use tokio::net::UnixStream;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::{Inner, stats};
use crate::Launch;
use crate::docker::{self, summary};
use crate::group::Stat;
use crate::server::{Invocation, Listener, Server, Stream};
use crate::watch::Running;

const MAX_SERVERS: usize = 16;
const MAX_LISTENERS: usize = 8;
/// A server opens its listeners first, so they are among its lowest descriptors.
const MAX_DESCRIPTORS: usize = 256;
const MAX_FILE_BYTES: u64 = 1 << 20;
const DOCKER_TIMEOUT: Duration = Duration::from_secs(2);
/// How `/proc/net/tcp` and `/proc/net/unix` mark a listening socket.
const TCP_LISTEN: &str = "0A";
const UNIX_LISTEN: &str = "00010000";

struct ServerProcess {
    process: Stat,
    running: Arc<Running>,
    docker: Option<(PathBuf, docker::Place)>,
}

pub(super) async fn find(
    inner: &Inner,
    running: &Arc<Running>,
    programs: &[&str],
) -> Vec<Arc<dyn Server>> {
    let mut found = stats::each_process(inner, running, describe).await.unwrap_or_default();
    found.retain(|(_, name, _)| programs.contains(&name.trim_end()));
    let pids = BTreeSet::from_iter(found.iter().map(|(process, ..)| process.pid));
    // A server forks to save.
    found.retain(|(process, _, directory)| {
        !pids.contains(&process.parent) && is_on_volume(&running.record.launch, directory)
    });
    let docker = inner.config.docker.as_ref().filter(|_| running.record.launch.container.is_some());
    let server = |(process, ..): (Stat, String, PathBuf)| -> Arc<dyn Server> {
        let docker = docker.map(|docker| (docker.socket.clone(), inner.container_place(running)));
        Arc::new(ServerProcess { process, running: Arc::clone(running), docker })
    };
    found.into_iter().take(MAX_SERVERS).map(server).collect()
}

/// A process with its name and its working directory.
fn describe(pid: u32) -> Option<(Stat, String, PathBuf)> {
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    let directory = fs::read_link(format!("/proc/{pid}/cwd")).ok()?;
    Some((Stat::read(pid)?, name, directory))
}

fn is_on_volume(launch: &Launch, directory: &Path) -> bool {
    match &launch.container {
        Some(container) => docker::is_writable_volume(container, directory),
        None => directory.starts_with(&launch.folder),
    }
}

/// Opens a path as the process would see it. The result can only be opened again or connected to.
fn locate(pid: u32, path: &Path) -> io::Result<OwnedFd> {
    let path = fs::read_link(format!("/proc/{pid}/cwd"))?.join(path);
    let root = File::open(format!("/proc/{pid}/root"))?;
    let inside = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    Ok(rustix::fs::openat2(root, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), inside)?)
}

fn path_of(handle: &OwnedFd) -> PathBuf {
    format!("/proc/self/fd/{}", handle.as_raw_fd()).into()
}

fn read_file(pid: u32, path: &Path) -> Option<String> {
    let handle = locate(pid, path).ok()?;
    // Opening a pipe or a device could block, and so could reading what `/proc` calls an empty file.
    let size = fs::metadata(path_of(&handle)).ok().filter(fs::Metadata::is_file)?.len();
    let mut bytes = Vec::new();
    File::open(path_of(&handle))
        .ok()?
        .take(size.min(MAX_FILE_BYTES))
        .read_to_end(&mut bytes)
        .ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

fn listeners(pid: u32) -> Vec<Listener> {
    let links =
        (0..MAX_DESCRIPTORS).filter_map(|fd| fs::read_link(format!("/proc/{pid}/fd/{fd}")).ok());
    let own = BTreeSet::from_iter(links);
    let mut found = Vec::new();
    for (table, parse) in
        [("unix", unix_listener as Parser), ("tcp", tcp_listener), ("tcp6", tcp_listener)]
    {
        let Ok(file) = File::open(format!("/proc/{pid}/net/{table}")) else { continue };
        for line in BufReader::new(file).split(b'\n').map_while(Result::ok) {
            let line = String::from_utf8_lossy(&line);
            if let Some((inode, listener)) = parse(&line)
                && own.contains(Path::new(&format!("socket:[{inode}]")))
            {
                found.push(listener);
            }
        }
    }
    found.sort_by_key(|listener| match listener {
        Listener::Unix(_) => 0,
        Listener::Tcp(address) => address.port(),
    });
    found.truncate(MAX_LISTENERS);
    found
}

/// Reads a line of a table in `/proc/net`. Returns the socket's inode too.
type Parser = fn(&str) -> Option<(&str, Listener)>;

fn unix_listener(line: &str) -> Option<(&str, Listener)> {
    match Vec::from_iter(line.split_whitespace())[..] {
        [_, _, _, UNIX_LISTEN, _, _, inode, path] => Some((inode, Listener::Unix(path.into()))),
        _ => None,
    }
}

fn tcp_listener(line: &str) -> Option<(&str, Listener)> {
    let [_, local, _, TCP_LISTEN, _, _, _, _, _, inode, ..] =
        Vec::from_iter(line.split_whitespace())[..]
    else {
        return None;
    };
    let (address, port) = local.split_once(':')?;
    // The address is printed as 32-bit words in the machine's byte order.
    let mut bytes = Vec::new();
    for start in (0..address.len()).step_by(8) {
        bytes.extend(u32::from_str_radix(address.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(bytes) {
        Ok([0, 0, 0, 0]) => Ipv4Addr::LOCALHOST.into(),
        Ok(bytes) => IpAddr::from(bytes),
        Err(bytes) => match <[u8; 16]>::try_from(bytes).ok()? {
            bytes if bytes == [0; 16] => Ipv6Addr::LOCALHOST.into(),
            bytes => IpAddr::from(bytes),
        },
    };
    Some((inode, Listener::Tcp(SocketAddr::new(address, u16::from_str_radix(port, 16).ok()?))))
}

#[async_trait]
impl Server for ServerProcess {
    fn pid(&self) -> u32 {
        self.process.pid
    }

    async fn listeners(&self) -> Vec<Listener> {
        let pid = self.process.pid;
        spawn_blocking(move || listeners(pid)).await.unwrap_or_default()
    }

    async fn connect(&self, listener: &Listener) -> io::Result<Box<dyn Stream>> {
        let pid = self.process.pid;
        // Another process may have its id by now, and must not be sent its passwords.
        if !self.process.lives_on() {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(match listener.clone() {
            Listener::Unix(path) => {
                let socket = spawn_blocking(move || locate(pid, &path)).await??;
                Box::new(UnixStream::connect(path_of(&socket)).await?)
            }
            Listener::Tcp(address) => Box::new(Namespace::of(pid)?.connect(address).await?),
        })
    }

    /// Redis overwrites the command line and the environment that `/proc` shows, and only Docker knows the image's.
    async fn invocation(&self) -> Invocation {
        if let Some((socket, place)) = &self.docker
            && let Ok(Some(found)) =
                timeout(DOCKER_TIMEOUT, summary::invocation(socket, place)).await
        {
            return found;
        }
        let launch = &self.running.record.launch;
        let entrypoint = launch.container.as_ref().and_then(|own| own.spec.entrypoint.clone());
        Invocation {
            command: [entrypoint.unwrap_or_default(), launch.command.clone()].concat(),
            environment: launch.environment.clone(),
            mounts: Vec::new(),
        }
    }

    async fn read(&self, path: &str) -> Option<String> {
        let pid = self.process.pid;
        let path = PathBuf::from(path);
        spawn_blocking(move || read_file(pid, &path)).await.ok()?
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn only_a_processs_own_listeners_are_found() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("server.sock");
        let unix = UnixListener::bind(&path).unwrap();
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let expected = [Listener::Unix(path), Listener::Tcp(tcp.local_addr().unwrap())];
        let _unrelated = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut sleep = std::process::Command::new("sleep");
        sleep.arg("1000").stdin(OwnedFd::from(unix)).stdout(OwnedFd::from(tcp));
        let mut child = sleep.spawn().unwrap();
        let mut found = listeners(child.id());
        // The kernel may still be closing the descriptors that the child has inherited.
        while found.len() > expected.len() {
            found = listeners(child.id());
        }
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(found, expected);
    }

    #[test]
    fn a_wildcard_is_reached_through_loopback() {
        let line = |local: &str, state| format!("0: {local} 0:0 {state} 0:0 0:0 0 999 0 4711 1");
        let found = |address: &str| Some(("4711", Listener::Tcp(address.parse().unwrap())));
        assert_eq!(tcp_listener(&line("00000000:18EB", "0A")), found("127.0.0.1:6379"));
        assert_eq!(tcp_listener(&line(&format!("{:032}:18EC", 0), "0A")), found("[::1]:6380"));
        assert_eq!(tcp_listener(&line("00000000:18EB", "01")), None);
        assert_eq!(tcp_listener(&line("000:18EB", "0A")), None);
    }

    #[test]
    fn only_regular_files_are_read() {
        let directory = tempfile::tempdir().unwrap();
        let [file, pipe] = ["file", "pipe"].map(|name| directory.path().join(name));
        flocker_base::durable::write_plain(&file, b"port 1", 0o600).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, Mode::RWXU).unwrap();
        assert_eq!(read_file(std::process::id(), &file).as_deref(), Some("port 1"));
        assert_eq!(read_file(std::process::id(), &pipe), None);
    }
}
