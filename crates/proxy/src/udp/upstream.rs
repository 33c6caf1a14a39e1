//! The far side of a flow: a socket to a local instance, or a stream to the instance's node.
//!
//! A stream begins with the service's id (16 bytes) and the port (2 bytes). Each datagram follows its
//! length (2 bytes), in both directions. Numbers are big-endian. Port 0 is followed by the client's IPv4
//! address and the real port.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use bytes::Bytes;
use flocker_base::ServiceId;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use super::socket::BUFFER;
use crate::context::Shared;
use crate::io::stream::Stream;
use crate::routing::table::Place;
use crate::service::Service;
use crate::upstream::pool::Route;
use crate::upstream::source;

pub(super) struct Upstream {
    pub(super) sender: Sender,
    pub(super) receiver: Receiver,
    pub(super) instance: Instance,
}

/// The instance that a flow leads to.
pub(super) struct Instance {
    service: Arc<Service>,
    pub(super) route: Arc<Route>,
}

impl Instance {
    /// Whether the routes still lead there.
    pub(super) fn is_current(&self) -> bool {
        self.service.gate.places().is_some_and(|places| places.to(self.route.place()).is_some())
    }
}

pub(super) enum Sender {
    Socket(Arc<UdpSocket>),
    Stream(WriteHalf<Box<dyn Stream>>),
}

pub(super) enum Receiver {
    Socket(Arc<UdpSocket>),
    Stream(ReadHalf<Box<dyn Stream>>),
}

impl Upstream {
    /// Connects to an instance. A peer's flow is not forwarded again.
    pub(super) async fn open(
        shared: &Shared,
        (id, port): (ServiceId, u16),
        client: Option<IpAddr>,
        from_peer: bool,
    ) -> io::Result<Self> {
        let nowhere = || io::Error::other("the service has no instance");
        let service = shared.service(id).filter(|it| it.is_apart()).ok_or_else(nowhere)?;
        let places = service.gate.places().ok_or_else(nowhere)?;
        let route = Arc::clone(places.next(from_peer, &[]).ok_or_else(nowhere)?);
        let (sender, receiver) = match route.place() {
            Place::Local { address, .. } => {
                let socket = Arc::new(
                    shared.context.connector.udp(client, (address.ip(), port).into()).await?,
                );
                if !shared.context.files.has_room_for_client(&*socket) {
                    return Err(io::Error::other("too many files are open"));
                }
                (Sender::Socket(Arc::clone(&socket)), Receiver::Socket(socket))
            }
            Place::Remote { node } if !from_peer => {
                let mut header = id.as_bytes().to_vec();
                if let Some(client) = client.map(source::as_ipv4)
                    && shared
                        .context
                        .connector
                        .network
                        .get()
                        .is_some_and(|it| it.forwards_udp_clients())
                {
                    header.extend([0, 0].into_iter().chain(client.octets()));
                }
                header.extend(port.to_be_bytes());
                let opening = async {
                    let mut stream = shared.context.dial.open_udp(node).await?;
                    stream.write_all(&header).await?;
                    Ok::<_, io::Error>(stream)
                };
                split(timeout(shared.config.dial_timeout, opening).await??)
            }
            Place::Remote { .. } | Place::Unknown | Place::Stopped => return Err(nowhere()),
        };
        Ok(Self { sender, receiver, instance: Instance { service, route } })
    }
}

fn split(stream: Box<dyn Stream>) -> (Sender, Receiver) {
    let (read, write) = tokio::io::split(stream);
    (Sender::Stream(write), Receiver::Stream(read))
}

impl Sender {
    pub(super) async fn send(&mut self, datagram: &[u8]) -> io::Result<()> {
        match self {
            Self::Socket(socket) => match socket.send(datagram).await {
                // The error is an earlier datagram's, and this one was not sent.
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                    socket.send(datagram).await.map(drop)
                }
                sent => sent.map(drop),
            },
            Self::Stream(stream) => {
                let length = u16::try_from(datagram.len()).map_err(io::Error::other)?;
                stream.write_all(&[&length.to_be_bytes()[..], datagram].concat()).await
            }
        }
    }
}

impl Receiver {
    /// The next datagram. Not cancel safe.
    pub(super) async fn receive(&mut self) -> io::Result<Bytes> {
        match self {
            Self::Socket(socket) => loop {
                socket.readable().await?;
                let read = |buffer: &mut Vec<u8>| {
                    socket.try_recv(buffer).map(|length| Bytes::copy_from_slice(&buffer[..length]))
                };
                match BUFFER.with_borrow_mut(read) {
                    Err(error)
                        if matches!(
                            error.kind(),
                            ErrorKind::WouldBlock | ErrorKind::ConnectionRefused
                        ) => {}
                    received => return received,
                }
            },
            Self::Stream(stream) => {
                let mut datagram = vec![0; stream.read_u16().await?.into()];
                stream.read_exact(&mut datagram).await?;
                Ok(datagram.into())
            }
        }
    }
}

/// Serves a flow that a peer forwards, until the peer ends it or the instance is gone.
pub(crate) async fn serve_forwarded(
    shared: &Shared,
    mut stream: Box<dyn Stream>,
) -> io::Result<()> {
    let header = async {
        let mut id = [0; 16];
        stream.read_exact(&mut id).await?;
        let (client, port) = match stream.read_u16().await? {
            0 => (Some(Ipv4Addr::from(stream.read_u32().await?).into()), stream.read_u16().await?),
            port => (None, port),
        };
        Ok::<_, io::Error>(((ServiceId::from_bytes(id), port), client))
    };
    let (target, client) = timeout(shared.config.header_timeout, header).await??;
    let Upstream { mut sender, mut receiver, instance } =
        Upstream::open(shared, target, client, true).await?;
    let (mut to_peer, mut from_peer) = split(stream);
    let requests = async {
        loop {
            let datagram = from_peer.receive().await?;
            if !instance.is_current() {
                return Ok(());
            }
            sender.send(&datagram).await?;
        }
    };
    let replies = async {
        loop {
            to_peer.send(&receiver.receive().await?).await?;
        }
    };
    tokio::select! {
        ended = requests => ended,
        ended = replies => ended,
        () = shared.context.closing.cancelled() => Ok(()),
    }
}
