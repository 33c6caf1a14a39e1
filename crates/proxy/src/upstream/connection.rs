//! One HTTP connection to a backend or to a peer's proxy. It has no task: its user polls it. It
//! never retries, and reports whether any part of a request was written.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Incoming};
use hyper::client::conn::{TrySendError, http1, http2};
use hyper::rt::Executor;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::either::Either;
use tokio_util::task::TaskTracker;

use crate::io::deadlines::{Expired, Watch};
use crate::io::stream::Stream;
use crate::upstream::loading::WatchedStream;
use crate::upstream::pool::{OpenSlot, Route};
use crate::upstream::request_body::RequestBody;

/// What polls a connection: its own task for HTTP/1.1, and as well what HTTP/2 starts behind the scenes.
enum Driver {
    Plain(Box<http1::Connection<TokioIo<UpstreamIo>, RequestBody>>),
    Calls(Box<http2::Connection<TokioIo<UpstreamIo>, RequestBody, Behind>>),
}

type Answered = Result<Response<Incoming>, TrySendError<Request<RequestBody>>>;

/// What takes requests for it.
enum Sender {
    Plain(http1::SendRequest<RequestBody>),
    Calls(http2::SendRequest<RequestBody>),
}

/// Where HTTP/2 works behind the scenes.
#[derive(Clone)]
struct Behind(TaskTracker);

impl<F: Future<Output: Send> + Send + 'static> Executor<F> for Behind {
    fn execute(&self, work: F) {
        self.0.spawn(work);
    }
}

impl Future for Driver {
    type Output = hyper::Result<()>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<hyper::Result<()>> {
        match self.get_mut() {
            Self::Plain(connection) => Pin::new(&mut **connection).poll(cx),
            Self::Calls(connection) => Pin::new(&mut **connection).poll(cx),
        }
    }
}

impl Sender {
    fn is_ready(&self) -> bool {
        match self {
            Self::Plain(sender) => sender.is_ready(),
            Self::Calls(sender) => sender.is_ready(),
        }
    }

    #[expect(clippy::result_large_err, reason = "hyper returns the request that it could not send")]
    fn send(&mut self, request: Request<RequestBody>) -> impl Future<Output = Answered> + use<> {
        match self {
            Self::Plain(sender) => Either::Left(sender.try_send_request(request)),
            Self::Calls(sender) => Either::Right(sender.try_send_request(request)),
        }
    }
}

/// The bytes below an upstream connection.
pub(crate) enum UpstreamIo {
    Backend(TcpStream),
    /// To a backend that may still be loading.
    Watched(Box<WatchedStream>),
    Peer(Box<dyn Stream>),
}

/// One connection.
pub(crate) struct Upstream {
    sender: Sender,
    /// Gone once the connection is closed.
    driver: Option<Driver>,
    /// How long it may lie unused.
    pub(crate) idle_limit: Duration,
    pub(super) slot: OpenSlot,
}

/// Most bytes of a call's answer that wait for its client.
const CALL_WINDOW: u32 = 256 * 1024;
/// The same of one that comes from another node, maybe in another region.
const FAR_CALL_WINDOW: u32 = 1024 * 1024;

/// What became of a request.
pub(crate) enum Sent {
    /// The upstream answered.
    Response(Response<Incoming>, Upstream),
    /// The upstream answered 101: these are the bytes beneath, and what came after the answer.
    Switched(Response<Incoming>, UpstreamIo, Bytes),
    /// Nothing was written: here it is again.
    Unsent(Box<Request<RequestBody>>, hyper::Error),
    /// It may have been acted on.
    Failed(hyper::Error),
    /// It was sent, and the watch says that waiting is over.
    Expired(Expired),
    /// It was sent, and nothing is to be expected from there any more.
    Lost,
}

impl Upstream {
    /// Begins HTTP/1.1 on a fresh connection.
    pub(crate) async fn begin(
        io: UpstreamIo,
        idle_limit: Duration,
        slot: OpenSlot,
    ) -> Result<Self, hyper::Error> {
        let (sender, driver) = http1::Builder::new().handshake(TokioIo::new(io)).await?;
        let (sender, driver) = (Sender::Plain(sender), Driver::Plain(Box::new(driver)));
        Ok(Self { sender, driver: Some(driver), idle_limit, slot })
    }

    /// Begins HTTP/2 on a fresh connection, for the calls of gRPC, which need its trailers. It has one
    /// at a time all the same.
    pub(crate) async fn begin_calls(
        io: UpstreamIo,
        idle_limit: Duration,
        slot: OpenSlot,
        tasks: &TaskTracker,
    ) -> Result<Self, hyper::Error> {
        let window = if io.is_backend() { CALL_WINDOW } else { FAR_CALL_WINDOW };
        let mut builder = http2::Builder::new(Behind(tasks.clone()));
        // It is read as fast as it comes, and waits here for as long as the client does not take it.
        builder.initial_stream_window_size(window).initial_connection_window_size(window);
        let (sender, driver) = builder.handshake(TokioIo::new(io)).await?;
        let (sender, driver) = (Sender::Calls(sender), Driver::Calls(Box::new(driver)));
        Ok(Self { sender, driver: Some(driver), idle_limit, slot })
    }

    /// Whether it is for calls of gRPC.
    pub(crate) const fn is_for_calls(&self) -> bool {
        matches!(self.sender, Sender::Calls(_))
    }

    /// Lets the connection read and write what it can.
    pub(crate) fn drive(&mut self, cx: &mut Context<'_>) {
        if let Some(driver) = &mut self.driver
            && Pin::new(driver).poll(cx).is_ready()
        {
            self.driver = None;
        }
    }

