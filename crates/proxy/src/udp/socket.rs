//! A listening UDP socket. It replies from the address that the client sent to, also if it is bound to
//! all addresses.

use std::cell::RefCell;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;

use bytes::Bytes;
use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use tokio::io::Interest;
use tokio::net::UdpSocket;

thread_local! {
    /// Holds any datagram. One for each socket would cost too much memory.
    pub(super) static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; 1 << 16]);
}

/// Where a datagram came from, and where it arrived.
#[derive(Clone, Copy, Debug)]
pub(super) struct Addresses {
    pub(super) client: SocketAddr,
    pub(super) local: SocketAddr,
}

pub(super) struct Listener {
    socket: UdpSocket,
    state: UdpSocketState,
    bound: SocketAddr,
}

impl Listener {
    pub(super) fn new(socket: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?;
        // That forbids fragmentation, which replies may need.
        set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::WANT)?;
        Ok(Self { bound: socket.local_addr()?, socket, state })
    }

    /// The next datagrams of one client; the kernel may deliver several at once. Cancel safe.
    pub(super) async fn receive(&self) -> io::Result<(Addresses, Vec<Bytes>)> {
        let read = |buffer: &mut Vec<u8>| {
            let mut meta = [RecvMeta::default()];
            self.state.recv((&self.socket).into(), &mut [IoSliceMut::new(buffer)], &mut meta)?;
            let [RecvMeta { addr, len, stride, dst_ip, .. }] = meta;
            let local = SocketAddr::new(dst_ip.unwrap_or(self.bound.ip()), self.bound.port());
            let datagrams = match len {
                0 => vec![Bytes::new()],
                _ => buffer[..len].chunks(stride.max(1)).map(Bytes::copy_from_slice).collect(),
            };
            Ok((Addresses { client: addr, local }, datagrams))
        };
        self.socket.async_io(Interest::READABLE, || BUFFER.with_borrow_mut(read)).await
    }

    pub(super) async fn reply(&self, Addresses { client, local }: Addresses, contents: &[u8]) {
        let src_ip = self.bound.ip().is_unspecified().then_some(local.ip());
        let transmit =
            Transmit { destination: client, ecn: None, contents, segment_size: None, src_ip };
        let send = || self.state.try_send((&self.socket).into(), &transmit);
        if let Err(error) = self.socket.async_io(Interest::WRITABLE, send).await {
            tracing::debug!(%error, %client, "dropped a reply");
        }
    }
}
