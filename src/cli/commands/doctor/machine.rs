//! Reads the facts about this machine that `flocker doctor` judges. It sends no packet to a peer.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use flocker_base::Name;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::timeout;

use crate::api::{ApiError, Status};
use crate::cli::config_file;
use crate::engine::docker::uses_selinux;

/// Time for Docker, or for a program of the system, to answer.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The control and data ports of an agent that does not answer.
const DEFAULT_PORTS: [u16; 2] = [4523, 4524];

/// `None` stands for a fact that this machine cannot tell.
#[derive(Debug)]
pub(super) struct Facts {
    pub(super) agent: Result<Name, ApiError>,
    /// Whether systemd starts the agent at boot.
    pub(super) enabled: Option<bool>,
    pub(super) docker: Result<(), String>,
    /// The version of restic, if the cluster makes backups or the machine has a recent one.
    pub(super) restic: Option<Result<String, String>>,
    /// Whether Docker confines containers with SELinux.
    pub(super) selinux: bool,
    pub(super) synchronised: Option<bool>,
    /// The smallest MTU of a route to a peer, and that peer.
    pub(super) mtu: Option<(u32, Name)>,
    pub(super) ports: [u16; 2],
    /// The ports that clients connect to, such as `tcp://:80`.
    pub(super) routes: Vec<String>,
    /// Why containers would get no network, and the fix.
    pub(super) network: Option<(&'static str, &'static str)>,
    /// What `ufw` and `firewall-cmd` list, if they are active.
    pub(super) ufw: Option<String>,
    pub(super) firewalld: Option<String>,
}

pub(super) async fn inspect(status: &Result<Status, ApiError>, has_backups: bool) -> Facts {
    let nodes = status.as_ref().map_or(&[][..], |status| &status.nodes);
    let own = nodes.iter().find(|node| node.is_self);
    let peers = nodes.iter().filter(|node| !node.is_self);
    let socket = config_file::docker_socket();
    let (enabled, synchronised, ufw, firewalld, docker, selinux) = tokio::join!(
        output(&["systemctl", "is-enabled", "flocker"]),
        output(&["timedatectl", "show", "--value", "--property", "NTPSynchronized"]),
        output(&["ufw", "status"]),
        output(&["firewall-cmd", "--list-all"]),
        timeout(TIMEOUT, ping_docker(&socket)),
        Box::pin(timeout(TIMEOUT, uses_selinux(&socket))),
    );
    let restic = crate::restic::installed().await.map(|(_, version)| version);
    let needs_restic = has_backups && own.is_some_and(|node| !node.witness);
    let has_systemd = Path::new("/run/systemd/system").is_dir();
    Facts {
        agent: status.as_ref().map(|status| status.viewed_from.clone()).map_err(Clone::clone),
        enabled: enabled.filter(|_| has_systemd).map(|state| state == "enabled"),
        docker: docker.unwrap_or_else(|_elapsed| Err("Docker is not responding".to_owned())),
        restic: Some(restic).filter(|found| found.is_ok() || needs_restic),
        selinux: selinux.unwrap_or(false),
        synchronised: synchronised.map(|answer| answer == "yes"),
        mtu: peers.filter_map(|peer| Some((mtu_to(peer.data?)?, peer.name.clone()))).min(),
        ports: own
            .and_then(|it| Some([it.control?.port(), it.data?.port()]))
            .unwrap_or(DEFAULT_PORTS),
        routes: status.iter().flat_map(|it| &it.routes).map(|it| it.route.clone()).collect(),
        network: network_obstacle(),
        ufw: ufw.filter(|rules| rules.starts_with("Status: active")),
        firewalld: firewalld.filter(|zone| zone.contains("ports:")),
    }
}

fn network_obstacle() -> Option<(&'static str, &'static str)> {
    let path = std::env::var("PATH").unwrap_or_default() + ":/usr/sbin:/sbin";
    if !path.split(':').any(|it| Path::new(it).join("iptables-restore").exists()) {
        return Some(("iptables is not installed", "install iptables"));
    }
    #[cfg(target_os = "linux")]
    if rustix::fs::statvfs(config_file::state_dir())
        .is_ok_and(|mount| mount.f_flag.contains(rustix::fs::StatVfsMountFlags::NOEXEC))
    {
        return Some((
            "the state directory is mounted with noexec",
            "mount it without that option",
        ));
    }
    (!Path::new("/dev/net/tun").exists()).then_some(("/dev/net/tun is missing", "modprobe tun"))
}

/// What a program prints, if it exists and prints anything.
async fn output(words: &[&str]) -> Option<String> {
    let (program, arguments) = words.split_first()?;
    let mut command = Command::new(program);
    let run = command.args(arguments).env("LC_ALL", "C").kill_on_drop(true).output();
    let output = timeout(TIMEOUT, run).await.ok()?.ok()?;
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned()).filter(|it| !it.is_empty())
}

async fn ping_docker(path: &Path) -> Result<(), String> {
    let ping = async {
        let mut stream = UnixStream::connect(path).await?;
        stream.write_all(b"GET /_ping HTTP/1.0\r\n\r\n").await?;
        let mut head = [0; 12];
        stream.read_exact(&mut head).await.map(|_| head.ends_with(b" 200"))
    };
    match ping.await {
        Ok(true) => Ok(()),
        Ok(false) => Err("Docker returned an error".to_owned()),
        Err(error) => Err(format!("{}: {error}", path.display())),
    }
}

/// The path MTU as far as the kernel knows it.
#[cfg(target_os = "linux")]
fn mtu_to(peer: SocketAddr) -> Option<u32> {
    use std::net::{Ipv4Addr, Ipv6Addr, UdpSocket};

    use rustix::net::sockopt;

    let socket = match peer {
        SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)),
        SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)),
    };
    let socket = socket.ok().filter(|socket| socket.connect(peer).is_ok())?;
    if peer.is_ipv4() { sockopt::ip_mtu(&socket).ok() } else { sockopt::ipv6_mtu(&socket).ok() }
}

#[cfg(not(target_os = "linux"))]
const fn mtu_to(_peer: SocketAddr) -> Option<u32> {
    None
}
