//! MySQL and MariaDB sessions. The client logs in by itself. The servers listen only once they
//! accept logins, so there is no starting server to wait for.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use flocker_base::Protocol;
use tokio::time::Instant;
use zeroize::Zeroizing;

use self::follower::MysqlFollower;
pub(in crate::protocol) use self::ids::Ids;
pub(super) use self::login::log_in;
use self::own_session::authenticate;
use self::state::{Dialect, Server, State};
use self::statements::{COM_STMT_PREPARE, Response};
use super::probe::Probe;
use super::relay::Follower;
use super::{Connection, Resume, Saved, obstacle};
use crate::codec::mysql::{self, Greeting, Login, NATIVE, SHA2, framed, packet};
use crate::context::Shared;
use crate::protocol::{Backend, ClientIo, Side};
use crate::service::Service;
use crate::service::activity::{ConnectionKind, Obstacle};

mod follower;
mod ids;
mod keywords;
mod lexer;
mod login;
mod own_session;
pub(super) mod session_list;
pub(in crate::protocol) mod signature;
mod state;
mod statements;
mod termination;

const COM_QUIT: u8 = 1;

/// A login that the server has accepted.
#[derive(Clone)]
pub(in crate::protocol) struct Account {
    pub(in crate::protocol) login: Login,
    pub(in crate::protocol) greeting: Arc<Greeting>,
    /// The authentication plugin that the server asked for last.
    pub(in crate::protocol) plugin: Vec<u8>,
    /// Whether the client's last proof was not empty.
    pub(in crate::protocol) needs_password: bool,
    /// Whether the proxy speaks TLS to the server.
    pub(in crate::protocol) is_within_tls: bool,
}

struct Mysql<'a> {
    shared: Arc<Shared>,
    service: Arc<Service>,
    account: Account,
    dialect: Dialect,
    ids: &'a dyn Ids,
    follower: MysqlFollower<'a>,
    saved: State,
}

/// Relays a session from the end of its login on.
pub(in crate::protocol) async fn run(
    connection: Connection<'_>,
    server: Backend,
    (account, began): (Account, Instant),
    ids: &dyn Ids,
) {
    let (shared, service) = (Arc::clone(&connection.shared), Arc::clone(&connection.service));
    let dialect = Dialect::of(&account.greeting.version);
    let mut follower = MysqlFollower::new(ids, account.login.capabilities);
    follower.finds_variables = dialect == Dialect::Mysql;
    follower.is_dump = account.login.is_dump();
    let mut session =
        Mysql { shared, service, account, dialect, ids, follower, saved: State::default() };
    Box::pin(connection.run(server, &mut session, began)).await;
}

impl Mysql<'_> {
    /// The known password, or the empty one if the client's own was empty.
    fn password(&self) -> Zeroizing<Vec<u8>> {
        let user = String::from_utf8_lossy(&self.account.login.user);
        let known = self.shared.continuity.password(self.service.id, Protocol::Mysql, &user);
        known.filter(|_| self.account.needs_password).unwrap_or_default()
    }

    const fn server<'b>(&self, backend: &'b mut Backend) -> Server<'b> {
        Server::new(&mut backend.side, self.dialect, self.account.login.capabilities)
    }
}

impl Account {
    /// A server that has just started has no cache for `caching_sha2_password`, and needs the password itself.
    fn needs_tls(&self) -> bool {
        self.is_within_tls || self.needs_password && self.plugin == SHA2.as_bytes()
    }

    async fn log_in(&self, mut server: Backend, password: &[u8]) -> io::Result<(Backend, u32)> {
        let (_, said) = server.side.next(framed).await?;
        let greeting = Greeting::read(&said[4..]).filter(|greeting| self.login.suits(greeting));
        let greeting = greeting.ok_or_else(|| {
            obstacle("the new server's greeting is incompatible with the session")
        })?;
        let (server, _) = authenticate(server, &self.login, self.needs_tls(), password).await?;
        Ok((server, greeting.thread))
    }
}

impl Mysql<'_> {
    /// Prepares the session's statements on a new server.
    async fn prepare_again(&mut self, server: &mut Backend) -> io::Result<()> {
        let differs = || obstacle("a prepared statement differs on the new server");
        let capabilities = self.follower.statements.capabilities();
        for statement in self.follower.statements.open.values_mut() {
            let text = statement.text.as_deref().ok_or_else(differs)?;
            server.side.say(&packet(0, &[&[COM_STMT_PREPARE], text].concat())).await?;
            let (_, first) = server.side.next(framed).await?;
            let mut response = Response::begin(&first[4..], capabilities).ok_or_else(differs)?;
            while !response.is_complete() {
                response.describe(&server.side.next(framed).await?.1[4..]);
            }
            if !statement.prepared_again(&response) {
                return Err(differs());
            }
        }
        Ok(())
    }
}

