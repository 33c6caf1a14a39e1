//! Serves one HTTP/1.1 connection within its deadlines: by the fast path as long as that applies,
//! then by hyper.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use flocker_base::sync::locked;
use hyper::body::{Body, Incoming};
use hyper::server::conn::http1::{Builder, Connection};
use hyper::service::{HttpService, service_fn};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio_util::sync::CancellationToken;

use crate::codec::http_headers::Origin;
use crate::context::Shared;
use crate::http::fast_path::{self, Outcome};
use crate::http::session::Session;
use crate::io::deadlines::{Check, Watch};
use crate::io::lazy_poll::LazyPoll;
use crate::io::linger::linger;
use crate::io::rewind::Rewind;
use crate::io::stream::Wire;
use crate::tunnel;

const LATE: &[u8] = b"HTTP/1.1 408 Request Timeout\r\ncontent-type: text/plain\r\n\
    connection: close\r\ncontent-length: 49\r\n\r\n\
    flocker: timed out reading the request headers.\r\n";

/// Of what a peer says first, so much is read at once.
pub(crate) const FIRST_BYTES: usize = 4096;
/// Time to hand a parting word to a client.
pub(crate) const PARTING: Duration = Duration::from_secs(1);

/// Serves HTTP/1.1: one request after the other, by the short way as long as that will do.
pub(crate) async fn serve_one<S>(
    shared: Arc<Shared>,
    origin: Origin,
    stream: S,
    shutdown: &CancellationToken,
) where
    S: Wire + Send + 'static,
{
    serve_session(Arc::new(Session::new(shared, origin)), stream, shutdown).await;
}

/// The same for a connection that has its session.
pub(crate) async fn serve_session<S>(
    session: Arc<Session>,
    mut stream: S,
    shutdown: &CancellationToken,
) where
    S: Wire + Send + 'static,
{
    let ending = AtomicBool::new(false);
    let outcome = {
        let serving = pin!(fast_path::serve(&session, &mut stream, &ending));
        let mut short = FastPath { serving, ending: &ending };
        watched(&mut short, &session.context.watch, shutdown).await
    };
    match outcome {
        // Few need it, and every connection would be as large.
        Ok(Outcome::Long(said)) => {
            Box::pin(serve_any(session, Rewind::new(said, stream), shutdown)).await;
        }
        Ok(Outcome::Over) => {}
        Err(late) => {
            tracing::debug!(?late, from = session.origin.shown(), "connection closed");
        }
    }
}

/// The same for whatever HTTP/1.1 has.
async fn serve_any<S>(session: Arc<Session>, stream: S, shutdown: &CancellationToken)
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let config = Arc::clone(&session.shared.config);
    let watch = Arc::clone(&session.context.watch);
    let handler = Arc::clone(&session);
    let service = service_fn(move |request| Arc::clone(&handler).exchange(request));
    let io = TokioIo::new(Watched { io: stream, watch: Arc::clone(&watch) });
    let mut connection = Builder::new()
        .header_read_timeout(None)
        .max_header_size(config.max_header_bytes)
        .serve_connection(io, service);
    let ended = watched(&mut connection, &watch, shutdown).await;
    let parts = connection.into_parts();
    let client = parts.io.into_inner().io;
    let tunnel = locked(&session.tunnel).take().map(|boxed| *boxed);
    match (ended, tunnel) {
        (Ok(Ok(())), Some(tunnel)) if matches!(tunnel.kind, tunnel::Kind::ForPeer(_)) => {
            let client = Rewind::new(parts.read_buf, client);
            tunnel::resumable::serve_peer(client, tunnel, shutdown).await;
        }
        (Ok(Ok(())), Some(tunnel)) => {
            tunnel::run(client, parts.read_buf, tunnel, config.tunnel_idle, shutdown).await;
        }
        (Ok(Ok(())), None) if !session.origin.is_peer() => {
            shutdown.run_until_cancelled(linger(client)).await;
        }
        (Ok(Ok(())), None) => {}
        (Ok(Err(error)), _) => {
            tracing::debug!(%error, from = session.origin.shown(), "connection failed");
        }
        (Err(Check::Head), _) if !parts.read_buf.is_empty() => part(client).await,
        (Err(late), _) => {
            tracing::debug!(?late, from = session.origin.shown(), "connection closed");
        }
    }
}

/// Runs a connection to its end, or until its deadlines say that it is to be closed.
async fn watched<C: Future + Graceful + Unpin>(
    connection: &mut C,
    watch: &Watch,
    shutdown: &CancellationToken,
) -> Result<C::Output, Check> {
    let mut look = pin!(tokio::time::sleep(watch.first_check()));
    let mut ending = pin!(shutdown.cancelled());
    let mut is_ending = false;
    loop {
        let told = pin!(async {
            tokio::select! {
                () = &mut look => false,
                () = &mut ending, if !is_ending => true,
            }
        });
        is_ending |= tokio::select! {
            biased;
            ended = &mut *connection => return Ok(ended),
            is_end = LazyPoll::new(told) => {
                if is_end {
                    connection.finish_soon();
                }
                is_end
            }
        };
        match watch.check() {
            Check::Later(pause) => look.set(tokio::time::sleep(pause)),
            // The next poll of the connection finds what it was told.
            Check::Tell => look.set(tokio::time::sleep(Duration::from_millis(1))),
            late @ (Check::Idle | Check::Head | Check::Cut) => return Err(late),
        }
    }
}

/// A connection that can be asked to take no further request.
trait Graceful {
    fn finish_soon(&mut self);
}

impl<I, B, S> Graceful for Connection<I, S>
where
    S: HttpService<Incoming, ResBody = B>,
    S::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    I: hyper::rt::Read + hyper::rt::Write + Unpin,
    B: Body + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    fn finish_soon(&mut self) {
        Pin::new(self).graceful_shutdown();
    }
}

/// A connection that takes the short way.
struct FastPath<'a, F> {
    serving: Pin<&'a mut F>,
    ending: &'a AtomicBool,
}

impl<F: Future> Future for FastPath<'_, F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        self.serving.as_mut().poll(cx)
    }
}

impl<F> Graceful for FastPath<'_, F> {
    fn finish_soon(&mut self) {
        self.ending.store(true, Relaxed);
    }
}

/// Tells a client that its request head came too slowly.
async fn part<S: AsyncWrite + Unpin>(mut client: S) {
    let word = async {
        client.write_all(LATE).await?;
        client.shutdown().await
    };
    if !matches!(tokio::time::timeout(PARTING, word).await, Ok(Ok(()))) {
        tracing::debug!("cannot send 408 to a slow client");
    }
}

/// A client's stream that notes for the watch when something comes and when it takes nothing.
struct Watched<S> {
    io: S,
    watch: Arc<Watch>,
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.io).poll_read(cx, buffer);
        if buffer.filled().len() > before {
            self.watch.received();
        }
        polled
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.io).poll_write(cx, bytes);
        self.watch.write_blocked(polled.is_pending());
        polled
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.io).poll_write_vectored(cx, pieces);
        self.watch.write_blocked(polled.is_pending());
        polled
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
