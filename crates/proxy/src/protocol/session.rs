//! Database sessions, and HTTP connections outside routes, that outlive a planned move or restart of their server.
//!
//! The node that has the client follows the session. In a drain it waits for an idle point, saves
//! the session's state and closes the connection to the server, but not to the client. It then logs
//! in to the next server and restores the state. Nothing that the client sent is ever sent again,
//! and any doubt closes the client's connection.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use hyper::StatusCode;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;

use self::relay::{Event, Follower, Phase, Relay};
use super::{Backend, ClientIo, Side, socket_of};
use crate::codec::http_headers::Origin;
use crate::context::Shared;
use crate::http::error_response::ErrorResponse;
use crate::service::activity::{ConnectionKind, ConnectionStatus, Obstacle};
use crate::service::pattern::Pattern;
use crate::service::{LOGIN, Service};
use crate::tcp;
use crate::tunnel::drain::tracker::is_mysql_greeting;
use crate::tunnel::resumable::Resumable;
use crate::tunnel::{Kind, until_cut};

mod follow_ups;
mod http;
pub(super) mod mysql;
pub(super) mod postgres;
mod redis;
mod relay;

/// The most state that is kept for a suspended session.
const MAX_STATE_BYTES: usize = 1024 * 1024;
/// Time for the old server to report a session's state.
const SAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// A session whose client is silent resumes after this, so that idle pools do not delay busy clients.
const RESUME_AFTER: Duration = Duration::from_secs(1);
/// Time for a client to take the message that ends its session.
const FAREWELL_TIMEOUT: Duration = Duration::from_millis(100);
/// The shortest and longest pause between two attempts at a server that is starting.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(5), Duration::from_secs(1)];

/// How a connection without a declared protocol came in.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Way {
    /// By a port of the node.
    Port,
    /// By a published port, to this port of the service.
    Published(u16),
    /// By a link, to this port of the service if it names one.
    Link(Option<u16>),
}

/// A client, and what it takes to connect it to its service again.
pub(super) struct Connection<'a> {
    pub(super) shared: Arc<Shared>,
    pub(super) service: Arc<Service>,
    pub(super) origin: Origin,
    pub(super) port: Option<u16>,
    /// The PROXY protocol header, if the service wants one.
    pub(super) introduction: Bytes,
    pub(super) client: Side<ClientIo>,
    pub(super) shutdown: &'a CancellationToken,
}

/// One protocol's way to move a session from one server to the next.
#[async_trait]
trait Resume: Send {
    fn follower(&mut self) -> &mut dyn Follower;

    fn kind(&self) -> ConnectionKind;

    /// The user, or the request in progress, for the list of what a move waits for.
    fn detail(&self) -> &[u8] {
        &[]
    }

    /// What would keep a node from logging in again.
    fn login_obstacle(&self) -> Option<Obstacle> {
        None
    }

    /// Whether the session is known to have state that cannot be carried, without asking the server.
    fn is_pinned(&self) -> bool {
        false
    }

    /// Whether a connection is all that there is to restore. It is then made only for the next request.
    fn is_stateless(&self) -> bool {
        false
    }

    /// The pattern of the request that waits, if it may be a long poll that a move holds.
    fn poll(&self) -> Option<Pattern> {
        None
    }

    /// Reads the idle session's state from its server and logs out. An error says why it cannot be carried.
    async fn save(&mut self, server: &mut Backend) -> io::Result<()>;

    /// Logs in to a new server and restores the state. `None` if the server is still starting.
    async fn restore(&mut self, server: Backend) -> io::Result<Option<Backend>>;

    /// Whether the server accepts commands. Called when the follower returns [`relay::Step::AwaitServer`].
    async fn is_ready(&mut self, _server: &mut Backend) -> io::Result<bool> {
        Ok(true)
    }

    /// What tells an idle client that its session has ended.
    fn farewell(&self) -> Vec<u8> {
        Vec::new()
    }
}

