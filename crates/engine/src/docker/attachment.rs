//! A container's attachment to the cluster's network. The agent reserves an address. The shim connects the
//! container while the init stub waits, and then serves its DNS and its view of Docker's API.

use std::io;
use std::net::Ipv4Addr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use bollard::models::{ContainerCreateBody, ContainerInspectResponse};
use flocker_model::{ContainerSpec, NetworkMode};
use flocker_network::dns::{self, resolv_conf};
use flocker_network::kernel::Namespace;
use flocker_network::router::{self, Interface};
use flocker_network::runtime_file::DirectoryFile;
use flocker_network::{Range, docker_api};
use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;
use tokio::task::JoinSet;

use super::{create, network};
use crate::{Launch, ProcessGroup};

/// The agent's side. A container is known by its shim, and its reservation ends with that process.
#[async_trait]
pub trait ContainerNetwork: Send + Sync {
    /// Chooses the address of a container that is about to be created.
    ///
    /// # Errors
    /// Why the node has no network.
    fn reserve(&self, launch: &Launch, shim: ProcessGroup) -> Result<Reservation, String>;

    /// Returns once the container's rules and names are in place.
    ///
    /// # Errors
    /// Why they are not.
    async fn attach(&self, shim: u32, joined: Joined) -> Result<(), String>;

    /// Routes its address to a container whose command is about to run, if it has one.
    ///
    /// # Errors
    /// If the container is gone.
    fn activate(&self, shim: u32) -> Result<(), String>;
}

/// What a shim needs to attach its container.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Reservation {
    /// The cluster's range.
    pub range: Range,
    /// The container's address.
    pub address: Ipv4Addr,
    /// The router's namespace.
    pub router: PathBuf,
    /// The file with the agent's directory.
    pub directory: PathBuf,
    /// Where the shim may create a socket.
    pub socket: PathBuf,
}

/// What a shim reports of an attached container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Joined {
    /// Its interface in the router.
    pub interface: Interface,
    /// Its first process.
    pub pid: u32,
    /// Its host name.
    pub hostname: String,
    /// Its declared TCP ports, the main port first.
    pub ports: Vec<u16>,
}

/// What a shim holds for its container.
pub(super) struct Attachment {
    pub(super) joined: Joined,
    dns: Option<dns::Server>,
    servers: JoinSet<()>,
    _router: Namespace,
}

/// Replaces the mount of Docker's socket with one of the shim's own, if the container is to see the cluster.
pub(super) fn replace_socket(
    body: &mut ContainerCreateBody,
    spec: &ContainerSpec,
    reservation: &Reservation,
) -> io::Result<Option<UnixListener>> {
    let (Some(target), path) = (spec.cluster_socket(), &reservation.socket) else {
        return Ok(None);
    };
    let listener = UnixListener::bind(path)?;
    // On the node, only root may enter its directory.
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o666))?;
    let host = body.host_config.get_or_insert_default();
    host.binds.get_or_insert_default().retain(|bind| bind.split(':').nth(1) != Some(target));
    host.mounts.get_or_insert_default().push(create::bind(path, target, true));
    Ok(Some(listener))
}

impl Attachment {
    pub(super) async fn new(
        reservation: &Reservation,
        spec: &ContainerSpec,
        found: &ContainerInspectResponse,
        (pid, main_port): (u32, u16),
        socket: Option<UnixListener>,
    ) -> io::Result<Self> {
        let bridge = network::endpoints(found).find_map(|it| {
            Some([it.ip_address.as_ref()?.parse().ok()?, it.gateway.as_ref()?.parse().ok()?])
        });
        let (bridge, address) =
            (bridge.ok_or_else(|| io::Error::other(network::NO_BRIDGE))?, reservation.address);
        let (router, container) = (Namespace::open(&reservation.router)?, Namespace::of(pid)?);
        let interface = router::attach(&router, &container, (reservation.range, address), bridge)?;
        network::rewrite(found, found.hosts_path.as_ref(), |old| {
            old.replace(&format!("\n{}\t", interface.bridge_address), &format!("\n{address}\t"))
        })?;
        let directory = Arc::new(DirectoryFile::new(reservation.directory.clone()));
        let dns = dns::Server::bind(
            container,
            address,
            Arc::clone(&directory),
            take_over_resolver(spec, found)?,
        )
        .await?;
        let mut servers = JoinSet::new();
        if let Some(socket) = socket {
            servers.spawn(docker_api::serve(
                socket,
                directory,
                (address, found.id.clone().unwrap_or_default()),
            ));
        }
        let config = found.config.clone().unwrap_or_default();
        let exposed = config
            .exposed_ports
            .iter()
            .flatten()
            .filter_map(|it| it.trim_end_matches("/tcp").parse().ok());
        let ports = [main_port].into_iter().chain(spec.ports.iter().copied()).chain(exposed);
        let ports = ports.filter(|port| *port != 0).take(64).collect();
        let joined =
            Joined { interface, pid, hostname: config.hostname.unwrap_or_default(), ports };
        Ok(Self { joined, dns: Some(dns), servers, _router: router })
    }

    /// Starts the resolver, for which the init stub may wait.
    pub(super) fn serve(&mut self) -> io::Result<()> {
        if let Some(dns) = self.dns.take() {
            self.servers.spawn(dns.listen()?);
        }
        Ok(())
    }
}

/// Points the container at the shim's resolver, and returns the servers that this forwards to.
fn take_over_resolver(
    spec: &ContainerSpec,
    found: &ContainerInspectResponse,
) -> io::Result<Vec<dns::Upstream>> {
    let mut generated = String::new();
    network::rewrite(found, found.resolv_conf_path.as_ref(), |old| {
        old.clone_into(&mut generated);
        resolv_conf::rewrite(old)
    })?;
    let [node, uplinks] = ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf"]
        .map(|it| std::fs::read_to_string(it).unwrap_or_default());
    let is_explicit = found.host_config.iter().flat_map(|it| &it.dns).any(|it| !it.is_empty());
    let mut upstreams = resolv_conf::upstreams(&generated, &node, &uplinks, is_explicit);
    // Queries must not be a way out of an internal network.
    upstreams.retain(|it| !it.is_nodes || spec.options.network_mode != Some(NetworkMode::Internal));
    Ok(upstreams)
}
