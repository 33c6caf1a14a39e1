//! A node's router: a network namespace that the agent and every shim keep open, so that it lives as long
//! as any of them. The node's firewall does not apply in it.
//!
//! Docker creates a container on its default bridge. [`attach`] moves the node's end of that veth pair into
//! the router, which takes over the bridge address and translates between it and the cluster address.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};

use crate::admission::Verdict;
use crate::kernel::links::{DEFAULT, LOOPBACK, Link, Links};
use crate::kernel::queue::Queue;
use crate::kernel::{Namespace, conntrack, netlink, sockets, tun};
use crate::rules::{OUTGOING_QUEUE, PROXY_PORT, Rules};
use crate::source_routes::SourceRoutes;
use crate::tunnel::Tunnel;
use crate::{Directory, Range};

mod ambassador;
mod ipv6;
pub mod sandbox;
mod vxlan;

pub use ipv6::BridgeIpv6;
pub use vxlan::Vxlan;

const TUNNEL_MTU: u32 = 65_535;
/// A new namespace inherits these from the node, whose values would break the router.
const CLEARED: [&str; 7] = [
    "rp_filter",
    "src_valid_mark",
    "accept_local",
    "arp_ignore",
    "arp_filter",
    "arp_announce",
    "send_redirects",
];
const SETTINGS: [(&str, &str); 5] = [
    ("ipv4/ip_forward", "1"),
    // Drops forged source addresses, on every interface but the tunnel.
    ("ipv4/conf/default/rp_filter", "1"),
    // The proxy connects from its clients' addresses, so it avoids their ephemeral ports.
    ("ipv4/ip_local_port_range", "1024 32767"),
    ("ipv4/tcp_tw_reuse", "1"),
    ("ipv6/conf/default/disable_ipv6", "1"),
];

/// A container's interface in the router.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interface {
    pub(crate) name: String,
    pub(crate) index: u32,
    pub(crate) address: Ipv4Addr,
    /// The address that Docker gave the container.
    pub bridge_address: Ipv4Addr,
    pub(crate) bridge_gateway: Ipv4Addr,
    bridge: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) ipv6: Option<Ipv6Addr>,
}

impl Interface {
    /// The connection mark of what it sends outside.
    pub(crate) const fn mark(&self) -> u32 {
        self.index << 4
    }
}

/// Connects a container to the router. It sends and receives nothing until [`Router::activate`].
///
/// # Errors
/// The kernel's.
pub fn attach(
    router: &Namespace,
    container: &Namespace,
    address: (Range, Ipv4Addr),
    bridge: [Ipv4Addr; 2],
) -> io::Result<Interface> {
    attach_dual_stack(router, container, address, bridge, None)
}