#[async_trait]
impl Resume for Mysql<'_> {
    fn follower(&mut self) -> &mut dyn Follower {
        &mut self.follower
    }

    fn kind(&self) -> ConnectionKind {
        ConnectionKind::Mysql
    }

    fn detail(&self) -> &[u8] {
        &self.account.login.user
    }

    fn login_obstacle(&self) -> Option<Obstacle> {
        let Account { login, greeting, plugin, needs_password, .. } = &self.account;
        if ![NATIVE, SHA2].iter().any(|known| known.as_bytes() == plugin)
            || login.capabilities & mysql::PLUGIN_AUTH == 0
            || self.account.needs_tls() && greeting.capabilities & mysql::TLS == 0
        {
            return Some(Obstacle::Login);
        }
        (*needs_password && self.password().is_empty()).then_some(Obstacle::Password)
    }

    fn is_pinned(&self) -> bool {
        self.follower.obstacle().is_some() || self.follower.follow_ups.holds_lock
    }

    fn account(&self) -> u64 {
        BuildHasherDefault::<DefaultHasher>::default().hash_one(&self.account.login.user)
    }

    fn probe(&self) -> Option<Probe> {
        let (account, password, dialect) = (self.account.clone(), self.password(), self.dialect);
        Some(Box::new(move |server| {
            Box::pin(async move {
                let (mut backend, _) = account.log_in(server, &password).await?;
                let mut server =
                    Server::new(&mut backend.side, dialect, account.login.capabilities);
                let is_volatile = state::has_memory_tables(&mut server).await?;
                backend.side.say(&packet(0, &[COM_QUIT])).await?;
                Ok(is_volatile.then_some(Obstacle::Volatile))
            })
        }))
    }

    /// The node's queries replace what `ROW_COUNT()` and the like would read.
    fn is_inspectable(&self, is_quiet: bool) -> bool {
        is_quiet && !self.follower.follow_ups.are_used
    }

    async fn save(&mut self, server: &mut Backend, _: &mut Side<ClientIo>) -> io::Result<Saved> {
        if let Some(reason) = self.follower.obstacle() {
            return Err(obstacle(reason));
        }
        self.follower.lose_results();
        self.saved = match State::read(&mut self.server(server)).await {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(Saved::NotYet),
            state => state?,
        };
        Ok(Saved::Done)
    }

    async fn leave(&mut self, server: &mut Backend, _round: u32) -> io::Result<bool> {
        state::release_locks(&mut self.server(server)).await?;
        self.ids.suspend();
        Ok(false)
    }

    async fn log_out(&mut self, server: &mut Backend, _: &mut Side<ClientIo>) -> io::Result<()> {
        server.side.say(&packet(0, &[COM_QUIT])).await
    }

    async fn restore(
        &mut self,
        server: Backend,
        _: &mut Side<ClientIo>,
    ) -> io::Result<Option<Backend>> {
        let (mut server, thread) = self.account.log_in(server, &self.password()).await?;
        match self.saved.restore(&mut self.server(&mut server)).await {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(None),
            restored => restored?,
        }
        self.saved = State::default();
        self.prepare_again(&mut server).await?;
        if let Some(command) = self.follower.set_option {
            server.side.say(&packet(0, &command)).await?;
            if !matches!(server.side.next(framed).await?.1[4..], [0 | 0xfe, ..]) {
                return Err(obstacle("the new server refused its options"));
            }
        }
        self.ids.renumber(thread);
        self.follower.resumed();
        Ok(Some(server))
    }
}

#[cfg(any(test, feature = "fuzzing"))]
pub(in crate::protocol) fn read_any(bytes: &[u8]) {
    let ids = ids::ServerIds::default();
    let mut statements =
        statements::Statements::new(if bytes.len().is_multiple_of(2) { 0 } else { u32::MAX });
    if let Some(response) = Response::begin(b"\0\x01\0\0\0\0\0\x02\0", 0)
        && statements.id_for(&response).is_ok()
    {
        statements.add(Some(bytes::Bytes::new()), &response);
        for command in [statements::COM_STMT_EXECUTE, statements::COM_STMT_BULK_EXECUTE] {
            let payload = [&[command, 1, 0, 0, 0], bytes].concat();
            statements.open.values_mut().for_each(|it| _ = it.prepared_again(&response));
            if let Ok(Some((replaced, _))) = statements.command(&payload) {
                assert!(replaced <= payload.len());
            }
        }
    }
    super::relay::follow_any(bytes, || {
        let mut follower = MysqlFollower::new(&ids, 0);
        follower.finds_variables = true;
        follower.resumed();
        follower
    });
    if let Some(columns) = state::columns(bytes) {
        assert!(columns.iter().flatten().map(Vec::len).sum::<usize>() <= bytes.len());
    }
}
