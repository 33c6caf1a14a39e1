//! Database sessions, and HTTP connections outside routes, that outlive a planned move or restart of their server.
//!
//! The node that has the client follows the session. In a drain it waits for an idle point, saves
//! the session's state and closes the connection to the server, but not to the client. It then logs
//! in to the next server and restores the state. A client sees either the server that it would have
//! seen without the move, or a closed connection. Where the node cannot know, it closes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::{Bytes, BytesMut};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;

use self::probe::Probe;
use self::relay::Follower;
use super::{Backend, ClientIo, Side, socket_of};
use crate::codec::http_headers::Origin;
use crate::codec::http_start;
use crate::context::Shared;
use crate::http::error_response::ErrorResponse;
use crate::service::activity::{ConnectionKind, Obstacle};
use crate::service::pattern::Pattern;
use crate::service::{LOGIN, Service};
use crate::tcp;
use crate::tunnel::Kind;
use crate::tunnel::drain::tracker::is_mysql_greeting;

mod backlog;
mod carry;
mod driver;
mod follow_ups;
mod http;
pub(crate) mod monitor;
pub(super) mod mysql;
pub(super) mod postgres;
mod probe;
mod progress;
mod redis;
mod relay;
mod splicing;

/// The most state that is kept for a suspended session.
const MAX_STATE_BYTES: usize = 1024 * 1024;
/// The shortest and longest pause between two attempts at a server that is starting.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_millis(5), Duration::from_secs(1)];

/// How a connection without a declared protocol came in.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Way {
    /// By a port of the node.
    Port,
    /// By a published port, to this port of the service.
    Published(u16),
    /// The same by the HTTP listener, which takes it back at a request for a host with a route.
    DefaultRoute(u16),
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

/// What reading a session's state came to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Saved {
    Done,
    /// It has to be read again later.
    NotYet,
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

    /// Whether the request that waits is for a host with a route, and so not for this server.
    fn is_rerouted(&self) -> bool {
        false
    }

    /// A hash that sessions share if one trial login stands for them all.
    fn account(&self) -> u64 {
        0
    }

    /// A trial login on a connection of its own.
    fn probe(&self) -> Option<Probe> {
        None
    }

    /// Whether an inspection may call [`Self::save`], which the client must not notice.
    fn is_inspectable(&self, _is_quiet: bool) -> bool {
        false
    }

    /// Whether its state is to be read at the next idle point, because work that a move waits for may have ended.
    fn wants_inspection(&self) -> bool {
        false
    }

    /// Whether it has long work in progress between its requests, such as a cursor.
    fn has_work(&self) -> bool {
        false
    }

    /// Whether it waits for messages, and would miss some if others reached the new server before it.
    fn listens(&self) -> bool {
        false
    }

    /// Reads the idle session's state from its server. The session can go on afterwards, also after an [`obstacle`].
    async fn save(
        &mut self,
        _server: &mut Backend,
        _client: &mut Side<ClientIo>,
    ) -> io::Result<Saved> {
        Ok(Saved::Done)
    }

    /// The last checks, once all sessions have paused for the drain with this round. Returns whether the new server
    /// has to wait for this one.
    async fn leave(&mut self, _server: &mut Backend, _round: u32) -> io::Result<bool> {
        Ok(self.listens())
    }

    /// Has the server send whatever it still has for the client, and logs out. The rest of its replies is relayed.
    async fn log_out(
        &mut self,
        _server: &mut Backend,
        _client: &mut Side<ClientIo>,
    ) -> io::Result<()> {
        Ok(())
    }

    /// Logs in to a new server and restores the state. `None` if the server is still starting.
    async fn restore(
        &mut self,
        server: Backend,
        client: &mut Side<ClientIo>,
    ) -> io::Result<Option<Backend>>;

    /// Whether the server that it was restored on lacks data that the old one had.
    fn has_lost_data(&self) -> bool {
        false
    }

    /// Subscribes again, and repeats a blocked command. The replies are relayed.
    async fn reissue(&mut self, _server: &mut Backend) -> io::Result<()> {
        Ok(())
    }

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
        Way::Published(port) | Way::DefaultRoute(port) => {
            (Some(port), tcp::introduction(&service, &origin, &client))
        }
        Way::Link(port) => (port.or_else(called), Bytes::new()),
    };
    let client = Side { io: Either::Left(client), read: BytesMut::new() };
    let connection = Connection { shared, service, origin, port, introduction, client, shutdown };
    if let Err(error) = connection.recognize(way).await {
        tracing::debug!(%error, "connection ended");
    }
}

/// Ends when a login has kept a drain waiting for long enough.
pub(super) fn login_deadline(server: &Backend) -> impl Future<Output = ()> + use<> {
    drained_for(server, LOGIN)
}

fn drained_for(server: &Backend, patience: Duration) -> impl Future<Output = ()> + use<> {
    let asked = server.slot.asked.clone();
    async move {
        asked.cancelled().await;
        sleep(patience).await;
    }
}

