//! MySQL and MariaDB sessions. The client logs in by itself. The servers listen only once they
//! accept logins, so there is no starting server to wait for.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use flocker_base::Protocol;
use ring::digest::{self, Algorithm, Context};
use tokio::time::{Instant, sleep};
use zeroize::Zeroizing;

use self::follower::MysqlFollower;
use self::state::State;
use super::relay::Follower;
use super::{Connection, Resume, login_deadline, obstacle};
use crate::codec::mysql::{self, Answer, Greeting, HIDDEN, Login, NATIVE, framed, packet};
use crate::context::Shared;
use crate::protocol::Backend;
use crate::protocol::mysql::inner_tls;
use crate::service::Service;
use crate::service::sessions::Alias;

mod follower;
mod state;

const COM_QUIT: u8 = 1;

/// A login that the server has accepted.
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
    /// Told the connection id of each new server.
    renumber: &'a (dyn Fn(u32) + Sync),
    follower: MysqlFollower,
    saved: State,
}

/// Relays the login of a client whose server has just greeted it, and then its session.
pub(super) async fn log_in(mut connection: Connection<'_>, mut server: Backend) -> io::Result<()> {
    let (drained, limit) = (login_deadline(&server), connection.shared.config.login_timeout);
    let (shutdown, route) = (connection.shutdown, Arc::clone(&server.route));
    connection.service.begin_login(&mut server.slot);
    let account = tokio::select! {
        account = relay_login(&mut connection, &mut server) => account,
        () = drained => return Ok(()),
        () = sleep(limit) => return Ok(()),
        () = route.until_lost() => return Ok(()),
        () = shutdown.cancelled() => return Ok(()),
    };
    let Ok(Some(account)) = account else {
        connection.tunnel(server).await;
        return Ok(());
    };
    // The client knows the old server's id for its connection, which the new server may give to another.
    let (sessions, shown) = (Arc::clone(&connection.service.sessions), account.greeting.thread);
    let alias = std::sync::OnceLock::<Alias>::new();
    let renumber = |_| {
        alias.get_or_init(|| sessions.alias(shown.to_le_bytes().to_vec(), Vec::new()));
    };
    run(connection, server, (account, Instant::now()), &renumber).await;
    Ok(())
}

/// The account, if the server accepts it and the session is neither encrypted nor compressed.
async fn relay_login(
    Connection { client, .. }: &mut Connection<'_>,
    server: &mut Backend,
) -> io::Result<Option<Account>> {
    let Some(greeting) = Greeting::read(&server.side.read[4..]) else { return Ok(None) };
    client.say(&server.side.read.split()).await?;
    let length = loop {
        if let Some((_, length)) = framed(&client.read)? {
            break length;
        }
        tokio::select! {
            more = client.more() => more?,
            more = server.side.more() => return more.map(|()| None),
        }
    };
    let login = match Answer::read(&client.read[4..length], &greeting)? {
        Answer::Login(login) if login.capabilities & HIDDEN == 0 => login,
        _ => return Ok(None),
    };
    let mut needs_password = mysql::has_proof(&client.read[4..length]);
    server.side.say(&client.read.split_to(length)).await?;
    let mut plugin = greeting.plugin.clone().into_bytes();
    // A command has the sequence number 0. It waits until the follower can see it.
    let authentication = |bytes: &[u8]| Ok(framed(bytes)?.filter(|(number, _)| *number > 0));
    loop {
        tokio::select! {
            said = client.next(authentication) => {
                let said = said?.1;
                needs_password = said.len() > 4;
                server.side.say(&said).await?;
            }
            said = server.side.next(framed) => {
                let said = said?.1;
                if let Some(asked) = mysql::asked_for(&said[4..]) {
                    plugin = asked.to_vec();
                }
                let is_accepted = said.get(4) == Some(&0);
                if is_accepted {
                    server.slot.wait_for();
                }
                client.say(&said).await?;
                if is_accepted {
                    let (greeting, is_within_tls) = (Arc::new(greeting), false);
                    let account = Account { login, greeting, plugin, needs_password, is_within_tls };
                    return Ok(Some(account));
                }
            }
        }
    }
}

/// Relays a session from the end of its login on.
pub(in crate::protocol) async fn run(
    connection: Connection<'_>,
    server: Backend,
    (account, began): (Account, Instant),
    renumber: &(dyn Fn(u32) + Sync),
) {
    let (shared, service) = (Arc::clone(&connection.shared), Arc::clone(&connection.service));
    let follower = MysqlFollower::new(Arc::clone(&service.sessions));
    let mut session =
        Mysql { shared, service, account, renumber, follower, saved: State::default() };
    Box::pin(connection.run(server, &mut session, began)).await;
}

