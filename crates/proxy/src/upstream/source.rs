//! Connects to an instance from its client's address, as if Docker had published the port.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;

use flocker_base::ServiceId;
use nix::sys::socket::{setsockopt, sockopt};
use rustix::net::{AddressFamily, SocketFlags, SocketType as Type};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};

/// Which services see the addresses of the clients of their published ports. It needs `CAP_NET_ADMIN`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Transparency {
    /// The services whose replies to any address pass through this node.
    pub services: HashSet<ServiceId>,
    /// The `SO_MARK` of these sockets. The caller's rules must deliver their replies locally.
    pub mark: u32,
    /// Whether every peer accepts a client's address with a UDP flow.
    pub over_udp_streams: bool,
}

/// A foreign address to connect from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Source {
    ip: Ipv4Addr,
    mark: u32,
}

impl Transparency {
    /// As under Docker, a client on loopback or IPv6 appears as the bridge's gateway.
    pub(crate) fn source(&self, service: ServiceId, client: Option<IpAddr>) -> Option<Source> {
        let IpAddr::V4(ip) = client?.to_canonical() else { return None };
        let is_routable =
            !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() || ip.is_broadcast());
        (is_routable && self.services.contains(&service)).then_some(Source { ip, mark: self.mark })
    }
}

impl Source {
    /// An instance answers its neighbours on the bridge directly. Docker's bridges are /16 or smaller,
    /// so any other reply comes back here.
    fn reaches(self, to: SocketAddr) -> bool {
        matches!(to.ip(), IpAddr::V4(to) if !to.is_loopback() && to.octets()[..2] != self.ip.octets()[..2])
    }

    fn socket(self, kind: Type) -> io::Result<OwnedFd> {
        let socket = rustix::net::socket_with(
            AddressFamily::INET,
            kind,
            SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
            None,
        )?;
        setsockopt(&socket, sockopt::IpTransparent, &true)?;
        setsockopt(&socket, sockopt::Mark, &self.mark)?;
        // A port that `bind` chooses is lost to every other connection of the node.
        setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
        rustix::net::bind(&socket, &SocketAddr::from((self.ip, 0)))?;
        Ok(socket)
    }
}

pub(crate) async fn connect(from: Option<Source>, to: SocketAddr) -> io::Result<TcpStream> {
    match from.filter(|source| source.reaches(to)) {
        Some(source) => {
            TcpSocket::from_std_stream(source.socket(Type::STREAM)?.into()).connect(to).await
        }
        None => TcpStream::connect(to).await,
    }
}

pub(crate) async fn connect_udp(from: Option<Source>, to: SocketAddr) -> io::Result<UdpSocket> {
    let socket = match from.filter(|source| source.reaches(to)) {
        Some(source) => UdpSocket::from_std(source.socket(Type::DGRAM)?.into())?,
        None if to.is_ipv4() => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?,
        None => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).await?,
    };
    socket.connect(to).await.map(|()| socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_address_whose_replies_return_is_used() {
        let [listed, other] = [1, 2].map(|byte| ServiceId::from_bytes([byte; 16]));
        let transparency = Transparency { services: [listed].into(), ..Transparency::default() };
        let is_used = |service, client: &str| {
            let source = transparency.source(service, client.parse().ok());
            source.is_some_and(|source| source.reaches(([172, 17, 0, 2], 80).into()))
        };
        assert!(
            is_used(listed, "192.0.2.1")
                && is_used(listed, "::ffff:192.0.2.1")
                && !is_used(other, "192.0.2.1")
        );
        for client in ["127.0.0.1", "2001:db8::1", "172.17.0.3", "0.0.0.0"] {
            assert!(!is_used(listed, client), "{client}");
        }
    }
}
