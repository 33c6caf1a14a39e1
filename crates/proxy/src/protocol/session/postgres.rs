//! PostgreSQL sessions. The client logs in by itself; a server that is starting refuses that, and
//! the proxy tries again for the client meanwhile.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use flocker_base::Protocol;
use tokio::time::{Instant, sleep};

use self::dialogue::Dialogue;
use self::follower::{Cursor, PostgresFollower, conforming_strings};
use self::state::State;
use super::probe::Probe;
use super::relay::Follower;
use super::{Connection, Resume, Saved, drained_for, retry_pause};
use crate::codec::postgres::{
    CANCEL, CANNOT_CONNECT_NOW, KeyFinder, Opening, fatal, is_too_early, opening,
};
use crate::context::Shared;
use crate::protocol::{Backend, ClientIo, Side, is_end};
use crate::service::Service;
use crate::service::activity::{ConnectionKind, Obstacle};
use crate::service::sessions::Alias;
use crate::tunnel::drain::WHY;

mod dialogue;
mod follower;
mod lexer;
mod login;
mod sequences;
pub(super) mod session_list;
mod settings;
mod stale;
mod state;
mod wire;

/// How long a drain waits for a client to log in, even on a busy machine. A slow server gets the whole drain.
const LOGIN_PATIENCE: Duration = Duration::from_secs(3);
/// How often an opening message is sent again because its server closed the connection without a reply.
const MAX_REDIALS: u8 = 5;
const REDIAL_PAUSE: Duration = Duration::from_millis(100);
/// `AuthenticationOk`.
const TRUSTED: &[u8] = b"R\0\0\0\x08\0\0\0\0";

/// A session whose client the server has accepted.
struct Postgres {
    shared: Arc<Shared>,
    service: Arc<Service>,
    user: String,
    startup: Bytes,
    needs_password: bool,
    /// The cancel key that the client knows.
    key: Option<Vec<u8>>,
    alias: Option<Alias>,
    follower: PostgresFollower,
    saved: State,
}

/// What the client's own login came to.
enum Login {
    Accepted {
        key: Option<Vec<u8>>,
        needs_password: bool,
        has_conforming_strings: bool,
    },
    /// One side hung up.
    Over,
    /// The server takes nobody yet. The client has heard nothing of it.
    TooEarly,
    /// The server closed the connection without a reply, and has received only the startup message.
    Unanswered,
}

/// Whether to connect again after a server has closed without a reply, as a stopping one does. Pauses first.
/// A service with a single place needs no retry, because its drain waits for logins.
async fn may_redial(service: &Service, redials: &mut u8) -> bool {
    if !service.is_shared() || *redials >= MAX_REDIALS {
        return false;
    }
    *redials += 1;
    sleep(REDIAL_PAUSE).await;
    true
}

/// Whether a client's first bytes are a whole opening message.
pub(super) fn is_opening(bytes: &[u8]) -> bool {
    matches!(opening(bytes), Ok(Some((_, length))) if length == bytes.len())
}

/// The request that cancels a query of the session whose client knows this key.
pub(in crate::protocol) fn cancel_request(service: &Service, key: &[u8]) -> Vec<u8> {
    let current = service.sessions.resolve(key);
    let body =
        [&CANCEL.to_be_bytes()[..], current.as_ref().map_or(key, |alias| &alias.current[..])]
            .concat();
    wire::message(0, &[&body]).split_off(1)
}

/// Serves a client that was recognized by its opening message.
pub(super) async fn open(mut connection: Connection<'_>, mut server: Backend) -> io::Result<()> {
    let mut redials = 0;
    while let Ok(Some((wish, length))) = opening(&connection.client.read) {
        let said = connection.client.read.split_to(length).freeze();
        server.slot.activity.encrypted.note_client(&said);
        match wish {
            Opening::Start { user, .. } => {
                return start(connection, Some(server), (&user, &said), |_| ()).await;
            }
            Opening::Cancel(key) => {
                server.side.say(&cancel_request(&connection.service, &key)).await?;
                break;
            }
            Opening::Tls | Opening::Gss => {}
        }
        let deadline = drained_for(&server, LOGIN_PATIENCE);
        let declined = async {
            if server.side.say(&said).await.is_err() || server.side.more().await.is_err() {
                return Ok(None);
            }
            if server.side.read != b"N"[..] {
                return io::Result::Ok(Some(false));
            }
            connection.client.say(&server.side.read.split()).await?;
            while matches!(opening(&connection.client.read), Ok(None)) {
                connection.client.more().await?;
            }
            Ok(Some(true))
        };
        let is_declined = tokio::select! {
            declined = declined => declined?,
            () = deadline => return Ok(()),
            () = sleep(connection.shared.config.login_timeout) => return Ok(()),
            () = connection.shutdown.cancelled() => return Ok(()),
        };
        let Some(is_declined) = is_declined else {
            drop(server);
            if !may_redial(&connection.service, &mut redials).await {
                return Ok(());
            }
            let Ok(next) = connection.dial().await? else { return Ok(()) };
            server = next;
            let unsent = [&said[..], &connection.client.read[..]].concat();
            connection.client.read = unsent.as_slice().into();
            continue;
        };
        if !is_declined {
            break;
        }
    }
    connection.tunnel(server).await;
    Ok(())
}

