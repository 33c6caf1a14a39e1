//! A router's VXLAN devices, and the sockets that forward requests between routers. [`crate::trusted`] decides when a
//! device is used.
//!
//! A device has routes only while it has an address, whose lifetime each heartbeat renews. So packets stop within
//! seconds of their agent, as they do in the tunnel, and never follow a directory that nobody keeps current.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, StoreId};
use rustix::net::sockopt;
use socket2::{Domain, Socket, TcpKeepalive, Type};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use super::{Router, TUNNEL_MTU};
use crate::Directory;
use crate::kernel::Namespace;
use crate::kernel::frames::Frames;
use crate::kernel::links::{LOOPBACK, Links};
use crate::rules::OVERSIZE_MARK;
use crate::trusted::{End, Liveness, PORT, device_name, router_address};

const REQUEST_PORT: u16 = 61_901;
const LIFETIME_SECONDS: u32 = 3;
const RENEW_AFTER: Duration = Duration::from_secs(1);
/// After this long without a renewal, the kernel may have removed the routes.
const ROUTES_CERTAIN_FOR: Duration = Duration::from_millis(2500);
const MAX_MTU: u32 = 9000;
/// A silent peer is given up after 10 s, as on QUIC.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(4))
    .with_interval(Duration::from_secs(2))
    .with_retries(3);
/// Unacknowledged data is given up after 50 s, and not after the default of 15 minutes.
const TCP_RETRIES: &str = "7";

#[derive(Debug)]
struct Device {
    peer: End,
    index: u32,
    mtu: u32,
    liveness: Liveness,
    /// When its address was last renewed, if it has one.
    renewed: Option<BootTime>,
    routes: BTreeSet<Ipv4Addr>,
}

#[derive(Debug)]
struct Devices {
    links: Links,
    by_node: BTreeMap<StoreId, Device>,
    directory: Arc<Directory>,
}

/// One node's end of all its paths.
#[derive(Debug)]
pub struct Vxlan {
    router: Arc<Router>,
    own: End,
    frames: Frames,
    listener: TcpListener,
    devices: Mutex<Devices>,
}

impl Vxlan {
    /// Prepares a router, whose rules must be installed.
    ///
    /// # Errors
    /// If the kernel lacks a feature.
    pub async fn open(router: Arc<Router>, own: End) -> io::Result<Self> {
        // A rule that the kernel refuses would fail all of the router's rules.
        let trial = "*mangle\n-A PREROUTING -m length --length 1:\nCOMMIT\n";
        Namespace::create()?.restore_rules(trial, true).await.map_err(|error| {
            io::Error::other(format!("the kernel module xt_length is not available: {error}"))
        })?;
        let mut links = Links::of(&router.namespace)?;
        let tunnel = links.by_name("tunnel")?.index;
        links.set_up(tunnel, TUNNEL_MTU)?;
        links.keep_in_tunnel(OVERSIZE_MARK, tunnel)?;
        links.add_address(LOOPBACK, (router_address(own.node), 32))?;
        router.namespace.sysctl("ipv4/tcp_retries2", TCP_RETRIES)?;
        let socket = request_socket(&router.namespace)?;
        socket.set_reuse_address(true)?;
        socket.bind(&request_address(own.node).into())?;
        socket.listen(4096)?;
        let devices = Devices { links, by_node: BTreeMap::new(), directory: Arc::default() };
        Ok(Self {
            frames: Frames::open(&router.namespace)?,
            listener: TcpListener::from_std(socket.into())?,
            devices: Mutex::new(devices),
            router,
            own,
        })
    }

    /// This node's end.
    #[must_use]
    pub const fn own(&self) -> End {
        self.own
    }

