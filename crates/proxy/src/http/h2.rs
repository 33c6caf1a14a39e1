//! HTTP/2 connections. Each stream has its own session, deadlines and task, and passes the gate
//! like any other request.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::sync::locked;
use hyper::body::Incoming;
use hyper::header::CONNECTION;
use hyper::rt::Executor;
use hyper::server::conn::http2::Builder;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;

use crate::codec::http_headers::Origin;
use crate::context::Shared;
use crate::http::response_body::ResponseBody;
use crate::http::session::Session;
use crate::io::deadlines::{Check, Watch};
use crate::io::peek;

/// Requests of one connection at once.
const MAX_REQUESTS: u32 = 200;
/// Bytes that a client may send ahead of what is read, for one request and for all of a connection.
const REQUEST_WINDOW: u32 = 256 * 1024;
const CONNECTION_WINDOW: u32 = 1024 * 1024;
/// How a client begins that speaks HTTP/2 without having been asked (RFC 9113, section 3.4). No method of
/// HTTP/1.1 begins so.
pub(crate) const BEGINNING: [u8; 3] = *b"PRI";

/// What a client speaks on a port where it may be either.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Spoken {
    Http1,
    Http2,
    /// It went away, or said nothing.
    Nothing,
}

/// Looks at how a client begins. Nothing is taken from the socket.
pub(crate) async fn spoken(client: &TcpStream, within: Duration) -> Spoken {
    let mut said = [0; BEGINNING.len()];
    let found = peek::until(client, &mut said, |said| {
        Ok(match said {
            said if said == BEGINNING => Some(Spoken::Http2),
            said if BEGINNING.starts_with(said) => None,
            _ => Some(Spoken::Http1),
        })
    });
    match tokio::time::timeout(within, found).await {
        Ok(Ok(spoken)) => spoken,
        Ok(Err(_)) | Err(_) => Spoken::Nothing,
    }
}

/// Serves a connection until its client ends it, it lies unused for too long, or `shutdown`.
pub(crate) async fn serve<S>(
    shared: Arc<Shared>,
    origin: Origin,
    stream: S,
    shutdown: &CancellationToken,
) where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let from = origin.shown();
    let requests = Requests {
        shared: Arc::clone(&shared),
        origin,
        begun: Arc::default(),
        open: Arc::default(),
        cut: CancellationToken::new(),
    };
    // What is still at work when the connection ends is at work for nobody.
    let _cut = requests.cut.clone().drop_guard();
    let (config, answering) = (&shared.config, requests.clone());
    let headers = u32::try_from(config.max_header_bytes).unwrap_or(u32::MAX);
    let mut connection = pin!(
        Builder::new(requests.clone())
            .timer(TokioTimer::new())
            .max_concurrent_streams(MAX_REQUESTS)
            .max_header_list_size(headers)
            .initial_stream_window_size(REQUEST_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .keep_alive_interval(config.write_stall)
            .keep_alive_timeout(config.write_stall)
            .serve_connection(
                TokioIo::new(stream),
                service_fn(move |request| answering.answer(request)),
            )
    );
    let mut unused = pin!(tokio::time::sleep(config.header_timeout));
    let mut ending = false;
    loop {
        tokio::select! {
            biased;
            ended = &mut connection => {
                if let Err(error) = ended {
                    tracing::debug!(%error, from, "connection failed");
                }
                return;
            }
            () = shutdown.cancelled(), if !ending => {
                ending = true;
                connection.as_mut().graceful_shutdown();
            }
            () = &mut unused => {
                if requests.were_there_any() {
                    unused.set(tokio::time::sleep(config.idle_timeout));
                } else if ending {
                    return;
                } else {
                    ending = true;
                    connection.as_mut().graceful_shutdown();
                    unused.set(tokio::time::sleep(config.write_stall));
                }
            }
        }
    }
}

/// The requests of one connection.
#[derive(Clone)]
struct Requests {
    shared: Arc<Shared>,
    origin: Origin,
    /// The deadlines of the request that was taken just now and has no task yet.
    begun: Arc<Mutex<Option<Arc<Watch>>>>,
    open: Arc<Open>,
    cut: CancellationToken,
}

/// How many requests are open, and how many have ended since somebody looked.
#[derive(Debug, Default)]
struct Open {
    now: AtomicUsize,
    ended: AtomicUsize,
}

/// Counts a request while it is open.
struct OpenRequest(Arc<Open>);

impl Drop for OpenRequest {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Relaxed);
        self.0.now.fetch_sub(1, Relaxed);
    }
}

impl Requests {
    /// Takes a request. The connection hands what comes of it to [`Executor::execute`] at once.
    fn answer(
        &self,
        request: Request<Incoming>,
    ) -> impl Future<Output = Result<Response<ResponseBody>, Infallible>> + use<> {
        let session = Arc::new(Session::new(Arc::clone(&self.shared), self.origin.clone()));
        let watch = Arc::clone(&session.context.watch);
        *locked(&self.begun) = Some(watch);
        async move {
            let mut response = session.exchange(request).await?;
            // A request's end does not end the connection.
            response.headers_mut().remove(CONNECTION);
            Ok(response)
        }
    }

    /// Whether any is open, or was since the last time.
    fn were_there_any(&self) -> bool {
        self.open.ended.swap(0, Relaxed) > 0 || self.open.now.load(Relaxed) > 0
    }
}

impl<F> Executor<F> for Requests
where
    F: Future<Output = ()> + Send + 'static,
{
    fn execute(&self, request: F) {
        let begun = locked(&self.begun).take();
        self.open.now.fetch_add(1, Relaxed);
        let open = OpenRequest(Arc::clone(&self.open));
        let cut = self.cut.clone().cancelled_owned();
        self.shared.context.tasks.spawn(async move {
            let _open = open;
            let request = async move {
                match begun {
                    Some(watch) => within_deadlines(request, &watch).await,
                    None => request.await,
                }
            };
            tokio::select! {
                () = request => {}
                () = cut => {}
            }
        });
    }
}

/// Runs a request to its end, or until its deadlines say that it is to be cut: dropping it resets it.
async fn within_deadlines(request: impl Future<Output = ()>, watch: &Watch) {
    let mut request = pin!(request);
    let mut look = pin!(tokio::time::sleep(watch.first_check()));
    loop {
        tokio::select! {
            biased;
            () = &mut request => return,
            () = &mut look => {}
        }
        match watch.check() {
            Check::Later(pause) => look.set(tokio::time::sleep(pause)),
            // The next poll of the request finds what it was told.
            Check::Tell => look.set(tokio::time::sleep(Duration::from_millis(1))),
            late @ (Check::Idle | Check::Head | Check::Cut) => {
                tracing::debug!(?late, "request aborted");
                return;
            }
        }
    }
}
