//! Opens connections to local instances, from their clients' addresses where the node's network allows it.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::{Arc, OnceLock};

use async_trait::async_trait;
use tokio::net::{TcpSocket, TcpStream, UdpSocket};

use super::splice::Diverting;

/// The network of a node's containers.
pub trait BackendNetwork: Send + Sync {
    /// A non-blocking socket for an instance, and the address to connect it to. The instance is to see
    /// `client` as its peer. `None` if the instance is not in this network.
    fn socket(
        &self,
        instance: IpAddr,
        client: Option<Ipv4Addr>,
        is_stream: bool,
    ) -> Option<io::Result<(OwnedFd, IpAddr)>>;

    /// Whether every node accepts a client's address with a UDP flow.
    fn forwards_udp_clients(&self) -> bool;

    /// Prepares to splice a client's socket and its server's. `None` if the kernel cannot carry what they do.
    fn divert(&self, _sockets: [&TcpStream; 2]) -> Option<Diverting> {
        None
    }
}

/// Learns of each connection to a local instance before anything is sent on it.
#[async_trait]
pub trait Admission: Send + Sync {
    /// Returns once a client may use the instance at this address. It must be cancel safe.
    async fn admit(&self, backend: SocketAddr);
}

/// Containers have only IPv4. An IPv6 client must not pass for a private one, so its /64 is hashed into the
/// reserved 240.0.0.0/5.
pub(crate) fn as_ipv4(client: IpAddr) -> Ipv4Addr {
    match client.to_canonical() {
        IpAddr::V4(client) => client,
        IpAddr::V6(client) if client.is_loopback() => Ipv4Addr::LOCALHOST,
        IpAddr::V6(client) => {
            let hash = client.octets()[..8].iter().fold(0x811c_9dc5_u32, |hash, byte| {
                (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193)
            });
            (0xf000_0000 | (hash >> 5)).into()
        }
    }
}

#[derive(Clone, Default)]
pub(crate) struct Connector {
    pub(crate) network: Arc<OnceLock<Arc<dyn BackendNetwork>>>,
    pub(crate) admission: Arc<OnceLock<Arc<dyn Admission>>>,
}

impl Connector {
    async fn admit(&self, to: SocketAddr) {
        if let Some(admission) = self.admission.get() {
            admission.admit(to).await;
        }
    }

    pub(crate) async fn tcp(
        &self,
        client: Option<IpAddr>,
        to: SocketAddr,
    ) -> io::Result<TcpStream> {
        let stream = match self
            .network
            .get()
            .and_then(|it| it.socket(to.ip(), client.map(as_ipv4), true))
            .transpose()?
        {
            Some((socket, ip)) => {
                TcpSocket::from_std_stream(socket.into()).connect((ip, to.port()).into()).await?
            }
            None => TcpStream::connect(to).await?,
        };
        // Only now, because an instance that refuses a connection has served nobody.
        self.admit(to).await;
        Ok(stream)
    }

    pub(crate) async fn udp(
        &self,
        client: Option<IpAddr>,
        to: SocketAddr,
    ) -> io::Result<UdpSocket> {
        self.admit(to).await;
        let (socket, ip) = match self
            .network
            .get()
            .and_then(|it| it.socket(to.ip(), client.map(as_ipv4), false))
            .transpose()?
        {
            Some((socket, ip)) => (UdpSocket::from_std(socket.into())?, ip),
            None if to.is_ipv4() => (UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?, to.ip()),
            None => (UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?, to.ip()),
        };
        socket.connect((ip, to.port())).await.map(|()| socket)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;

    #[derive(Default)]
    struct Clients(AtomicUsize);

    #[async_trait]
    impl Admission for Clients {
        async fn admit(&self, _backend: SocketAddr) {
            self.0.fetch_add(1, Relaxed);
        }
    }

    #[tokio::test]
    async fn only_an_accepted_connection_counts_as_a_client() {
        let clients = Arc::new(Clients::default());
        let connector = Connector::default();
        let admission: Arc<dyn Admission> = clients.clone();
        connector.admission.get_or_init(|| admission);
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).expect("binds");
        let address = socket.local_addr().expect("an address");
        connector.tcp(None, address).await.expect_err("it does not listen yet");
        assert_eq!(clients.0.load(Relaxed), 0);

        let _listener = socket.listen(1).expect("listens");
        connector.tcp(None, address).await.expect("connects");
        assert_eq!(clients.0.load(Relaxed), 1);
    }

    #[test]
    fn an_ipv6_client_is_neither_private_nor_another_network() {
        let seen = |client: &str| as_ipv4(client.parse().expect("an address"));
        assert_eq!(seen("::ffff:192.0.2.1"), seen("192.0.2.1"));
        assert_eq!(seen("2001:db8::1").octets()[0] & 0xf8, 240);
        assert_eq!(seen("2001:db8::1"), seen("2001:db8::2"));
        assert_ne!(seen("2001:db8::1"), seen("2001:db8:0:1::1"));
    }
}