fn hash(algorithm: &'static Algorithm, parts: &[&[u8]]) -> Vec<u8> {
    let mut context = Context::new(algorithm);
    parts.iter().for_each(|part| context.update(part));
    context.finish().as_ref().to_vec()
}

/// The proof of `mysql_native_password`.
fn native_proof(password: &[u8], nonce: &[u8]) -> Vec<u8> {
    if password.is_empty() {
        return Vec::new();
    }
    let sha1 = &digest::SHA1_FOR_LEGACY_USE_ONLY;
    let once = hash(sha1, &[password]);
    let mask = hash(sha1, &[nonce, &hash(sha1, &[&once])]);
    once.iter().zip(mask).map(|(a, b)| a ^ b).collect()
}

impl Mysql<'_> {
    /// The known password, or the empty one if the client's own was empty.
    fn password(&self) -> Zeroizing<Vec<u8>> {
        let user = String::from_utf8_lossy(&self.account.login.user);
        let known = self.shared.continuity.password(self.service.id, Protocol::Mysql, &user);
        known.filter(|_| self.account.needs_password).unwrap_or_default()
    }

    async fn log_in(&self, mut server: Backend) -> io::Result<(Backend, u32)> {
        let Account { login, is_within_tls, .. } = &self.account;
        let (_, said) = server.side.next(framed).await?;
        let greeting = Greeting::read(&said[4..]).filter(|greeting| login.suits(greeting));
        let greeting =
            greeting.ok_or_else(|| obstacle("the new server's greeting does not suit it"))?;
        let mut number = 1;
        if *is_within_tls {
            server.side.say(&packet(number, &login.wish_for_tls())).await?;
            server = inner_tls::begin(server).await?;
            number += 1;
        }
        server.side.say(&packet(number, &login.introduction(*is_within_tls))).await?;
        loop {
            let (number, said) = server.side.next(framed).await?;
            let payload = &said[4..];
            if payload.first() == Some(&0) {
                return Ok((server, greeting.thread));
            }
            let nonce = payload.get(NATIVE.len() + 2..).and_then(|rest| rest.get(..20));
            let Some(nonce) =
                nonce.filter(|_| mysql::asked_for(payload) == Some(NATIVE.as_bytes()))
            else {
                let code = mysql::refused(payload).map_or(0, |(code, _)| code);
                return Err(obstacle(format!("the new server refused the login (error {code})")));
            };
            let proof = native_proof(&self.password(), nonce);
            server.side.say(&packet(number.wrapping_add(1), &proof)).await?;
        }
    }
}

#[async_trait]
impl Resume for Mysql<'_> {
    fn follower(&mut self) -> &mut dyn Follower {
        &mut self.follower
    }

    async fn save(&mut self, server: &mut Backend) -> io::Result<()> {
        let Account { login, greeting, plugin, needs_password, .. } = &self.account;
        if !greeting.version.contains("MariaDB") {
            return Err(obstacle("only MariaDB reports all state of a session"));
        }
        if plugin != NATIVE.as_bytes() || login.capabilities & mysql::PLUGIN_AUTH == 0 {
            return Err(obstacle("the authentication method is not supported"));
        }
        if *needs_password && self.password().is_empty() {
            let user = login.user.escape_ascii();
            return Err(obstacle(format!("no password is known for user \"{user}\"")));
        }
        if let Some(reason) = self.follower.obstacle {
            return Err(obstacle(reason));
        }
        self.saved = State::read(&mut server.side).await?;
        server.side.say(&packet(0, &[COM_QUIT])).await
    }

    async fn restore(&mut self, server: Backend) -> io::Result<Option<Backend>> {
        let (mut server, thread) = self.log_in(server).await?;
        std::mem::take(&mut self.saved).restore(&mut server.side).await?;
        (self.renumber)(thread);
        self.follower.resumed();
        Ok(Some(server))
    }
}

#[cfg(any(test, feature = "fuzzing"))]
pub(in crate::protocol) fn read_any(bytes: &[u8]) {
    super::relay::follow_any(bytes, || {
        let mut follower = MysqlFollower::new(Arc::default());
        follower.resumed();
        follower
    });
    if let Some(columns) = state::columns(bytes) {
        assert!(columns.iter().flatten().map(Vec::len).sum::<usize>() <= bytes.len());
    }
}
