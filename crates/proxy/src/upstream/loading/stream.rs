//! A connection to a watched port. Its user writes and reads as on any other, and never sees a 503 after which its
//! first request was sent again. Other protocols, and all later requests, pass unchanged.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use super::Target;
use crate::codec::http_start::{Kind, is_request};

/// One task has to poll both directions, because either drives the delivery.
pub(crate) struct WatchedStream {
    /// Absent during the delivery, and after its failure.
    socket: Option<TcpStream>,
    /// Present until all that is kept of the first request has come.
    target: Option<Target>,
    request: Vec<u8>,
    delivery: Option<BoxFuture<'static, io::Result<TcpStream>>>,
}

impl WatchedStream {
    pub(in crate::upstream) const fn new(socket: TcpStream, target: Target) -> Self {
        Self { socket: Some(socket), target: Some(target), request: Vec::new(), delivery: None }
    }

    pub(crate) const fn socket(&self) -> Option<&TcpStream> {
        self.socket.as_ref()
    }

    /// The socket, if nothing is left to watch.
    pub(crate) fn unwatched_socket(&mut self) -> Option<&mut TcpStream> {
        self.socket.as_mut().filter(|_| self.target.is_none())
    }

    /// Gives up the socket if nothing is left to watch, given the bytes that are written next.
    pub(crate) fn take_socket(&mut self, next: &[u8]) -> Option<TcpStream> {
        self.recognize(next);
        self.socket.take_if(|_| self.target.is_none())
    }

    /// Ends the watch if the connection begins with anything but an HTTP/1 request.
    fn recognize(&mut self, next: &[u8]) {
        if let Some(target) = self.target.take_if(|_| self.request.is_empty() && !is_request(next))
        {
            target.port.note_unread(None);
        }
    }

    fn poll_socket(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<Pin<&mut TcpStream>>> {
        if let Some(delivery) = &mut self.delivery {
            let delivered = ready!(delivery.as_mut().poll(cx));
            self.delivery = None;
            self.socket = Some(delivered?);
        }
        Poll::Ready(
            self.socket.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into()),
        )
    }
}

impl AsyncRead for WatchedStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.get_mut().poll_socket(cx))?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for WatchedStream {
    /// Takes what is kept of the first request at once. The rest waits for the end of the delivery.
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        this.recognize(bytes);
        if this.target.is_none() {
            return ready!(this.poll_socket(cx))?.poll_write(cx, bytes);
        }
        let before = this.request.len();
        this.request.extend_from_slice(bytes);
        let Some((kind, length)) = Kind::of(&this.request) else {
            return Poll::Ready(Ok(bytes.len()));
        };
        this.request.truncate(length);
        if let Some((target, socket)) = this.target.take().zip(this.socket.take()) {
            let request = std::mem::take(&mut this.request);
            this.delivery = Some(Box::pin(target.deliver(request, kind, socket)));
            // A reader that waits for the socket has to poll the delivery instead.
            cx.waker().wake_by_ref();
        }
        Poll::Ready(Ok(length - before))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.get_mut().poll_socket(cx))?.poll_shutdown(cx)
    }
}
