//! The pool of idle connections to one backend or peer. A pool belongs to one endpoint, so a connection
//! is never reused for another. One that was made from a client's address is reused only for that address, and
//! an unencrypted one to a peer only for clients that have no encryption either.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::AcqRel, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::task::{Context, Waker};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Clock, StoreId};
use tokio::io::{AsyncRead as _, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::ProxyConfig;
use crate::io::fd_budget::FdBudget;
use crate::io::peer_socket::PeerSocket;
use crate::io::workers;
use crate::upstream::connection::{Upstream, UpstreamIo};
use crate::upstream::dial::Dial;
use crate::upstream::loading::{self, LoadingPorts, WatchedStream};
use crate::upstream::source::Connector;

mod route;

pub(crate) use route::{Route, UnderWay};

/// A new instance is ready once its main port is open. Its other ports get this long to follow.
const PORT_GRACE: Duration = Duration::from_secs(3);
const PORT_RETRY: Duration = Duration::from_millis(20);

/// What pools need of the proxy they belong to.
#[derive(Clone)]
pub(crate) struct PoolContext {
    pub(crate) config: Arc<ProxyConfig>,
    pub(crate) dial: Arc<dyn Dial>,
    pub(crate) connector: Connector,
    pub(crate) loading: Arc<LoadingPorts>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) files: FdBudget,
    pub(crate) tasks: TaskTracker,
    pub(crate) closing: CancellationToken,
}

/// The connections to one target.
pub(crate) struct Pool {
    target: Target,
    created: BootTime,
    context: PoolContext,
    idle: Mutex<Vec<Idle>>,
    /// Each thread's own.
    bare: Box<[Mutex<Vec<(Bare, BootTime)>>]>,
    open: Arc<AtomicUsize>,
    connecting: Semaphore,
    /// A task watches over the idle connections.
    swept: AtomicBool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Backend(SocketAddr),
    Peer(StoreId),
}

/// Why there is no connection. In each case nothing was sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectError {
    #[error("connecting to the backend at {0} failed: {1}")]
    Backend(SocketAddr, io::Error),
    #[error("opening a stream to node {0} failed: {1}")]
    Peer(StoreId, io::Error),
    #[error("this node's limit of {0} connections to it is reached")]
    Full(usize),
    #[error("this node has reached its open file limit")]
    NoFiles,
}

/// A connection on which nobody waits for an answer, and whose next user brings its own HTTP.
pub(crate) struct Bare {
    pub(crate) io: UpstreamIo,
    idle_limit: Duration,
    slot: OpenSlot,
}

impl ConnectError {
    /// Whether this node is to make no further connection at present, wherever the service is.
    pub(crate) const fn is_limit(&self) -> bool {
        matches!(self, Self::Full(_) | Self::NoFiles)
    }
}

/// Counts an open connection for as long as it lives.
#[derive(Debug)]
pub(crate) struct OpenSlot {
    open: Arc<AtomicUsize>,
    source: Source,
    /// Only a connection's first request is watched, so it gets no second.
    is_watched: bool,
}

/// Whom a connection is for. The default is the node itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Source {
    /// The client's address, if a backend is to see it.
    pub(crate) address: Option<IpAddr>,
    /// Whether the connection may cross a trusted network unencrypted.
    pub(crate) is_cleartext: bool,
}

#[derive(Debug)]
struct Idle {
    upstream: Upstream,
    until: BootTime,
}

impl Bare {
    /// The upstream said for how long it keeps the connection.
    pub(crate) fn limit(&mut self, seconds: Option<u64>) {
        if let Some(seconds) = seconds {
            self.idle_limit = self.idle_limit.min(Duration::from_secs(seconds) / 2);
        }
    }

    /// The same for the thread that runs this: what comes wakes it and no other.
    fn moved(self) -> Option<Self> {
        let io = match self.io {
            UpstreamIo::Backend(stream) => {
                UpstreamIo::Backend(stream.into_std().and_then(TcpStream::from_std).ok()?)
            }
            io @ (UpstreamIo::Watched(_) | UpstreamIo::Peer(_)) => io,
        };
        Some(Self { io, ..self })
    }