/// The pause before the next attempt: the longer it has taken, the longer.
fn retry_pause(began: Instant) -> Duration {
    (began.elapsed() / 8).clamp(RETRY_PAUSES[0], RETRY_PAUSES[1])
}

/// An error that says why a session cannot be carried. Its connection to the server is still in order.
fn obstacle(reason: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, reason.into())
}

fn is_obstacle(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::Unsupported
}

const fn history_of(server: &Backend) -> Option<u64> {
    match &server.kind {
        Kind::Resumable(resumable) => Some(resumable.history),
        _ => None,
    }
}

/// Makes connections to a service in a client's name.
struct Dialer {
    shared: Arc<Shared>,
    service: Arc<Service>,
    origin: Origin,
    port: Option<u16>,
    introduction: Bytes,
    shutdown: CancellationToken,
}

impl Dialer {
    /// Gives up if `client` fails. See [`tcp::Target`] for the rest.
    async fn dial(
        self,
        client: Option<&TcpStream>,
        poll: Option<Pattern>,
        returning: Option<u32>,
    ) -> io::Result<Result<Backend, ErrorResponse>> {
        let Self { shared, service, origin, port, introduction, shutdown } = self;
        let target = tcp::Target { port, early: 0, is_resumable: true, poll, returning };
        let reached = tcp::reach(shared, &service, origin, client, target, &shutdown);
        let mut server = match reached.await.ok_or(io::ErrorKind::ConnectionAborted)? {
            Ok(tunnel) => Backend::of(tunnel),
            Err(refusal) => return Ok(Err(refusal)),
        };
        if !introduction.is_empty() {
            server.side.say(&introduction).await?;
        }
        Ok(Ok(server))
    }
}

impl Connection<'_> {
    /// Connects to the service, waiting at its gate if need be.
    async fn dial(&mut self) -> io::Result<Result<Backend, ErrorResponse>> {
        let dialer = Dialer { origin: self.origin.clone(), ..self.dialer() };
        dialer.dial(Some(socket_of(&self.client.io)), None, None).await
    }

    /// Its connections are always encrypted between nodes, because the node may log in on them with a secret.
    fn dialer(&self) -> Dialer {
        Dialer {
            shared: Arc::clone(&self.shared),
            service: Arc::clone(&self.service),
            origin: self.origin.clone().with_cleartext(false),
            port: self.port,
            introduction: self.introduction.clone(),
            shutdown: self.shutdown.clone(),
        }
    }

    async fn recognize(mut self, way: Way) -> io::Result<()> {
        let routes = matches!(way, Way::DefaultRoute(_))
            .then(|| (Arc::clone(&self.shared), self.service.id));
        let began = Instant::now();
        let (mut server, held) = loop {
            // There is no word for a refusal that every protocol knows: the connection is closed.
            let Ok(mut server) = self.dial().await? else { return Ok(()) };
            let held = began.elapsed();
            let is_drained = self.first_bytes(&mut server).await?;
            // A connection that has carried nothing has nothing to lose.
            if !is_drained || history_of(&server).is_none() {
                break (server, held);
            }
            self.announce_suspension(&mut server).await;
        };
        let (from_client, from_server) = (&self.client.read, &server.side.read);
        if from_client.is_empty() && is_mysql_greeting(from_server) {
            return Box::pin(mysql::log_in(self, server)).await;
        }
        if from_server.is_empty() && postgres::is_opening(from_client) {
            return Box::pin(postgres::open(self, server)).await;
        }
        let port = self.port.or_else(|| self.service.main_port());
        if from_server.is_empty() && redis::is_command(from_client, port) {
            if held >= driver::LONG_HOLD && self.has_client_left() {
                return Ok(());
            }
            let mut session = redis::Redis::new(Arc::clone(&self.service.sessions));
            Box::pin(self.run(server, &mut session, Instant::now())).await;
        } else if from_server.is_empty()
            && (history_of(&server).is_some() || routes.is_some() && self.shared.has_hosts())
            && http_start::is_request(from_client)
        {
            let mut session = http::Http::new(&server, &self, routes);
            Box::pin(self.run(server, &mut session, Instant::now())).await;
        } else {
            if from_server.is_empty() && redis::is_inline_command(from_client, port) {
                let mut session = redis::Redis::new(Arc::clone(&self.service.sessions));
                let route = Arc::clone(&server.route);
                tokio::select! {
                    ready = Box::pin(self.await_server(&mut server, &mut session)) => ready?,
                    () = route.until_lost() => return Ok(()),
                    () = self.shutdown.cancelled() => return Ok(()),
                }
            }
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
}

/// Reads these bytes as every part of a PostgreSQL, Redis or HTTP session.
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) fn read_any(bytes: &[u8]) {
    postgres::read_any(bytes);
    redis::read_any(bytes);
    relay::follow_any(bytes, http::Http::default);
    crate::io::framed::read_any(bytes);
}