    /// Keeps a device for exactly these peers, and returns why one has none. It blocks.
    pub fn set_peers(&self, peers: &[End]) -> Option<io::Error> {
        let mut stale = Vec::new();
        {
            let Devices { links, by_node, .. } = &mut *locked(&self.devices);
            by_node.retain(|_, device| {
                let stays = peers.contains(&device.peer);
                if !stays {
                    links.withdraw_address(device.index, router_address(self.own.node));
                    stale.push(device.index);
                }
                stays
            });
        }
        let remove = |index| Links::of(&self.router.namespace)?.remove_device(index);
        let removed = stale.into_iter().map(remove);
        removed.chain(peers.iter().map(|peer| self.set_peer(*peer))).filter_map(Result::err).last()
    }

    fn set_peer(&self, peer: End) -> io::Result<()> {
        let mtu = path_mtu(self.own.address, peer.address)?;
        let mtu = mtu.min(MAX_MTU).saturating_sub(peer.overhead());
        {
            let Devices { links, by_node, .. } = &mut *locked(&self.devices);
            if let Some(device) = by_node.get_mut(&peer.node) {
                if device.mtu != mtu {
                    links.set_up(device.index, mtu)?;
                    device.mtu = mtu;
                }
                return Ok(());
            }
        }
        let (namespace, name) = (&self.router.namespace, device_name(peer.node));
        let mut links = Links::of(namespace)?;
        if let Ok(unfinished) = links.by_name(&name) {
            links.remove_device(unfinished.index)?;
        }
        Links::of(Namespace::node()?)?.add_vxlan(self.own, peer, namespace)?;
        let (index, tunnel) = (links.by_name(&name)?.index, links.by_name("tunnel")?.index);
        // The answer to a packet may take the tunnel.
        namespace.sysctl(&format!("ipv4/conf/{name}/rp_filter"), "0")?;
        links.set_up(index, mtu)?;
        links.set_fallback_route(router_address(peer.node), tunnel)?;
        let (liveness, routes) = Default::default();
        let device = Device { peer, index, mtu, liveness, renewed: None, routes };
        locked(&self.devices).by_node.insert(peer.node, device);
        Ok(())
    }

    /// Routes the containers of this directory.
    pub fn set_directory(&self, directory: &Arc<Directory>) {
        let mut devices = locked(&self.devices);
        if !Arc::ptr_eq(&devices.directory, directory) {
            devices.directory = Arc::clone(directory);
            devices.route();
        }
    }

    /// Sends a heartbeat to each peer, and uses the paths that work.
    pub fn tick(&self, now: BootTime) {
        let mut devices = locked(&self.devices);
        let Devices { links, by_node, .. } = &mut *devices;
        let mut has_new = false;
        for device in by_node.values_mut() {
            let heartbeat = device.liveness.heartbeat(now, device.peer.mac, device.mtu as usize);
            // The peer notices a heartbeat that could not be sent.
            drop(self.frames.send(device.index, device.peer.mac.0, &heartbeat));
            device.renew(links, router_address(self.own.node), now);
            has_new |= device.renewed.is_some() && device.routes.is_empty();
        }
        if has_new {
            devices.route();
        }
    }

    /// Takes in the next heartbeat. Cancel safe.
    ///
    /// # Errors
    /// The kernel's.
    pub async fn receive(&self, now: impl FnOnce() -> BootTime) -> io::Result<()> {
        let mut buffer = [0; 16];
        let (index, bytes) = self.frames.receive(&mut buffer).await?;
        let by_node = &mut locked(&self.devices).by_node;
        if let Some(device) = by_node.values_mut().find(|device| device.index as usize == index) {
            device.liveness.receive(now(), self.own.mac, bytes);
        }
        Ok(())
    }

    /// The peers whose paths are in use.
    #[must_use]
    pub fn used(&self) -> BTreeSet<StoreId> {
        let devices = locked(&self.devices);
        devices.by_node.values().filter_map(|it| it.renewed.and(Some(it.peer.node))).collect()
    }