/// Connects a client to a service, and recognizes a database protocol by the first bytes of either side.
pub(crate) async fn serve(
    shared: Arc<Shared>,
    service: Option<Arc<Service>>,
    origin: Origin,
    client: TcpStream,
    way: Way,
    shutdown: &CancellationToken,
) {
    let Some(service) = service else {
        return tracing::debug!("connection to a port that no service uses any more");
    };
    let called = || client.local_addr().ok().and_then(|at| service.port_for(&[at.port()]));
    let (port, introduction) = match way {
        Way::Port => (called(), tcp::introduction(&service, &origin, &client)),
        Way::Published(port) => (Some(port), tcp::introduction(&service, &origin, &client)),
        Way::Link(port) => (port.or_else(called), Bytes::new()),
    };
    let client = Side { io: Either::Left(client), read: BytesMut::new() };
    let connection = Connection { shared, service, origin, port, introduction, client, shutdown };
    if let Err(error) = connection.recognize().await {
        tracing::debug!(%error, "connection ended");
    }
}

/// Ends when a login has kept a drain waiting for long enough.
pub(super) fn login_deadline(server: &Backend) -> impl Future<Output = ()> + use<> {
    let asked = server.slot.asked.clone();
    async move {
        asked.cancelled().await;
        sleep(LOGIN).await;
    }
}

/// The pause before the next attempt: the longer it has taken, the longer.
fn retry_pause(began: Instant) -> Duration {
    (began.elapsed() / 8).clamp(RETRY_PAUSES[0], RETRY_PAUSES[1])
}

/// An error that ends a session.
fn obstacle(reason: impl Into<String>) -> io::Error {
    io::Error::other(reason.into())
}

fn status_of(
    session: &mut dyn Resume,
    relay: &Relay,
    obstacle: Option<Obstacle>,
) -> ConnectionStatus {
    let is_pinned = session.is_pinned() || matches!(session.follower().phase(), Phase::Unless(..));
    let kind = session.kind();
    // Redis commands are short. A client that pipelines them may be never idle until a drain holds it.
    let is_busy = relay.is_busy() && kind != ConnectionKind::Redis;
    ConnectionStatus { kind, obstacle: obstacle.or(is_pinned.then_some(Obstacle::State)), is_busy }
}

const fn history_of(server: &Backend) -> Option<u64> {
    match &server.kind {
        Kind::Resumable(resumable) => Some(resumable.history),
        _ => None,
    }
}

