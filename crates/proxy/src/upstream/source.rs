//! Opens connections to local instances, from their clients' addresses where the node's network allows it.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};

use tokio::net::{TcpSocket, TcpStream, UdpSocket};

/// The network of a node's containers.
pub trait BackendNetwork: Send + Sync {
    /// A non-blocking socket for an instance, and the address to connect it to. The instance is to see
    /// `client` as its peer. `None` if the instance is not in this network.
    fn socket(
        &self,
        instance: IpAddr,
        client: Option<IpAddr>,
        is_stream: bool,
    ) -> Option<io::Result<(OwnedFd, IpAddr)>>;

    /// Whether every node accepts a client's address with a UDP flow.
    fn forwards_udp_clients(&self) -> bool;
}

#[derive(Clone, Default)]
pub(crate) struct Connector(pub(crate) Arc<OnceLock<Arc<dyn BackendNetwork>>>);

impl Connector {
    pub(crate) async fn tcp(
        &self,
        client: Option<IpAddr>,
        to: SocketAddr,
    ) -> io::Result<TcpStream> {
        match self.0.get().and_then(|it| it.socket(to.ip(), client, true)).transpose()? {
            Some((socket, ip)) => {
                TcpSocket::from_std_stream(socket.into()).connect((ip, to.port()).into()).await
            }
            None => TcpStream::connect(to).await,
        }
    }

    pub(crate) async fn udp(
        &self,
        client: Option<IpAddr>,
        to: SocketAddr,
    ) -> io::Result<UdpSocket> {
        let (socket, ip) =
            match self.0.get().and_then(|it| it.socket(to.ip(), client, false)).transpose()? {
                Some((socket, ip)) => (UdpSocket::from_std(socket.into())?, ip),
                None if to.is_ipv4() => {
                    (UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?, to.ip())
                }
                None => (UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?, to.ip()),
            };
        socket.connect((ip, to.port())).await.map(|()| socket)
    }
}