/// Serves a client from its startup message on. What `note_key` returns lives as long as the session.
pub(in crate::protocol) async fn start<T>(
    mut connection: Connection<'_>,
    mut connected: Option<Backend>,
    (user, startup): (&str, &Bytes),
    note_key: impl FnOnce(&[u8]) -> T,
) -> io::Result<()> {
    let (mut first_attempt, mut redials) = (None, 0);
    let mut follower = PostgresFollower::default();
    let (server, key, needs_password) = loop {
        let dialed = match connected.take() {
            Some(server) => Ok(server),
            None => connection.dial().await?,
        };
        let mut server = match dialed {
            Ok(server) => server,
            Err(refusal) => {
                let text = format!("flocker: {}", refusal.text);
                return connection.client.say(&fatal(CANNOT_CONNECT_NOW, &text)).await;
            }
        };
        let began = *first_attempt.get_or_insert_with(Instant::now);
        let may_wait = began.elapsed() < connection.shared.config.max_hold;
        match relay_login(&mut connection, &mut server, startup, may_wait).await? {
            Login::Accepted { key, needs_password, has_conforming_strings } => {
                follower.has_conforming_strings = has_conforming_strings;
                break (server, key, needs_password);
            }
            Login::Over => {
                connection.tunnel(server).await;
                return Ok(());
            }
            Login::TooEarly => drop(server),
            Login::Unanswered => {
                drop(server);
                if !may_redial(&connection.service, &mut redials).await {
                    return Ok(());
                }
            }
        }
        sleep(retry_pause(began)).await;
    };
    let _noted = key.as_deref().map(note_key);
    let mut session = Postgres {
        shared: Arc::clone(&connection.shared),
        service: Arc::clone(&connection.service),
        user: user.to_owned(),
        startup: Bytes::copy_from_slice(startup),
        needs_password,
        key,
        alias: None,
        follower,
        saved: State::default(),
    };
    Box::pin(connection.run(server, &mut session, Instant::now())).await;
    Ok(())
}

/// Relays the login until the server is ready for queries. What either side sends behind it stays in its buffer.
async fn relay_login(
    connection: &mut Connection<'_>,
    server: &mut Backend,
    startup: &[u8],
    mut may_wait: bool,
) -> io::Result<Login> {
    if server.side.say(startup).await.is_err() {
        return Ok(Login::Unanswered);
    }
    let Connection { client, shared, shutdown, .. } = connection;
    let (mut finder, mut needs_password) = (KeyFinder::default(), None);
    let mut has_conforming_strings = true;
    let mut limit = pin!(sleep(shared.config.login_timeout));
    let mut drained = pin!(drained_for(server, LOGIN_PATIENCE));
    let (mut is_clients_turn, mut is_repeatable) = (false, true);
    while !finder.is_ready {
        // A client may send its first query early. It waits until the follower can see it.
        while let Some((b'p', length)) = wire::whole(&client.read)? {
            server.side.say(&client.read.split_to(length)).await?;
            (is_clients_turn, is_repeatable) = (false, false);
        }
        let more = tokio::select! {
            more = client.more() => more,
            more = server.side.more() => {
                if std::mem::take(&mut is_repeatable) && more.is_err() {
                    return Ok(Login::Unanswered);
                }
                more
            }
            () = &mut limit => Err(io::ErrorKind::TimedOut.into()),
            () = &mut drained, if is_clients_turn => Err(io::ErrorKind::ConnectionAborted.into()),
            () = server.route.until_lost() => Err(io::ErrorKind::ConnectionAborted.into()),
            () = shutdown.cancelled() => Err(io::ErrorKind::ConnectionAborted.into()),
        };
        if is_end(&more) {
            return Ok(Login::Over);
        }
        more?;
        if may_wait {
            match is_too_early(&server.side.read) {
                None => continue,
                Some(true) => return Ok(Login::TooEarly),
                Some(false) => may_wait = false,
            }
        }
        let mut said = Vec::new();
        while !finder.is_ready {
            let Ok(whole) = wire::whole(&server.side.read) else {
                client.say(&said).await?;
                return Ok(Login::Over);
            };
            let Some((kind, length)) = whole else { break };
            let message = server.side.read.split_to(length);
            if kind == b'R' {
                needs_password.get_or_insert(message != TRUSTED);
                // All but `AuthenticationOk` and `AuthenticationSASLFinal` ask for something.
                is_clients_turn = !matches!(message.get(8), Some(0 | 12));
            }
            has_conforming_strings = conforming_strings(&message).unwrap_or(has_conforming_strings);
            finder.look(&message);
            said.extend_from_slice(&message);
        }
        client.say(&said).await?;
    }
    let needs_password = needs_password != Some(false);
    Ok(Login::Accepted { key: finder.key, needs_password, has_conforming_strings })
}

