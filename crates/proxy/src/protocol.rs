//! Protocol-aware routing. The proxy reads a client's login until it knows the user, database or
//! domain, then connects to the matching service. The service authenticates the client: no password
//! is checked here. Only [`session`] uses one, to resume a session that the server has accepted.
//!
//! Each protocol has a module here for the conversation, and one in `codec` for its messages.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use flocker_base::Protocol;
use hyper::header::HeaderValue;
use rustls::ServerConfig;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tokio_util::sync::CancellationToken;

use crate::codec::http_headers::Origin;
use crate::context::Shared;
use crate::context::logins::LoginTable;
use crate::http::error_response::ErrorResponse;
use crate::http::side_channel::SideChannelDialer;
use crate::service::{Service, TunnelSlot};
use crate::tcp;
use crate::tunnel::{self, Kind, Tunnel};
use crate::upstream::connection::UpstreamIo;
use crate::upstream::pool::Route;

pub(crate) mod ftp;
pub(crate) mod imap;
mod inner_tls;
pub(crate) mod lines;
pub(crate) mod mysql;
pub(crate) mod pop3;
pub(crate) mod postgres;
pub(crate) mod sasl;
pub(crate) mod session;
pub(crate) mod smtp;
pub(crate) mod ssh;

/// The most that is read of one side before it is used.
const MAX_BYTES: usize = 64 * 1024;
/// The first byte of TLS.
const TLS: u8 = 22;

/// A client's connection, with or without TLS that ends here.
pub(crate) type ClientIo = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// The least room for a read into an empty buffer.
const FIRST_READ_BYTES: usize = 1024;

/// One side of a conversation, and what was read of it and not used.
#[derive(Debug)]
pub(crate) struct Side<S> {
    io: S,
    read: BytesMut,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Side<S> {
    /// Waits for more bytes. Cancel safe.
    async fn more(&mut self) -> io::Result<()> {
        if self.read.len() >= MAX_BYTES {
            let text = format!("a message is longer than {MAX_BYTES} bytes");
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        if self.read.is_empty() {
            self.read.reserve(FIRST_READ_BYTES);
        }
        match self.io.read_buf(&mut self.read).await? {
            0 => Err(io::ErrorKind::UnexpectedEof.into()),
            _ => Ok(()),
        }
    }

    async fn say(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.io.write_all(bytes).await?;
        self.io.flush().await
    }

    /// Takes the first message that `parse` finds; it returns its length with it.
    async fn next<T>(
        &mut self,
        parse: impl Fn(&[u8]) -> io::Result<Option<(T, usize)>>,
    ) -> io::Result<(T, Bytes)> {
        loop {
            if let Some((found, length)) = parse(&self.read)? {
                return Ok((found, self.read.split_to(length).freeze()));
            }
            self.more().await?;
        }
    }
}

/// What the protocols remember across connections.
#[derive(Debug, Default)]
pub(crate) struct State {
    postgres: postgres::Sessions,
    mysql: mysql::sessions::Sessions,
    /// How unknown SSH users are refused.
    unknown_users: ssh::UnknownUsers,
}

/// A client that is listened to.
pub(crate) struct Client<'a> {
    shared: Arc<Shared>,
    state: &'a State,
    listing: Arc<LoginTable>,
    origin: Origin,
    side: Side<ClientIo>,
    shutdown: &'a CancellationToken,
}

/// The service's side, once it is reached.
pub(crate) struct Backend {
    side: Side<UpstreamIo>,
    slot: TunnelSlot,
    route: Arc<Route>,
    instance: Option<HeaderValue>,
    kind: Kind,
}

/// Serves one connection to a port of callers.
pub(crate) async fn serve(
    shared: Arc<Shared>,
    state: &State,
    listing: Arc<LoginTable>,
    origin: Origin,
    client: TcpStream,
    shutdown: &CancellationToken,
) {
    let (from, protocol) = (origin.shown(), listing.protocol);
    let side = Side { io: Either::Left(client), read: BytesMut::new() };
    let caller = Client { shared: Arc::clone(&shared), state, listing, origin, side, shutdown };
    let served = match protocol {
        Protocol::Imap | Protocol::Imaps => lines::serve(caller, imap::Imap).await,
        Protocol::Pop3 | Protocol::Pop3s => lines::serve(caller, pop3::Pop3::default()).await,
        Protocol::Mysql => mysql::serve(caller).await,
        Protocol::Postgres => postgres::serve(caller).await,
        Protocol::Ftp | Protocol::Ftps => ftp::serve(caller).await,
        Protocol::Smtp | Protocol::Smtps => lines::serve(caller, smtp::Smtp::default()).await,
        Protocol::Ssh => ssh::serve(caller).await,
    };
    let Err(error) = served else { return };
    let is_end = matches!(
        error.kind(),
        io::ErrorKind::UnexpectedEof
            | io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::BrokenPipe
    );
    if is_end {
        tracing::debug!(from, %protocol, "client disconnected: {error}");
    } else if let Some(held_back) = shared.log_limit.allow(shared.context.clock.boot()) {
        tracing::info!(from, held_back, %protocol, "client protocol error: {error}");
    }
}

impl Backend {
    fn of(tunnel: Tunnel) -> Self {
        let Tunnel { io, early, slot, route, instance, kind, .. } = tunnel;
        Self { side: Side { io, read: BytesMut::from(&early[..]) }, slot, route, instance, kind }
    }

