//! A TCP connection with a peer on a trusted network, which ends as a QUIC stream does.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::Handle;

use super::linger::linger;
use super::stream::Stream;

/// Everything that was written is delivered after a drop, even if the peer has sent more than was read.
#[derive(Debug)]
pub(crate) struct PeerSocket(Option<TcpStream>);

impl PeerSocket {
    pub(crate) fn boxed(stream: TcpStream) -> Box<dyn Stream> {
        Box::new(Self(Some(stream)))
    }

    fn with<T>(
        self: Pin<&mut Self>,
        poll: impl FnOnce(Pin<&mut TcpStream>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        match &mut self.get_mut().0 {
            Some(stream) => poll(Pin::new(stream)),
            None => Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into())),
        }
    }
}

impl Stream for PeerSocket {
    fn abort(&mut self) {
        if let Some(Err(error)) = self.0.take().map(|stream| stream.set_zero_linger()) {
            tracing::debug!(%error, "cannot reset a connection; it will close normally");
        }
    }

    fn tcp_socket(&self) -> Option<&TcpStream> {
        self.0.as_ref()
    }
}

impl Drop for PeerSocket {
    fn drop(&mut self) {
        if let Some((stream, runtime)) = self.0.take().zip(Handle::try_current().ok()) {
            runtime.spawn(linger(stream));
        }
    }
}

impl AsyncRead for PeerSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_read(cx, buffer))
    }
}

impl AsyncWrite for PeerSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.with(|stream| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.with(|stream| stream.poll_write_vectored(cx, pieces))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.with(|stream| stream.poll_shutdown(cx))
    }
}