impl Connection<'_> {
    /// Connects to the service, waiting at its gate if need be.
    async fn dial(&mut self) -> io::Result<Result<Backend, ErrorResponse>> {
        self.dial_for(None).await
    }

    /// The same, but it first waits while a move holds long polls with this pattern.
    async fn dial_for(
        &mut self,
        poll: Option<Pattern>,
    ) -> io::Result<Result<Backend, ErrorResponse>> {
        let (shared, origin) = (Arc::clone(&self.shared), self.origin.clone());
        let target = tcp::Target { port: self.port, early: 0, is_resumable: true, poll };
        let client = socket_of(&self.client.io);
        let reached = tcp::reach(shared, &self.service, origin, client, target, self.shutdown);
        let mut server = match reached.await.ok_or(io::ErrorKind::ConnectionAborted)? {
            Ok(tunnel) => Backend::of(tunnel),
            Err(refusal) => return Ok(Err(refusal)),
        };
        if !self.introduction.is_empty() {
            server.side.say(&self.introduction).await?;
        }
        Ok(Ok(server))
    }

    async fn recognize(mut self) -> io::Result<()> {
        let server = loop {
            // There is no word for a refusal that every protocol knows: the connection is closed.
            let Ok(mut server) = self.dial().await? else { return Ok(()) };
            let is_drained = self.first_bytes(&mut server).await?;
            // A connection that has carried nothing has nothing to lose.
            if !is_drained || history_of(&server).is_none() {
                break server;
            }
            self.let_go(server).await;
        };
        let (from_client, from_server) = (&self.client.read, &server.side.read);
        if from_client.is_empty() && is_mysql_greeting(from_server) {
            return Box::pin(mysql::log_in(self, server)).await;
        }
        if from_server.is_empty() && postgres::is_opening(from_client) {
            return Box::pin(postgres::open(self, server)).await;
        }
        if from_server.is_empty() && redis::is_command(from_client) {
            let mut session = redis::Redis::new(Arc::clone(&self.service.sessions));
            Box::pin(self.run(server, &mut session, Instant::now())).await;
        } else if from_server.is_empty()
            && history_of(&server).is_some()
            && http::is_request(from_client)
        {
            let mut session = http::Http::new(&server);
            Box::pin(self.run(server, &mut session, Instant::now())).await;
        } else {
            self.tunnel(server).await;
        }
        Ok(())
    }

    /// Waits until either side has sent something or hung up. True if a drain came first.
    async fn first_bytes(&mut self, server: &mut Backend) -> io::Result<bool> {
        let Backend { side, slot, route, .. } = server;
        if !side.read.is_empty() {
            return Ok(false);
        }
        // Room for any first message that is recognized.
        self.client.read.reserve(1024);
        side.read.reserve(1024);
        let read = tokio::select! {
            biased;
            read = side.more() => read,
            read = self.client.more() => read,
            () = slot.asked.cancelled() => return Ok(true),
            () = sleep(self.shared.config.tunnel_idle) => Err(io::ErrorKind::TimedOut.into()),
            () = route.until_lost() => Err(io::ErrorKind::ConnectionAborted.into()),
            () = self.shutdown.cancelled() => Err(io::ErrorKind::ConnectionAborted.into()),
        };
        if super::is_end(&read) { Ok(false) } else { read.map(|()| false) }
    }

    /// Relays the rest without following it. A drain ends it.
    async fn tunnel(self, server: Backend) {
        let idle = self.shared.config.tunnel_idle;
        Box::pin(server.relay(self.client, None, idle, self.shutdown)).await;
    }

    /// Relays a session whose client logged in at `began`, through any number of moves.
    async fn run(mut self, mut server: Backend, session: &mut dyn Resume, began: Instant) {
        let mut relay =
            Relay::new((!session.is_stateless()).then_some(began), self.shared.config.tunnel_idle);
        let mut login_obstacle = None;
        let reason = loop {
            server.slot.wait_for();
            let disabled = history_of(&server).is_none().then_some(Obstacle::Disabled);
            let status = status_of(session, &relay, disabled.or(login_obstacle.flatten()));
            if status != server.slot.activity.status() {
                server.slot.activity.describe(session.detail());
                server.slot.activity.set(status);
                relay.flush_to_server();
            }
            let (cut, route) = (server.slot.cut.clone(), Arc::clone(&server.route));
            let mut event = Event::Closed;
            let relayed = async {
                event = relay.run(&mut self.client, &mut server, session.follower()).await?;
                Ok(())
            };
            until_cut(relayed, &cut, &route, self.shutdown).await;
            let next = match event {
                Event::Closed => return,
                Event::Report => {
                    // Not earlier: it may open a secret, and many sessions are over by now.
                    login_obstacle.get_or_insert_with(|| session.login_obstacle());
                    continue;
                }
                Event::Unfollowed => {
                    server.slot.activity.describe(&[]);
                    server.slot.activity.set(ConnectionStatus::default());
                    if session.follower().is_websocket() {
                        server.kind = Kind::WebSocket;
                    }
                    return self.tunnel(server).await;
                }
                Event::End(reason) => Err(obstacle(reason)),
                Event::AwaitServer if session.poll().is_some() => {
                    drop(server);
                    Box::pin(self.resume(session, None)).await
                }
                Event::AwaitServer => self.await_server(server, session).await,
                Event::Idle => Box::pin(self.carry(server, session)).await,
            };
            match next {
                Ok(next) => server = next,
                Err(reason) => break reason,
            }
        };
        tracing::debug!(%reason, "session ended");
        let has_left = reason.kind() == io::ErrorKind::UnexpectedEof && self.client.read.is_empty();
        if !has_left
            && !session.is_stateless()
            && let Some(held_back) = self.shared.log_limit.allow(self.shared.context.clock.boot())
        {
            let (service, from) = (self.service.label(), self.origin.shown());
            tracing::info!(%service, from, held_back, %reason, "cannot resume a database session");
        }
        let farewell = session.farewell();
        let said = async {
            self.client.say(&farewell).await?;
            self.client.io.shutdown().await
        };
        drop(timeout(FAREWELL_TIMEOUT, said).await);
    }

    /// Waits until a server that is loading its data accepts commands, at most as long as a request is held.
    async fn await_server(
        &mut self,
        mut server: Backend,
        session: &mut dyn Resume,
    ) -> io::Result<Backend> {
        let (began, config) = (Instant::now(), &self.shared.config);
        let (cut, route) = (server.slot.cut.clone(), Arc::clone(&server.route));
        let mut is_over = false;
        let waiting = async {
            while !timeout(config.response_timeout, session.is_ready(&mut server)).await??
                && began.elapsed() < config.max_hold
            {
                sleep(retry_pause(began)).await;
            }
            is_over = true;
            Ok(())
        };
        until_cut(waiting, &cut, &route, self.shutdown).await;
        if is_over { Ok(server) } else { Err(obstacle("the server did not respond")) }
    }

    /// Takes an idle session from a server that is being drained to the next one.
    async fn carry(&mut self, mut old: Backend, session: &mut dyn Resume) -> io::Result<Backend> {
        let history = history_of(&old)
            .ok_or_else(|| obstacle("session resumption is disabled for the service"))?;
        timeout(SAVE_TIMEOUT, session.save(&mut old)).await??;
        self.let_go(old).await;
        if self.client.read.is_empty() {
            tokio::select! {
                more = self.client.more() => more?,
                () = sleep(RESUME_AFTER), if !session.is_stateless() => {}
                () = sleep(self.shared.config.idle_timeout) => return Err(io::ErrorKind::TimedOut.into()),
                () = self.shutdown.cancelled() => return Err(obstacle("this node is shutting down")),
            }
        }
        self.resume(session, Some(history)).await
    }

    /// Connects a session to the service again. One with state needs a server with the same `history`.
    async fn resume(
        &mut self,
        session: &mut dyn Resume,
        history: Option<u64>,
    ) -> io::Result<Backend> {
        let mut first_attempt = None;
        loop {
            match self.dial_for(session.poll()).await? {
                Ok(server) if history_of(&server) != history && !session.is_stateless() => {
                    return Err(obstacle("the volume has failed over"));
                }
                Ok(server) => {
                    let restored = timeout(self.shared.config.max_hold, session.restore(server));
                    let restored = self.shutdown.run_until_cancelled(restored).await;
                    if let Some(server) =
                        restored.ok_or_else(|| obstacle("this node is shutting down"))???
                    {
                        return Ok(server);
                    }
                }
                // The old node may stop while it holds the connection.
                Err(refusal) if refusal.status == StatusCode::BAD_GATEWAY => {}
                Err(refusal) => return Err(obstacle(refusal.text)),
            }
            let began = *first_attempt.get_or_insert_with(Instant::now);
            if began.elapsed() >= self.shared.config.max_hold {
                return Err(obstacle("the new server did not accept a login in time"));
            }
            sleep(retry_pause(began)).await;
        }
    }

    /// Closes the connection to a server and has the drain count the session as carried.
    async fn let_go(&mut self, mut server: Backend) {
        match &server.kind {
            Kind::Resumable(Resumable { suspended: Some(suspended), .. }) => {
                suspended.cancel();
                drop(timeout(SAVE_TIMEOUT, server.side.io.flush()).await);
            }
            _ => self.service.sessions.count_carried(),
        }
    }
}

/// Reads these bytes as every part of a PostgreSQL, Redis or HTTP session.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(bytes: &[u8]) {
    postgres::read_any(bytes);
    redis::read_any(bytes);
    relay::follow_any(bytes, http::Http::default);
    crate::io::framed::read_any(bytes);
}