    /// Whether it was not closed while it lay unused, and nothing came that nobody asked for.
    fn is_quiet(&mut self) -> bool {
        let mut cx = Context::from_waker(Waker::noop());
        let mut byte = [0];
        Pin::new(&mut self.io).poll_read(&mut cx, &mut ReadBuf::new(&mut byte)).is_pending()
    }
}

impl Pool {
    pub(crate) fn new(target: Target, context: PoolContext) -> Arc<Self> {
        let connecting = Semaphore::new(context.config.max_connecting);
        Arc::new(Self {
            target,
            created: context.clock.boot(),
            context,
            idle: Mutex::default(),
            bare: (0..workers::seats()).map(|_| Mutex::default()).collect(),
            open: Arc::new(AtomicUsize::new(0)),
            connecting,
            swept: AtomicBool::new(false),
        })
    }

    /// A connection that is ready for a request, or for a call of gRPC: an unused one if there is, else a
    /// new one. The second part says whether it is new.
    pub(crate) async fn get(
        &self,
        calls: bool,
        from: Source,
    ) -> Result<(Upstream, bool), ConnectError> {
        if let Some(upstream) = self.reuse(calls, from).await {
            return Ok((upstream, false));
        }
        let _permit = self.permit().await?;
        match self.reuse(calls, from).await {
            Some(upstream) => Ok((upstream, false)),
            None if calls => Ok((self.connect_for_calls(from).await?, true)),
            None => Ok((self.connect(from).await?, true)),
        }
    }

    /// The same for those who bring their own HTTP.
    pub(crate) async fn get_bare(&self, from: Source) -> Result<(Bare, bool), ConnectError> {
        let _permit = self.permit().await?;
        if let Some(bare) = self.reuse_bare(self.context.clock.boot(), from) {
            return Ok((bare, false));
        }
        let (io, slot) = self.open(None, from).await?;
        Ok((Bare { io, idle_limit: self.idle_limit(), slot }, true))
    }

    /// A connection that was put back by [`Pool::put_bare`], and that is still there.
    pub(crate) fn reuse_bare(&self, now: BootTime, from: Source) -> Option<Bare> {
        let source = self.source(from);
        let (own, seats) = (workers::seat(), self.bare.len());
        (own..own + seats).find_map(|seat| {
            loop {
                let (mut bare, until) = {
                    let mut idle = locked(&self.bare[seat % seats]);
                    let last = idle.iter().rposition(|(bare, _)| bare.slot.source == source)?;
                    idle.remove(last)
                };
                if until > now && bare.is_quiet() {
                    return if seat == own { Some(bare) } else { bare.moved() };
                }
            }
        })
    }