    /// Relays what both sides say from now on, until one ends or the service is drained.
    async fn relay(
        self,
        client: Side<ClientIo>,
        protocol: Option<Protocol>,
        idle: Duration,
        shutdown: &CancellationToken,
    ) {
        let Self { side: Side { io, read }, mut slot, route, instance, kind } = self;
        slot.wait_for();
        let early = read.freeze();
        let tunnel = Tunnel { io, early, slot, route, instance, is_file: false, protocol, kind };
        let early = client.read.freeze();
        match client.io {
            Either::Left(client) => tunnel::run_plain(client, early, tunnel, idle, shutdown).await,
            Either::Right(client) => tunnel::run(client, early, tunnel, idle, shutdown).await,
        }
    }

    /// Waits for the server's next message, unless its node is lost meanwhile.
    async fn hear<T>(
        &mut self,
        limit: Duration,
        parse: impl Fn(&[u8]) -> io::Result<Option<(T, usize)>>,
    ) -> io::Result<(T, Bytes)> {
        tokio::select! {
            heard = tokio::time::timeout(limit, self.side.next(parse)) => heard?,
            () = self.route.until_lost() => Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }
}

impl<'a> Client<'a> {
    fn offers_tls(&self) -> bool {
        self.listing.tls.is_some()
    }

    fn socket(&self) -> &TcpStream {
        socket_of(&self.side.io)
    }

    /// Where the client called.
    fn port(&self) -> u16 {
        self.socket().local_addr().map(|at| at.port()).unwrap_or_default()
    }

    /// Waits for the next message, for as long as a person may take to type it.
    async fn hear<T>(
        &mut self,
        parse: impl Fn(&[u8]) -> io::Result<Option<(T, usize)>>,
    ) -> io::Result<(T, Bytes)> {
        self.hear_within(self.shared.config.login_timeout, parse).await
    }

    async fn hear_within<T>(
        &mut self,
        limit: Duration,
        parse: impl Fn(&[u8]) -> io::Result<Option<(T, usize)>>,
    ) -> io::Result<(T, Bytes)> {
        tokio::select! {
            heard = tokio::time::timeout(limit, self.side.next(parse)) => heard?,
            () = self.shutdown.cancelled() => Err(io::ErrorKind::ConnectionAborted.into()),
        }
    }

    /// Whether the client begins with TLS. Nothing is taken.
    async fn begins_with_tls(&self) -> io::Result<bool> {
        let mut first = [0];
        let peeked = self.socket().peek(&mut first);
        let some = tokio::time::timeout(self.shared.config.header_timeout, peeked).await??;
        Ok(some == 1 && first[0] == TLS)
    }

