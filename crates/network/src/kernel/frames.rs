//! Sends and receives Ethernet frames of a type of our own (packet(7)). They need no address or route, and pass no firewall.

use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::libc::{AF_PACKET, sockaddr_ll};
use nix::sys::socket::{LinkAddr, MsgFlags, SockaddrLike as _, recvfrom, sendto};
use socket2::{Domain, Protocol, Socket, Type};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::Namespace;

/// IEEE 802's first local experimental type.
const ETHER_TYPE: u16 = 0x88b5;

/// A socket for all interfaces of a namespace.
#[derive(Debug)]
pub(crate) struct Frames(AsyncFd<OwnedFd>);

impl Frames {
    pub(crate) fn open(namespace: &Namespace) -> io::Result<Self> {
        let protocol = Protocol::from(i32::from(ETHER_TYPE.to_be()));
        let open = || Socket::new(Domain::PACKET, Type::DGRAM.nonblocking(), Some(protocol));
        super::readable(namespace.enter(open)?.into()).map(Self)
    }

    #[expect(unsafe_code, reason = "nix has no other way to build a link-layer address")]
    pub(crate) fn send(&self, interface: u32, to: [u8; 6], payload: &[u8]) -> io::Result<()> {
        let mut raw = sockaddr_ll {
            sll_family: u16::try_from(AF_PACKET).map_err(io::Error::other)?,
            sll_protocol: ETHER_TYPE.to_be(),
            sll_ifindex: interface.cast_signed(),
            sll_hatype: 0,
            sll_pkttype: 0,
            sll_halen: 6,
            sll_addr: [0; 8],
        };
        raw.sll_addr[..6].copy_from_slice(&to);
        // SAFETY: the pointer leads to a whole `sockaddr_ll`, which is copied.
        let address = unsafe { LinkAddr::from_raw((&raw const raw).cast(), None) };
        let address = address.ok_or(io::ErrorKind::InvalidInput)?;
        sendto(self.0.as_raw_fd(), payload, &address, MsgFlags::MSG_DONTWAIT)?;
        Ok(())
    }

    /// The next frame's interface, and as much of its payload as fits. Cancel safe.
    pub(crate) async fn receive<'a>(&self, buffer: &'a mut [u8]) -> io::Result<(usize, &'a [u8])> {
        let read = |socket: &OwnedFd| Ok(recvfrom::<LinkAddr>(socket.as_raw_fd(), buffer)?);
        let (length, from) = self.0.async_io(Interest::READABLE, read).await?;
        Ok((from.map_or(0, |from| from.ifindex()), &buffer[..length]))
    }
}