    /// Whether another request can be sent.
    pub(crate) fn is_ready(&self) -> bool {
        self.driver.is_some() && self.sender.is_ready()
    }

    /// Notices whether the connection was closed while it lay unused.
    pub(crate) async fn is_alive(&mut self) -> bool {
        poll_fn(|cx| {
            self.drive(cx);
            Poll::Ready(self.is_ready())
        })
        .await
    }

    /// Puts the connection back, if it can serve another request.
    pub(crate) fn give_back(self, route: &Arc<Route>) {
        if self.is_ready() {
            route.pool().put(self);
        }
    }

    /// Sends a request and waits for the head of the response. Dropped midway, the connection is
    /// closed.
    pub(crate) async fn send(
        mut self,
        request: Request<RequestBody>,
        watch: &Watch,
        route: &Route,
    ) -> Sent {
        let mut answer = pin!(self.sender.send(request));
        let mut lost = pin!(route.until_lost());
        let mut driver = self.driver.take();
        let mut driver_done = false;
        let answered = poll_fn(|cx| {
            if let (Some(driver), false) = (&mut driver, driver_done) {
                driver_done = Pin::new(driver).poll(cx).is_ready();
            }
            match answer.as_mut().poll(cx) {
                Poll::Ready(answered) => return Poll::Ready(Ok(answered)),
                Poll::Pending if driver_done => {
                    // Dropping it hands back a request that it never began to write.
                    driver = None;
                    if let Poll::Ready(answered) = answer.as_mut().poll(cx) {
                        return Poll::Ready(Ok(answered));
                    }
                }
                Poll::Pending => {}
            }
            if lost.as_mut().poll(cx).is_ready() {
                // As above: what was not begun goes on to where the service is now.
                driver = None;
                return match answer.as_mut().poll(cx) {
                    Poll::Ready(Err(mut error)) => match error.take_message() {
                        Some(request) => {
                            Poll::Ready(Err(Sent::Unsent(Box::new(request), error.into_error())))
                        }
                        None => Poll::Ready(Err(Sent::Lost)),
                    },
                    Poll::Ready(answered) => Poll::Ready(Ok(answered)),
                    Poll::Pending => Poll::Ready(Err(Sent::Lost)),
                };
            }
            watch.expired().map_or(Poll::Pending, |what| Poll::Ready(Err(Sent::Expired(what))))
        })
        .await;
        let response = match answered {
            Err(without) => return without,
            Ok(Ok(response)) => response,
            Ok(Err(mut error)) => {
                return match error.take_message() {
                    Some(request) => Sent::Unsent(Box::new(request), error.into_error()),
                    None => Sent::Failed(error.into_error()),
                };
            }
        };
        match driver {
            Some(Driver::Plain(driver)) if response.status() == StatusCode::SWITCHING_PROTOCOLS => {
                let parts = driver.into_parts();
                Sent::Switched(response, parts.io.into_inner(), parts.read_buf)
            }
            driver => {
                self.driver = driver.filter(|_| !driver_done);
                if response.body().is_end_stream() {
                    self.is_alive().await;
                }
                Sent::Response(response, self)
            }
        }
    }
}

impl std::fmt::Debug for Upstream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Upstream").field("open", &self.driver.is_some()).finish_non_exhaustive()
    }
}

impl UpstreamIo {
    pub(crate) const fn is_backend(&self) -> bool {
        !matches!(self, Self::Peer(_))
    }

    /// A plain socket in place of a watched one, unless HTTP is written next.
    pub(crate) fn unwatched(self, next: &[u8]) -> Self {
        let Self::Watched(mut stream) = self else { return self };
        stream.take_socket(next).map_or(Self::Watched(stream), Self::Backend)
    }

    /// The socket, if it is one.
    pub(crate) fn socket(&self) -> Option<&TcpStream> {
        match self {
            Self::Backend(stream) => Some(stream),
            Self::Watched(stream) => stream.socket(),
            Self::Peer(stream) => stream.tcp_socket(),
        }
    }

    /// The socket, if it leads to a local instance and its bytes pass unchanged.
    pub(crate) fn local_socket(&mut self) -> Option<&mut TcpStream> {
        match self {
            Self::Backend(stream) => Some(stream),
            Self::Watched(stream) => stream.unwatched_socket(),
            Self::Peer(_) => None,
        }
    }

    /// Breaks off, so that what was said before is not taken for all.
    pub(crate) fn abort(&mut self) {
        if let Self::Peer(stream) = self {
            stream.abort();
        } else if let Some(Err(error)) = self.socket().map(TcpStream::set_zero_linger) {
            tracing::debug!(%error, "cannot reset a connection; it will close normally");
        }
    }
}

impl AsyncRead for UpstreamIo {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Backend(stream) => Pin::new(stream).poll_read(cx, buffer),
            Self::Watched(stream) => Pin::new(stream).poll_read(cx, buffer),
            Self::Peer(stream) => Pin::new(stream).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for UpstreamIo {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Backend(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Watched(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Peer(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Backend(stream) => Pin::new(stream).poll_write_vectored(cx, pieces),
            Self::Watched(stream) => Pin::new(stream).poll_write_vectored(cx, pieces),
            Self::Peer(stream) => Pin::new(stream).poll_write_vectored(cx, pieces),
        }
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Backend(stream) => stream.is_write_vectored(),
            Self::Watched(stream) => stream.is_write_vectored(),
            Self::Peer(stream) => stream.is_write_vectored(),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Backend(stream) => Pin::new(stream).poll_flush(cx),
            Self::Watched(stream) => Pin::new(stream).poll_flush(cx),
            Self::Peer(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Backend(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Watched(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Peer(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}