/// As [`attach`], for a container that may keep an IPv6 address from Docker's bridge.
///
/// # Errors
/// The kernel's.
pub fn attach_dual_stack(
    router: &Namespace,
    container: &Namespace,
    (range, address): (Range, Ipv4Addr),
    [bridge_address, bridge_gateway]: [Ipv4Addr; 2],
    bridge_ipv6: Option<BridgeIpv6>,
) -> io::Result<Interface> {
    let (mut node, mut middle, mut inside) =
        (Links::of(Namespace::node()?)?, Links::of(router)?, Links::of(container)?);
    let (own, port) = bridge_port(&mut node, &mut inside)?;
    let uplink = middle.by_name("uplink")?;
    // Docker may have replaced its bridge since the last time.
    node.join_bridge(uplink.peer, port.master)?;
    node.set_up(uplink.peer, port.mtu)?;
    middle.set_up(uplink.index, port.mtu)?;
    middle.set_route((bridge_gateway, 32), uplink.index, None)?;
    middle.set_route(DEFAULT, uplink.index, Some(bridge_gateway))?;

    let name = format!("c{}", port.index);
    node.move_to(port.index, router, &name)?;
    let index = middle.by_name(&name)?.index;
    router.sysctl(&format!("ipv4/conf/{name}/proxy_arp"), "1")?;
    router.sysctl(&format!("ipv4/neigh/{name}/proxy_delay"), "0")?;
    middle.set_up(index, port.mtu)?;
    // On this interface, the address is released with the container, even if no agent runs.
    middle.add_address(index, (bridge_address, 32))?;
    node.forget_neighbour(port.master, bridge_address);

    inside.remove_address(own.index, bridge_address)?;
    inside.add_address(own.index, (address, Range::BITS))?;
    inside.set_route(DEFAULT, own.index, Some(range.gateway()))?;
    // Reading a link applies its new carrier state, which the kernel may otherwise delay by a second.
    for (links, index) in [(&mut inside, own.index), (&mut middle, index), (&mut node, uplink.peer)]
    {
        links.by_index(index)?;
    }
    node.by_index(port.master)?;
    let mut interface = Interface {
        name,
        index,
        address,
        bridge_address,
        bridge_gateway,
        bridge: port.master,
        ipv6: None,
    };
    match bridge_ipv6 {
        Some(bridge) => interface.ipv6 = ipv6::attach(router, container, &interface, bridge)?,
        None => container.sysctl("ipv6/conf/eth0/disable_ipv6", "1")?,
    }
    Ok(interface)
}

/// Puts the fixed addresses of a container's networks on its link, so that it can name them as gateways.
///
/// # Errors
/// If the container with this process and interface is gone.
pub fn route_fixed_addresses(directory: &Directory, pid: u32, own: &Interface) -> io::Result<()> {
    let Some((_, service)) = directory.owner(own.address) else { return Ok(()) };
    let mut fixed = directory.fixed_for(service).peekable();
    if fixed.peek().is_none() {
        return Ok(());
    }
    let container = Namespace::of(pid)?;
    let mut inside = Links::of(&container)?;
    let Link { index, peer, .. } = inside.by_name("eth0")?;
    // Another process may have that id by now.
    if peer != own.index || container.id() == Namespace::node()?.id() {
        return Err(io::ErrorKind::NotFound.into());
    }
    fixed.try_for_each(|(address, ..)| inside.set_route((address, 32), index, None))
}

/// A container's `eth0`, and its other end on Docker's bridge.
fn bridge_port(node: &mut Links, inside: &mut Links) -> io::Result<(Link, Link)> {
    let own = inside.by_name("eth0")?;
    let port = node.by_index(own.peer)?;
    if port.peer != own.index || port.master == 0 {
        return Err(io::Error::other(
            "its eth0 is not on a bridge in the agent's network namespace",
        ));
    }
    Ok((own, port))
}

pub(crate) fn forwarding_namespace() -> io::Result<Namespace> {
    let namespace = Namespace::create()?;
    for scope in ["all", "default"] {
        CLEARED
            .iter()
            .try_for_each(|name| namespace.sysctl(&format!("ipv4/conf/{scope}/{name}"), "0"))?;
    }
    SETTINGS.iter().try_for_each(|(name, value)| namespace.sysctl(name, value))?;
    Links::of(&namespace)?.set_up(LOOPBACK, 65_536)?;
    Ok(namespace)
}

/// The agent's handle to the router.
#[derive(Debug)]
#[non_exhaustive]
pub struct Router {
    /// Its namespace.
    pub namespace: Namespace,
    /// The way to other nodes.
    pub tunnel: Arc<Tunnel>,
    /// The SYNs that wait for a verdict.
    pub queue: Queue,
    /// The packets of [`Rules::hold_outgoing`].
    pub outgoing: Queue,
    /// Accepts the connections with [`Verdict::Proxy`]. Their local address is the one that the client asked for.
    pub listener: TcpListener,
}

