//! Reads the facts about this machine that `flocker doctor` judges. It sends no packet to a peer.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use flocker_api::{ApiError, Status};
use flocker_base::Name;
#[cfg(target_os = "linux")]
use flocker_engine::docker::outgoing;
use flocker_engine::docker::{storage_driver, uses_selinux};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::process::Command;
use tokio::time::timeout;

use super::firewall::{self, Firewall};
use crate::config_file;

/// Time for Docker, or for a program of the system, to answer.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The control and data ports of an agent that does not answer.
const DEFAULT_PORTS: [u16; 2] = [4523, 4524];

/// `None` stands for a fact that this machine cannot tell.
#[derive(Debug)]
pub(super) struct Facts {
    pub(super) agent: Result<Name, ApiError>,
    /// Whether systemd starts the agent at boot.
    pub(super) enabled: Option<bool>,
    /// Whether systemd stops the agent when the OOM killer takes one of its children.
    pub(super) stops_on_oom: bool,
    pub(super) docker: Result<(), String>,
    /// Docker's storage driver, unless the node is a witness.
    pub(super) storage_driver: Option<String>,
    /// The version of restic, if the cluster makes backups or the machine has a recent one.
    pub(super) restic: Option<Result<String, String>>,
    /// Whether Docker confines containers with SELinux.
    pub(super) selinux: bool,
    pub(super) synchronised: Option<bool>,
    /// The smallest MTU of a route to a peer, and that peer.
    pub(super) mtu: Option<(u32, Name)>,
    pub(super) ports: [u16; 2],
    /// The ports that clients connect to, such as `80/tcp`.
    pub(super) client_ports: BTreeSet<String>,
    /// Why containers would get no network, and the fix.
    pub(super) network: Option<(String, &'static str)>,
    pub(super) firewall: Firewall,
    /// Why containers cannot reach other machines, and the fix.
    pub(super) outgoing: Option<(String, &'static str)>,
}

pub(super) async fn inspect(
    status: &Result<Status, ApiError>,
    has_backups: bool,
    has_https: bool,
) -> Facts {
    let nodes = status.as_ref().map_or(&[][..], |status| &status.nodes);
    let own = nodes.iter().find(|node| node.is_self);
    let peers = nodes.iter().filter(|node| !node.is_self);
    let socket = config_file::docker_socket();
    let (enabled, synchronised, oom_policy, firewall, docker, selinux, driver) = tokio::join!(
        output(&["systemctl", "is-enabled", "flocker"]),
        output(&["timedatectl", "show", "--value", "--property", "NTPSynchronized"]),
        output(&["systemctl", "show", "--value", "--property", "OOMPolicy", "flocker"]),
        read_firewall(),
        timeout(TIMEOUT, ping_docker(&socket)),
        Box::pin(timeout(TIMEOUT, uses_selinux(&socket))),
        Box::pin(timeout(TIMEOUT, storage_driver::name(&socket))),
    );
    let restic = flocker_restic::installed().await.map(|(_, version)| version.to_string());
    let needs_restic = has_backups && own.is_some_and(|node| !node.witness);
    let has_systemd = Path::new("/run/systemd/system").is_dir();
    let enabled = enabled.ok().filter(|_| has_systemd).map(|state| state == "enabled");
    let routes = status.iter().flat_map(|status| &status.routes).map(|route| route.route.as_str());
    let routes = routes.chain(has_https.then_some("https://"));
    let https_port = config_file::https_port();
    Facts {
        agent: status.as_ref().map(|status| status.viewed_from.clone()).map_err(Clone::clone),
        enabled,
        stops_on_oom: enabled == Some(true) && matches!(oom_policy.as_deref(), Ok("stop" | "kill")),
        docker: docker.unwrap_or_else(|_elapsed| Err("Docker is not responding".to_owned())),
        storage_driver: driver.ok().flatten().filter(|_| own.is_none_or(|node| !node.witness)),
        restic: Some(restic).filter(|found| found.is_ok() || needs_restic),
        selinux: selinux.unwrap_or(false),
        synchronised: synchronised.ok().map(|answer| answer == "yes"),
        mtu: peers.filter_map(|peer| Some((mtu_to(peer.data?)?, peer.name.clone()))).min(),
        ports: own
            .and_then(|it| Some([it.control?.port(), it.data?.port()]))
            .unwrap_or(DEFAULT_PORTS),
        client_ports: routes
            .filter_map(|route| firewall::ports_of(route, own?.http?, https_port))
            .collect(),
        network: network_obstacle().await,
        firewall,
        #[cfg(target_os = "linux")]
        outgoing: Box::pin(outgoing::problem(&socket)).await.map(|why| (why, outgoing::REMEDY)),
        #[cfg(not(target_os = "linux"))]
        outgoing: None,
    }
}

async fn read_firewall() -> Firewall {
    // Only the verbose form has the ports of application profiles.
    match output(&["ufw", "status", "verbose"]).await {
        Ok(rules) if rules.starts_with("Status: active") => return Firewall::Ufw(rules),
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Firewall::Unknown("ufw status");
        }
        _ => {}
    }
    match output(&["firewall-cmd", "--list-all"]).await {
        Ok(zone) if zone.contains("ports:") => Firewall::Firewalld(zone),
        Err(error) if error.kind() == io::ErrorKind::TimedOut => {
            Firewall::Unknown("firewall-cmd --list-all")
        }
        _ => Firewall::Inactive,
    }
}

fn search_path() -> String {
    std::env::var("PATH").unwrap_or_else(|_| "/usr/bin".to_owned()) + ":/usr/sbin:/sbin"
}

async fn network_obstacle() -> Option<(String, &'static str)> {
    if !search_path()
        .split(':')
        .any(|directory| Path::new(directory).join("iptables-restore").exists())
    {
        return Some(("iptables is not installed".to_owned(), "install iptables"));
    }
    if !Path::new("/dev/net/tun").exists() {
        return Some(("/dev/net/tun is missing".to_owned(), "modprobe tun"));
    }
    #[cfg(target_os = "linux")]
    if let Err(error) = flocker_network::probe::probe().await
        && error.kind() != io::ErrorKind::PermissionDenied
    {
        return Some((
            format!("containers would have no network: {error}"),
            "install the running kernel's netfilter modules (RHEL: kernel-modules-extra), or reboot into the installed kernel",
        ));
    }
    None
}

/// What a program prints. Printing nothing is an error.
async fn output(words: &[&str]) -> io::Result<String> {
    let (program, arguments) = words.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let mut command = Command::new(program);
    command.args(arguments).env("LC_ALL", "C").env("PATH", search_path()).kill_on_drop(true);
    let output = timeout(TIMEOUT, command.output()).await??;
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    if text.is_empty() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(text) }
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
