//! The byte streams of clients and peers.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

/// A connection with a client or a peer.
pub(crate) trait Wire: AsyncRead + AsyncWrite + Unpin {
    /// The socket, if nothing lies between.
    fn socket(&self) -> Option<&TcpStream> {
        None
    }

    /// Writes as many of these bytes as there is room for, and takes them off the front.
    fn poll_write_bytes(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &mut Bytes,
    ) -> Poll<io::Result<()>> {
        poll_copy(self, cx, bytes)
    }
}

impl Wire for TcpStream {
    fn socket(&self) -> Option<&TcpStream> {
        Some(self)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Wire for TlsStream<S> {}

impl Wire for Box<dyn Stream> {
    fn socket(&self) -> Option<&TcpStream> {
        self.tcp_socket()
    }

    fn poll_write_bytes(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &mut Bytes,
    ) -> Poll<io::Result<()>> {
        (**self).poll_write_bytes(cx, bytes)
    }
}

/// The same for what takes no bytes but copies.
pub(crate) fn poll_copy<W: AsyncWrite + Unpin + ?Sized>(
    mut to: &mut W,
    cx: &mut Context<'_>,
    bytes: &mut Bytes,
) -> Poll<io::Result<()>> {
    match ready!(Pin::new(&mut to).poll_write(cx, bytes))? {
        0 if !bytes.is_empty() => Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
        written => {
            bytes.advance(written);
            Poll::Ready(Ok(()))
        }
    }
}

/// A stream of bytes both ways. Dropped, it ends as if all had been said.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {
    /// Breaks off: the peer's next read fails.
    fn abort(&mut self);

    /// The socket, if the stream passes its bytes on unchanged. The kernel can then copy them.
    fn tcp_socket(&self) -> Option<&TcpStream> {
        None
    }

    /// Writes as many of these bytes as there is room for, and takes them off the front. One that can keep them need
    /// not copy them.
    fn poll_write_bytes(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &mut Bytes,
    ) -> Poll<io::Result<()>> {
        poll_copy(self, cx, bytes)
    }
}