impl Router {
    /// Opens an earlier agent's router, or creates one.
    ///
    /// # Errors
    /// If the kernel lacks a feature, or the process a privilege.
    pub fn open(existing: Option<Namespace>) -> io::Result<Self> {
        let namespace = existing.map_or_else(Self::create, Ok)?;
        // Those of an earlier agent would still accept packets, perhaps from a node that has since been removed.
        Links::of(&namespace)?.remove_vxlans();
        let needs = |module: &'static str| {
            move |error| {
                io::Error::other(format!("the kernel module {module} is not available: {error}"))
            }
        };
        sockets::is_serving(&namespace, Duration::ZERO).map_err(needs("tcp_diag"))?;
        let bind = |number| Queue::bind(namespace.enter(netlink::Socket::netfilter)?, number);
        let queue = bind(0).map_err(needs("nfnetlink_queue"))?;
        let outgoing = bind(OUTGOING_QUEUE)?;
        let tunnel = Arc::new(Tunnel::new(namespace.enter(|| tun::open("tunnel"))?));
        namespace.sysctl("ipv4/conf/tunnel/rp_filter", "0")?;
        let socket = transparent(&namespace, Type::STREAM)?;
        socket.set_reuse_address(true)?;
        socket
            .set_tcp_keepalive(&socket2::TcpKeepalive::new().with_time(Duration::from_secs(60)))?;
        socket.bind(&SocketAddrV4::new(Ipv4Addr::LOCALHOST, PROXY_PORT).into())?;
        socket.listen(4096)?;
        Ok(Self {
            namespace,
            tunnel,
            queue,
            outgoing,
            listener: TcpListener::from_std(socket.into())?,
        })
    }

    fn create() -> io::Result<Namespace> {
        let namespace = forwarding_namespace()?;
        let mut links = Links::of(&namespace)?;
        links.deliver_marked(Verdict::Proxy as u32)?;
        // Network managers leave interfaces alone whose names begin with `veth`.
        links.add_veth("uplink", "vethflocker%d", Namespace::node()?)?;
        Ok(namespace)
    }

    /// Lets the router tell the node's own packets from all others on Docker's bridge. This outlasts the agent.
    ///
    /// # Errors
    /// If the kernel lacks a feature, or the process a privilege.
    pub fn recognize_node(&self) -> io::Result<()> {
        let uplink = Links::of(&self.namespace)?.by_name("uplink")?;
        Links::of(Namespace::node()?)?.label_origins(uplink.peer)
    }

    /// Installs rules. `before` are those that this agent installed last.
    ///
    /// # Errors
    /// If iptables fails.
    pub async fn install(&self, rules: &Rules, before: Option<&Rules>) -> io::Result<()> {
        if before == Some(rules) {
            return Ok(());
        }
        if before.map(|it| it.range) != Some(rules.range) {
            let mut links = Links::of(&self.namespace)?;
            let tunnel = links.by_name("tunnel")?.index;
            if let Some(before) = before {
                links.remove_route(before.range.prefix(), tunnel).ok();
            }
            links.set_up(tunnel, TUNNEL_MTU)?;
            links.set_route(rules.range.prefix(), tunnel, None)?;
            links.add_address(LOOPBACK, (rules.range.gateway(), 32))?;
        }
        self.namespace.restore_rules(&rules.script(before), before.is_none()).await?;
        if before.is_none_or(|before| {
            before.ipv6 != rules.ipv6 || before.admits_node != rules.admits_node
        }) {
            ipv6::install(&self.namespace, &rules.ipv6, rules.admits_node).await?;
        }
        for address in before.iter().flat_map(|before| rules.redirected_since(before)) {
            // A flow keeps its translation for as long as its client sends.
            conntrack::flush(&mut self.conntrack()?, address.to_bits())?;
        }
        Ok(())
    }

    /// Replaces the source routes.
    ///
    /// # Errors
    /// The kernel's.
    pub fn set_source_routes(&self, routes: &SourceRoutes) -> io::Result<()> {
        let mut links = Links::of(&self.namespace)?;
        let tunnel = links.by_name("tunnel")?.index;
        links.set_up(tunnel, TUNNEL_MTU)?;
        links.set_source_routes(routes, tunnel)
    }

    /// Gives a container its address, which its predecessor may have had until now.
    ///
    /// # Errors
    /// If the container is gone.
    pub fn activate(&self, interface: &Interface) -> io::Result<()> {
        Links::of(&self.namespace)?.set_route((interface.address, 32), interface.index, None)
    }

    /// Takes a container's address away, if it still has it.
    pub fn deactivate(&self, interface: &Interface) {
        Links::of(&self.namespace)
            .and_then(|mut it| it.remove_route((interface.address, 32), interface.index))
            .ok();
    }

    /// Ends the proxy's connections with a container that is gone, and removes what the kernel has cached for it.
    ///
    /// # Errors
    /// The kernel's.
    pub fn forget(&self, interface: &Interface) -> io::Result<()> {
        // Its own FIN never arrives if it was cut off, or had lost its address or its interface by then.
        let aborted = sockets::abort_bound_to(&self.namespace, interface.index);
        let mut node = Links::of(Namespace::node()?)?;
        node.forget_neighbour(interface.bridge, interface.bridge_address);
        if let Some(address) = interface.ipv6 {
            node.forget_neighbour(interface.bridge, address);
        }
        conntrack::flush(&mut self.conntrack()?, interface.mark()).and(aborted)
    }

    /// A socket that reaches only this container, and the container's address. The container sees `client`
    /// as its peer, or else the gateway of Docker's bridge.
    ///
    /// # Errors
    /// If the container is gone.
    pub fn socket(
        &self,
        to: &Interface,
        client: Option<Ipv4Addr>,
        is_stream: bool,
    ) -> io::Result<(OwnedFd, Ipv4Addr)> {
        let socket =
            transparent(&self.namespace, if is_stream { Type::STREAM } else { Type::DGRAM })?;
        socket.bind_device(Some(to.name.as_bytes()))?;
        // A port that `bind` chooses could not be used towards any other destination.
        nix::sys::socket::setsockopt(
            &socket,
            nix::sys::socket::sockopt::IpBindAddressNoPort,
            &true,
        )?;
        let is_usable = |it: &Ipv4Addr| {
            !([to.address, to.bridge_address].contains(it)
                || it.is_loopback()
                || it.is_unspecified()
                || it.is_multicast()
                || it.is_broadcast())
        };
        socket.bind(
            &SocketAddrV4::new(client.filter(is_usable).unwrap_or(to.bridge_gateway), 0).into(),
        )?;
        Ok((socket.into(), to.address))
    }

    /// The socket that gets the datagrams for services that only the proxy reaches.
    ///
    /// # Errors
    /// The kernel's.
    pub fn redirected_udp(&self) -> io::Result<UdpSocket> {
        let socket = self
            .namespace
            .enter(|| std::net::UdpSocket::bind(SocketAddr::from(([0; 4], PROXY_PORT))))?;
        socket.set_nonblocking(true)?;
        UdpSocket::from_std(socket)
    }

    /// A socket for [`conntrack`].
    ///
    /// # Errors
    /// The kernel's.
    pub fn conntrack(&self) -> io::Result<netlink::Socket> {
        self.namespace.enter(netlink::Socket::netfilter)
    }

    /// Whether its connection tracking table is more than half full.
    #[must_use]
    pub fn is_crowded(&self) -> bool {
        let [count, max] = ["count", "max"].map(|name| {
            let read =
                || std::fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_{name}"));
            self.namespace.enter(read).ok()?.trim().parse::<u32>().ok()
        });
        count.zip(max).is_some_and(|(count, max)| max > 0 && count > max / 2)
    }
}

pub(crate) fn transparent(namespace: &Namespace, kind: Type) -> io::Result<Socket> {
    let socket = namespace.enter(|| Socket::new(Domain::IPV4, kind.nonblocking(), None))?;
    socket.set_ip_transparent_v4(true).map(|()| socket)
}