    /// When many come at once (after a release, say), few connect at a time: a backend's listen queue is short, and
    /// an overflow there costs a second.
    async fn permit(&self) -> Result<SemaphorePermit<'_>, ConnectError> {
        let deadline = self.connect_deadline();
        match tokio::time::timeout(deadline, self.connecting.acquire()).await {
            Ok(Ok(permit)) => Ok(permit),
            Ok(Err(_)) | Err(_) => Err(self.error(late(deadline))),
        }
    }

    /// Makes a connection and begins HTTP on it.
    pub(crate) async fn connect(&self, from: Source) -> Result<Upstream, ConnectError> {
        let (stream, slot) = self.open(None, from).await?;
        let begun = Upstream::begin(stream, self.idle_limit(), slot).await;
        begun.map_err(|error| self.error(io::Error::other(error)))
    }

    /// The same for calls of gRPC.
    async fn connect_for_calls(&self, from: Source) -> Result<Upstream, ConnectError> {
        let (stream, slot) = self.open(None, from).await?;
        let begun = Upstream::begin_calls(stream, self.idle_limit(), slot, &self.context.tasks);
        begun.await.map_err(|error| self.error(io::Error::other(error)))
    }

    /// Makes a connection on which nothing has been said, maybe to another port of a backend.
    pub(crate) async fn open(
        &self,
        port: Option<u16>,
        from: Source,
    ) -> Result<(UpstreamIo, OpenSlot), ConnectError> {
        loop {
            match self.open_once(port, from).await {
                Err(ConnectError::Backend(main, error))
                    if error.kind() == io::ErrorKind::ConnectionRefused
                        && port.is_some_and(|port| port != main.port())
                        && self.context.clock.boot() < self.created + PORT_GRACE => {}
                opened => return opened,
            }
            tokio::time::sleep(PORT_RETRY).await;
        }
    }

    async fn open_once(
        &self,
        port: Option<u16>,
        from: Source,
    ) -> Result<(UpstreamIo, OpenSlot), ConnectError> {
        let source = self.source(from);
        if source.address.is_some() {
            self.close_one_unused();
        }
        let mut slot = self.slot(source)?;
        let deadline = self.connect_deadline();
        let connecting = async {
            match self.target {
                Target::Backend(mut address) => {
                    address.set_port(port.unwrap_or(address.port()));
                    let stream = self.context.connector.tcp(source.address, address).await?;
                    stream.set_nodelay(true)?;
                    Ok(self.backend(stream, address, source))
                }
                Target::Peer(node) if source.is_cleartext => {
                    let stream = self.context.dial.open_trusted(node).await?;
                    Ok(UpstreamIo::Peer(PeerSocket::boxed(stream)))
                }
                Target::Peer(node) => self.context.dial.open(node).await.map(UpstreamIo::Peer),
            }
        };
        let connected = tokio::time::timeout(deadline, connecting).await;
        let stream = connected.unwrap_or_else(|_| Err(late(deadline)));
        let stream = stream.map_err(|error| self.error(error))?;
        if stream.socket().is_some_and(|socket| !self.context.files.has_room_for_upstream(socket)) {
            return Err(ConnectError::NoFiles);
        }
        slot.is_watched = matches!(stream, UpstreamIo::Watched(_));
        Ok((stream, slot))
    }

    /// Watches a new connection if its server may still be loading.
    fn backend(&self, stream: TcpStream, address: SocketAddr, source: Source) -> UpstreamIo {
        let Some(port) = self.context.loading.find(address) else {
            return UpstreamIo::Backend(stream);
        };
        let target = loading::Target {
            port,
            address,
            client: source.address,
            connector: self.context.connector.clone(),
            connect_timeout: self.connect_deadline(),
        };
        UpstreamIo::Watched(Box::new(WatchedStream::new(stream, target)))
    }

    /// Keeps a connection for the next request.
    pub(crate) fn put(self: &Arc<Self>, upstream: Upstream) {
        let until = self.context.clock.boot() + upstream.idle_limit;
        if !upstream.slot.is_watched {
            self.keep(&self.idle, Idle { upstream, until });
        }
    }

    /// The same for those who bring their own HTTP.
    pub(crate) fn put_bare(self: &Arc<Self>, bare: Bare, now: BootTime) {
        let until = now + bare.idle_limit;
        if !bare.slot.is_watched {
            self.keep(&self.bare[workers::seat()], (bare, until));
        }
    }

    /// A full list loses its oldest connection, whose client is the least likely to return.
    fn keep<T>(self: &Arc<Self>, list: &Mutex<Vec<T>>, connection: T) {
        if self.context.closing.is_cancelled() {
            return;
        }
        let mut list = locked(list);
        list.push(connection);
        if list.len() > self.context.config.max_idle {
            list.remove(0);
        }
        drop(list);
        self.look_after();
    }

    /// Sees to it that what lies unused for too long is closed.
    fn look_after(self: &Arc<Self>) {
        if !self.swept.load(Relaxed) && !self.swept.swap(true, AcqRel) {
            let pool = Arc::downgrade(self);
            let closing = self.context.closing.clone();
            let every = self.idle_limit();
            self.context.tasks.spawn(closing.run_until_cancelled_owned(sweep(pool, every)));
        }
    }

    /// Makes room for another client's connection: an unused one may occupy one of the server's few workers.
    fn close_one_unused(&self) {
        fn close_oldest<T>(list: &Mutex<Vec<T>>) -> bool {
            let mut list = locked(list);
            let has_any = !list.is_empty();
            if has_any {
                list.remove(0);
            }
            has_any
        }
        if !self.bare.iter().any(close_oldest) {
            close_oldest(&self.idle);
        }
    }

    /// Closes what is not in use. A backend that is about to end can still answer to that: later, the kernel would
    /// go on looking for it, and be slow to find another at its address.
    pub(crate) fn close_unused(&self) {
        drop(std::mem::take(&mut *self.idle()));
        for bare in &self.bare {
            drop(std::mem::take(&mut *locked(bare)));
        }
    }

    /// How long a connection may lie unused unless its backend says otherwise.
    pub(crate) fn idle_limit(&self) -> Duration {
        match self.target {
            Target::Backend(_) => self.context.config.backend_idle,
            Target::Peer(_) => self.context.config.peer_idle,
        }
    }

    async fn reuse(&self, calls: bool, from: Source) -> Option<Upstream> {
        while let Some(Idle { mut upstream, until }) = self.last_idle(calls, from) {
            if until > self.context.clock.boot() && upstream.is_alive().await {
                return Some(upstream);
            }
        }
        if calls {
            return None;
        }
        let Bare { io, idle_limit, slot } = self.reuse_bare(self.context.clock.boot(), from)?;
        Upstream::begin(io, idle_limit, slot).await.ok()
    }

    fn last_idle(&self, calls: bool, from: Source) -> Option<Idle> {
        let (source, mut idle) = (self.source(from), self.idle());
        let last = idle.iter().rposition(|idle| {
            idle.upstream.is_for_calls() == calls && idle.upstream.slot.source == source
        })?;
        Some(idle.remove(last))
    }

    /// Closes what lay unused for too long. Whether the sweeping is over.
    fn sweep(&self) -> bool {
        let now = self.context.clock.boot();
        let (mut idle, mut bare): (_, Vec<_>) =
            (self.idle(), self.bare.iter().map(locked).collect());
        idle.retain(|idle| idle.until > now);
        bare.iter_mut().for_each(|bare| bare.retain(|(_, until)| *until > now));
        let is_over = idle.is_empty() && bare.iter().all(|bare| bare.is_empty());
        if is_over {
            self.swept.store(false, Relaxed);
        }
        is_over
    }

    /// Streams to a peer are shared by all clients: each request names its own.
    fn source(&self, from: Source) -> Source {
        match self.target {
            Target::Backend(_) => Source { is_cleartext: false, ..from },
            Target::Peer(node) => Source {
                address: None,
                is_cleartext: from.is_cleartext && self.context.dial.is_trusted(node),
            },
        }
    }

    fn slot(&self, source: Source) -> Result<OpenSlot, ConnectError> {
        let most = self.context.config.max_upstream;
        let slot = OpenSlot { open: Arc::clone(&self.open), source, is_watched: false };
        if self.open.fetch_add(1, Relaxed) >= most {
            return Err(ConnectError::Full(most));
        }
        Ok(slot)
    }

    fn connect_deadline(&self) -> Duration {
        match self.target {
            Target::Backend(_) => self.context.config.connect_timeout,
            Target::Peer(_) => self.context.config.dial_timeout,
        }
    }

    const fn error(&self, error: io::Error) -> ConnectError {
        match self.target {
            Target::Backend(address) => ConnectError::Backend(address, error),
            Target::Peer(node) => ConnectError::Peer(node, error),
        }
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Idle>> {
        locked(&self.idle)
    }
}

impl std::fmt::Debug for PoolContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PoolContext").field("config", &self.config).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for Pool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Pool").field("target", &self.target).finish_non_exhaustive()
    }
}

impl Drop for OpenSlot {
    fn drop(&mut self) {
        self.open.fetch_sub(1, Relaxed);
    }
}

async fn sweep(pool: Weak<Pool>, every: Duration) {
    loop {
        tokio::time::sleep(every).await;
        if pool.upgrade().is_none_or(|pool| pool.sweep()) {
            return;
        }
    }
}

fn late(deadline: Duration) -> io::Error {
    io::Error::new(io::ErrorKind::TimedOut, format!("no response within {deadline:?}"))
}

#[cfg(test)]
pub(crate) mod tests;