    /// The largest packet that all devices take.
    #[must_use]
    pub fn mtu(&self) -> Option<u32> {
        locked(&self.devices).by_node.values().map(|device| device.mtu).min()
    }

    /// Connects to a peer's [`Self::accept`]. The connection falls back to the tunnel as a container's does.
    ///
    /// # Errors
    /// The kernel's.
    pub async fn connect(&self, node: StoreId) -> io::Result<TcpStream> {
        let socket = request_socket(&self.router.namespace)?;
        nix::sys::socket::setsockopt(
            &socket,
            nix::sys::socket::sockopt::IpBindAddressNoPort,
            &true,
        )?;
        socket.bind(&SocketAddrV4::new(router_address(self.own.node), 0).into())?;
        TcpSocket::from_std_stream(socket.into()).connect(request_address(node).into()).await
    }

    /// The next connection from a router, with that router's address. No container can open one.
    ///
    /// # Errors
    /// The kernel's.
    pub async fn accept(&self) -> io::Result<(TcpStream, IpAddr)> {
        self.listener.accept().await.map(|(stream, from)| (stream, from.ip()))
    }
}

impl Devices {
    /// All new routes are set before the old ones are removed, so that a packet always has one.
    fn route(&mut self) {
        let mut wanted = BTreeMap::<StoreId, BTreeSet<Ipv4Addr>>::new();
        for endpoint in self.directory.services.values().flat_map(|service| &service.endpoints) {
            wanted.entry(endpoint.node).or_default().insert(endpoint.address);
        }
        let mut stale = Vec::new();
        for (node, device) in self.by_node.iter_mut().filter(|(_, it)| it.renewed.is_some()) {
            let (mut routes, via) =
                (wanted.remove(node).unwrap_or_default(), router_address(*node));
            routes.insert(via);
            // Without its route, a packet takes the tunnel.
            routes.retain(|to| {
                device.routes.remove(to) || self.links.route_through(*to, device.index, via).is_ok()
            });
            let old = std::mem::replace(&mut device.routes, routes);
            stale.extend(old.into_iter().map(|to| (to, device.index, via)));
        }
        for (to, index, via) in stale {
            self.links.unroute(to, index, via);
        }
    }
}

impl Device {
    fn renew(&mut self, links: &mut Links, own: Ipv4Addr, now: BootTime) {
        let is_up = self.liveness.update(now);
        if self.renewed.is_some_and(|at| !is_up || now >= at + ROUTES_CERTAIN_FOR) {
            links.withdraw_address(self.index, own);
            self.renewed = None;
            self.routes.clear();
        }
        if is_up && self.renewed.is_none_or(|at| now >= at + RENEW_AFTER) {
            let renewed = links.lease_address(self.index, own, LIFETIME_SECONDS).and_then(|()| {
                links.set_neighbour(self.index, router_address(self.peer.node), self.peer.mac.0)
            });
            self.renewed = renewed.ok().map(|()| now).or(self.renewed);
        }
    }
}

fn request_address(node: StoreId) -> SocketAddrV4 {
    SocketAddrV4::new(router_address(node), REQUEST_PORT)
}

/// Accepted connections inherit these options.
fn request_socket(router: &Namespace) -> io::Result<Socket> {
    let socket = router.enter(|| Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None))?;
    socket.set_tcp_keepalive(&KEEPALIVE)?;
    socket.set_tcp_nodelay(true).map(|()| socket)
}

/// What the node's kernel knows of the MTU on the way to a peer. Nothing is sent.
fn path_mtu(own: IpAddr, peer: IpAddr) -> io::Result<u32> {
    let socket = UdpSocket::bind(SocketAddr::new(own, 0))
        .map_err(|error| io::Error::other(format!("cannot send from {own}: {error}")))?;
    socket.connect(SocketAddr::new(peer, PORT))?;
    Ok(if peer.is_ipv4() { sockopt::ip_mtu(&socket) } else { sockopt::ipv6_mtu(&socket) }?)
}
