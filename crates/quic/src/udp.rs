//! quinn's UDP socket, with fewer wake-ups and system calls than its own for tokio.
//!
//! A socket that is registered for writing wakes its runtime after every send, so this one is registered for that only
//! while it is full. It also does not read again after a read that emptied it.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, ready};

use quinn::udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

#[derive(Debug)]
pub(crate) struct Udp {
    socket: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// Only a hint: a sender that misses it fails again, and sets it again.
    is_full: AtomicBool,
}

impl Udp {
    pub(crate) fn new(socket: UdpSocket) -> io::Result<Self> {
        let state = UdpSocketState::new((&socket).into())?;
        let socket = register(socket, Interest::READABLE)?;
        Ok(Self { socket, state, is_full: AtomicBool::new(false) })
    }
}

impl AsyncUdpSocket for Udp {
    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        // Its only error is `WouldBlock`.
        let sent = self.state.send(self.socket.get_ref().into(), transmit);
        sent.inspect_err(|_| self.is_full.store(true, Relaxed))
    }

    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Writable { udp: self, duplicate: None })
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut readable = ready!(self.socket.poll_read_ready(cx))?;
            match self.state.recv(self.socket.get_ref().into(), buffers, meta) {
                Ok(count) => {
                    if count < buffers.len().min(BATCH_SIZE) {
                        readable.clear_ready();
                    }
                    return Poll::Ready(Ok(count));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => readable.clear_ready(),
                // It concerns one datagram, and must not end the endpoint.
                Err(_) => {}
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.get_ref().local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }
}

/// One task's wait for room in the socket.
#[derive(Debug)]
struct Writable {
    udp: Arc<Udp>,
    /// A descriptor can be registered only once.
    duplicate: Option<AsyncFd<UdpSocket>>,
}

impl UdpPoller for Writable {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { udp, duplicate } = self.get_mut();
        if duplicate.is_none() && udp.is_full.swap(false, Relaxed) {
            let socket = udp.socket.get_ref().try_clone();
            *duplicate = socket.and_then(|socket| register(socket, Interest::WRITABLE)).ok();
            if duplicate.is_none() {
                // A lack of descriptors must not end the connection: the task yields and sends again.
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
        if let Some(socket) = duplicate {
            ready!(socket.poll_write_ready(cx))?.retain_ready();
            *duplicate = None;
        }
        Poll::Ready(Ok(()))
    }
}

#[expect(unsafe_code, reason = "tokio has no safe way to register a descriptor")]
fn register(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    // SAFETY: the result owns the socket, which is never replaced.
    Ok(unsafe { AsyncFd::register_with_interest(socket, interest) }?)
}

#[cfg(test)]
mod tests;