/// The node's own login. Returns the new session's cancel key; `None` if the server is still starting.
async fn log_in(
    (shared, service): (&Shared, &Service),
    (user, startup): (&str, &[u8]),
    server: &mut Backend,
) -> io::Result<Option<Vec<u8>>> {
    let password = shared.continuity.password(service.id, Protocol::Postgres, user);
    let password = password.as_ref().map(|password| &password[..]);
    let account = login::Account { user, password, sessions: &service.sessions };
    account.log_in(&mut server.side, startup).await
}

#[async_trait]
impl Resume for Postgres {
    fn follower(&mut self) -> &mut dyn Follower {
        &mut self.follower
    }

    fn kind(&self) -> ConnectionKind {
        ConnectionKind::Postgres
    }

    fn detail(&self) -> &[u8] {
        self.user.as_bytes()
    }

    fn login_obstacle(&self) -> Option<Obstacle> {
        if self.startup.windows(13).any(|word| word == b"\0replication\0") {
            return Some(Obstacle::State);
        }
        let password =
            || self.shared.continuity.password(self.service.id, Protocol::Postgres, &self.user);
        (self.needs_password && password().is_none()).then_some(Obstacle::Password)
    }

    fn is_pinned(&self) -> bool {
        self.follower.settings.hindrance().is_some()
    }

    fn account(&self) -> u64 {
        let mut fields = self.startup.get(8..).unwrap_or_default().split(|byte| *byte == 0);
        let database = fields.find(|field| *field == b"database").and_then(|_| fields.next());
        BuildHasherDefault::<DefaultHasher>::default().hash_one((&self.user, database))
    }

    fn probe(&self) -> Option<Probe> {
        let (user, startup) = (self.user.clone(), self.startup.clone());
        let (shared, service) = (Arc::clone(&self.shared), Arc::clone(&self.service));
        Some(Box::new(|mut server| {
            Box::pin(async move {
                log_in((&shared, &service), (&user, &startup), &mut server).await?;
                server.side.say(&wire::message(b'X', &[])).await.map(|()| None)
            })
        }))
    }

    fn is_inspectable(&self, _is_quiet: bool) -> bool {
        true
    }

    fn wants_inspection(&self) -> bool {
        self.follower.cursor == Cursor::Uncertain
    }

    fn has_work(&self) -> bool {
        self.follower.cursor != Cursor::None
    }

    fn listens(&self) -> bool {
        self.saved.listens()
    }

    async fn save(
        &mut self,
        server: &mut Backend,
        client: &mut Side<ClientIo>,
    ) -> io::Result<Saved> {
        if self.login_obstacle() == Some(Obstacle::State) {
            return Ok(Saved::Done);
        }
        let mut dialogue = Dialogue { server: &mut server.side, client, passes: b"AS" };
        match self.saved.read(&mut dialogue, &mut self.follower).await {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(Saved::NotYet),
            saved => saved,
        }
    }

    async fn log_out(
        &mut self,
        server: &mut Backend,
        client: &mut Side<ClientIo>,
    ) -> io::Result<()> {
        if self.listens() {
            // The server sends pending notifications before it says that it is ready.
            Dialogue { server: &mut server.side, client, passes: b"A" }.ask(wire::SYNC).await?;
        }
        server.side.say(&wire::message(b'X', &[])).await
    }

    async fn restore(
        &mut self,
        mut server: Backend,
        client: &mut Side<ClientIo>,
    ) -> io::Result<Option<Backend>> {
        let logged_in =
            log_in((&self.shared, &self.service), (&self.user, &self.startup), &mut server);
        let Some(key) = logged_in.await? else { return Ok(None) };
        let mut dialogue = Dialogue { server: &mut server.side, client, passes: b"A" };
        self.follower.stale = match self.saved.restore(&mut dialogue).await {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(None),
            stale => stale?,
        };
        (self.saved, self.follower.is_resumed) = (State::default(), true);
        self.alias = self.key.clone().map(|shown| self.service.sessions.alias(shown, key));
        Ok(Some(server))
    }

    fn farewell(&self) -> Vec<u8> {
        // "Admin shutdown", as a server says it that stops: clients connect again.
        fatal("57P01", WHY)
    }
}

#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn read_any(bytes: &[u8]) {
    super::relay::follow_any(bytes, PostgresFollower::default);
    super::relay::follow_any(bytes, || {
        let mut follower = PostgresFollower::default();
        (follower.is_resumed, follower.cursor) = (true, Cursor::Open);
        follower.stale.insert(Vec::new(), stale::Stale::Changed);
        follower
    });
    assert!(wire::row_type(bytes).len() <= bytes.len());
    sequences::read_any(bytes);
    settings::read_any(bytes);
    if let Some(columns) = wire::columns(bytes) {
        assert!(columns.iter().map(Vec::len).sum::<usize>() <= bytes.len());
    }
    if let Some(challenge) = login::Challenge::read(bytes, "") {
        assert!(challenge.iterations.get() <= login::MAX_ITERATIONS);
    }
}