    /// Goes on within TLS. What the client said before, unasked, is no part of it: it might be another's.
    async fn secure(self) -> io::Result<Self> {
        if !self.side.read.is_empty() {
            let text = "the client sent data before the response to its TLS request";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        let tls = self.listing.tls.clone();
        self.secure_at_once(tls).await
    }

    /// The same in a protocol that has no answer to the wish: what was read since belongs to TLS.
    async fn secure_at_once(self, tls: Option<Arc<ServerConfig>>) -> io::Result<Self> {
        let Self { shared, state, listing, origin, mut side, shutdown } = self;
        let (Either::Left(socket), Some(tls)) = (side.io, tls) else {
            let text = "the client requested TLS, which is unavailable or already active";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        };
        let early = side.read.split();
        let agreed = TlsAcceptor::from(tls).accept_with(socket, |session| {
            let mut early = &early[..];
            // A fault is found again by what comes next.
            while !early.is_empty()
                && session.read_tls(&mut early).is_ok()
                && session.process_new_packets().is_ok()
            {}
        });
        let stream = tokio::time::timeout(shared.config.header_timeout, agreed).await??;
        let side = Side { io: Either::Right(Box::new(stream)), read: side.read };
        Ok(Self { shared, state, listing, origin: origin.secure(), side, shutdown })
    }

    /// Brings the service's server to the phone. A refusal is logged, and for the protocol to put into words.
    async fn reach(&self, service: &Arc<Service>) -> io::Result<Result<Backend, ErrorResponse>> {
        let (shared, origin) = (Arc::clone(&self.shared), self.origin.clone());
        let ports = ports(self.listing.protocol, self.port());
        let port = service.port_for(&ports);
        let is_resumable =
            matches!(self.listing.protocol, Protocol::Mysql | Protocol::Ftp | Protocol::Ftps);
        let target = tcp::Target { port, is_resumable, ..tcp::Target::default() };
        let reached =
            tcp::reach(shared, service, origin, Some(self.socket()), target, self.shutdown);
        let mut reached = match reached.await.ok_or(io::ErrorKind::ConnectionAborted)? {
            Ok(tunnel) => Backend::of(tunnel),
            Err(answer) => return Ok(Err(answer)),
        };
        service.begin_login(&mut reached.slot);
        let introduction = tcp::introduction(service, &self.origin, self.socket());
        if !introduction.is_empty() {
            reached.side.say(&introduction).await?;
        }
        Ok(Ok(reached))
    }

    /// Makes further connections to the very instance that was reached.
    fn further(&self, service: &Arc<Service>, reached: &Backend) -> SideChannelDialer {
        SideChannelDialer {
            shared: Arc::clone(&self.shared),
            origin: self.origin.clone(),
            service: Arc::clone(service),
            route: Arc::clone(&reached.route),
            instance: reached.instance.clone(),
        }
    }

    /// Carries what both sides say from now on, until one ends.
    async fn carry(self, reached: Backend) {
        let (protocol, idle) = (Some(self.listing.protocol), self.shared.config.tunnel_idle);
        reached.relay(self.side, protocol, idle, self.shutdown).await;
    }

    /// The same client as one whose database session can be resumed.
    fn into_connection(self, service: Arc<Service>) -> session::Connection<'a> {
        let port = service.port_for(&ports(self.listing.protocol, self.port()));
        let introduction = tcp::introduction(&service, &self.origin, self.socket());
        let Self { shared, origin, side: client, shutdown, .. } = self;
        session::Connection { shared, service, origin, port, introduction, client, shutdown }
    }
}

/// The ports at which a service with several may speak this to the proxy, without TLS: the likeliest first.
const fn ports(protocol: Protocol, called: u16) -> [u16; 2] {
    match protocol {
        Protocol::Ftps => [Protocol::Ftp.port(); 2],
        Protocol::Imaps => [Protocol::Imap.port(); 2],
        Protocol::Pop3s => [Protocol::Pop3.port(); 2],
        // What comes from users, and then what comes from other servers.
        Protocol::Smtps => [587, Protocol::Smtp.port()],
        _ => [called, protocol.port()],
    }
}

fn socket_of(client: &ClientIo) -> &TcpStream {
    match client {
        Either::Left(socket) => socket,
        Either::Right(stream) => stream.get_ref().0,
    }
}

/// Whether a side has said all.
fn is_end(read: &io::Result<()>) -> bool {
    matches!(read, Err(error) if error.kind() == io::ErrorKind::UnexpectedEof)
}

/// What a login may be found by: the user's way to a database, the database, the user.
fn names_of(user: &str, database: &str) -> Vec<String> {
    // What separates parts of a name can't be within one.
    let is_plain = |text: &str| !text.is_empty() && !text.contains(['@', '/']);
    let (user, database) =
        (Some(user).filter(|it| is_plain(it)), Some(database).filter(|it| is_plain(it)));
    let both = user.zip(database).map(|(user, database)| format!("{user}@/{database}"));
    let all = [both, database.map(|it| format!("/{it}")), user.map(|it| format!("{it}@"))];
    all.into_iter().flatten().collect()
}
