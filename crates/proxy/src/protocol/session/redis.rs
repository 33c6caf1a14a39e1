//! Redis and Valkey sessions. Their state is the commands that set it, such as `AUTH` and `SELECT`,
//! which are repeated on the new server if the old one accepted them.
//!
//! In each drain one session of each node is its *keeper*. It returns first, loads the node's scripts, and checks that
//! the new server has the old one's keys.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use flocker_base::sync::locked;
use tokio::io::AsyncWriteExt as _;
use tokio::time::Instant;

use self::follower::RedisFollower;
use self::persistence::Keyspace;
use super::probe::Probe;
use super::relay::Follower;
use super::{Resume, history_of, obstacle};
use crate::protocol::{Backend, ClientIo, Side};
use crate::service::activity::ConnectionKind;
use crate::service::sessions::Sessions;

mod command_docs;
mod commands;
mod follower;
mod persistence;
mod resp;
mod scans;
mod scripts;
mod subscriptions;

const DEFAULT_PORT: u16 = 6379;
const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";

#[derive(Debug)]
pub(super) struct Redis {
    follower: RedisFollower,
    is_keeper: bool,
    /// What a keeper has seen on the old server.
    keyspace: Option<Keyspace>,
    has_lost_data: bool,
    /// It has made sure that its node knows the blocking commands.
    has_checked_commands: bool,
    /// It is on a new server, which may lack its scripts.
    needs_scripts: bool,
}

impl Redis {
    pub(super) fn new(sessions: Arc<Sessions>) -> Self {
        let follower = RedisFollower::new(sessions);
        Self {
            follower,
            is_keeper: false,
            keyspace: None,
            has_lost_data: false,
            has_checked_commands: false,
            needs_scripts: false,
        }
    }

    fn logins(&self) -> impl Iterator<Item = &zeroize::Zeroizing<Vec<u8>>> {
        self.follower.setup.iter().filter(|setup| setup.key.is_none()).map(|setup| &setup.command)
    }

    /// Returns whether the server has loaded its data.
    async fn check_server(&mut self, server: &mut Backend) -> io::Result<bool> {
        let reply = call(server, PING).await?;
        if reply.starts_with(b"-DENIED") || reply.starts_with(b"-ERR max number of clients") {
            // The server refuses the connection, and the client is to hear why.
            server.side.read.extend_from_slice(&reply);
            return Ok(true);
        }
        self.follower.is_authenticated = !reply.starts_with(b"-NOAUTH");
        Ok(!reply.starts_with(b"-LOADING"))
    }

    /// Asks which commands block, unless this node has done so lately. Only a session that a move may carry needs to
    /// know, and a proxy for Redis may close the connection at a command that it does not support.
    async fn learn_commands(&mut self, server: &mut Backend) -> io::Result<()> {
        let known = &self.follower.sessions.blocking_commands;
        let may_ask = self.follower.is_authenticated && history_of(server).is_some();
        // Only before its first command: if all sessions asked again after a move, they would lengthen its pause.
        let is_first = may_ask && !std::mem::replace(&mut self.has_checked_commands, true);
        if !is_first || !known.is_outdated(Instant::now()) {
            return Ok(());
        }
        let answer = async {
            let list = call(server, &resp::command(&command_docs::LIST)).await?;
            let Some(request) = command_docs::request(&list) else { return Ok(None) };
            io::Result::Ok(command_docs::parse(&call(server, &request).await?))
        };
        let (described, result) = match answer.await {
            Ok(described) => (described, Ok(())),
            Err(error) => (None, Err(error)),
        };
        known.update(described, Instant::now());
        result
    }

    async fn restore_scripts(&mut self, server: &mut Backend) -> io::Result<()> {
        if self.follower.is_authenticated && std::mem::take(&mut self.needs_scripts) {
            self.follower.scripts.restore(server, &self.follower.sessions).await?;
        }
        Ok(())
    }
}

/// Whether a client's first bytes are a command. A part of one counts only on Redis's own port.
pub(super) fn is_command(bytes: &[u8], port: Option<u16>) -> bool {
    matches!(resp::arguments(bytes, 1), Ok(Some(_)))
        || port == Some(DEFAULT_PORT) && bytes.starts_with(b"*")
}

/// Whether they are an inline command, which only the port tells from a line of another protocol.
pub(super) fn is_inline_command(bytes: &[u8], port: Option<u16>) -> bool {
    port == Some(DEFAULT_PORT)
        && bytes.first().is_some_and(u8::is_ascii_alphabetic)
        && bytes.contains(&b'\n')
        && !crate::codec::http_start::is_request(bytes)
        && !bytes.starts_with(b"PRI * ")
}

async fn call(server: &mut Backend, command: &[u8]) -> io::Result<bytes::Bytes> {
    server.side.say(command).await?;
    Ok(server.side.next(resp::whole).await?.1)
}

#[async_trait]
impl Resume for Redis {
    fn follower(&mut self) -> &mut dyn Follower {
        &mut self.follower
    }

    fn kind(&self) -> ConnectionKind {
        ConnectionKind::Redis
    }

    fn is_pinned(&self) -> bool {
        self.follower.obstacle().is_some()
    }

    fn account(&self) -> u64 {
        commands::hash(self.logins().map(|login| &login[..]).collect::<Vec<_>>())
    }

    fn probe(&self) -> Option<Probe> {
        let logins = self.follower.is_authenticated.then(|| self.logins().cloned().collect())?;
        Some(Box::new(|server| Box::pin(persistence::probe(server, logins))))
    }

    fn listens(&self) -> bool {
        self.follower.listens()
    }

    async fn leave(&mut self, server: &mut Backend, round: u32) -> io::Result<bool> {
        if let Some(reason) = self.follower.obstacle() {
            return Err(obstacle(reason));
        }
        let sessions = Arc::clone(&self.follower.sessions);
        self.is_keeper = server.slot.activity.is_coordinated()
            && self.follower.is_authenticated
            && !self.listens()
            && std::mem::replace(&mut *locked(&sessions.keeper_round), round) != round;
        if self.is_keeper {
            scripts::prune(server, &sessions).await?;
            self.keyspace = Keyspace::read(server).await?;
        }
        Ok(self.is_keeper || self.listens())
    }

    async fn log_out(&mut self, server: &mut Backend, _: &mut Side<ClientIo>) -> io::Result<()> {
        scans::outdate_cursors(&self.follower.sessions);
        self.follower.sessions.blocking_commands.outdate();
        if self.follower.is_blocked() {
            self.follower.withdraw();
            server.side.io.shutdown().await
        } else if self.listens() {
            server.side.say(self.follower.ping()).await
        } else {
            Ok(())
        }
    }

    async fn restore(
        &mut self,
        mut server: Backend,
        _: &mut Side<ClientIo>,
    ) -> io::Result<Option<Backend>> {
        for setup in &self.follower.setup {
            let reply = call(&mut server, &setup.command).await?;
            if reply.starts_with(b"-LOADING") {
                return Ok(None);
            }
            if resp::is_error(&reply) {
                return Err(obstacle(
                    "the new server refused a command that restores the session's state",
                ));
            }
        }
        self.follower.resumed();
        self.needs_scripts = true;
        if self.is_keeper || self.listens() {
            if !self.check_server(&mut server).await? {
                return Ok(None);
            }
            if !self.follower.subscriptions.is_empty() || self.is_keeper {
                self.restore_scripts(&mut server).await?;
                // Another node's keeper may load more, so a keeper looks again before its first command.
                self.needs_scripts = self.is_keeper;
            }
        }
        if let Some(before) = self.keyspace.take() {
            let after = Keyspace::read(&mut server).await?;
            self.has_lost_data = after.is_some_and(|after| after.differs_from(&before));
        }
        Ok(Some(server))
    }

    fn has_lost_data(&self) -> bool {
        self.has_lost_data
    }

    async fn reissue(&mut self, server: &mut Backend) -> io::Result<()> {
        server.side.say(&self.follower.reissue()).await
    }

    /// A server that loads its data accepts connections and logins, and refuses most other commands.
    async fn is_ready(&mut self, server: &mut Backend) -> io::Result<bool> {
        self.follower.is_server_checked = true;
        let is_ready = self.check_server(server).await?;
        if is_ready && server.side.read.is_empty() {
            self.learn_commands(server).await?;
            self.restore_scripts(server).await?;
        }
        Ok(is_ready)
    }
}

#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn read_any(bytes: &[u8]) {
    super::relay::follow_any(bytes, || {
        let mut follower = RedisFollower::default();
        follower.is_server_checked = true;
        follower
    });
    drop((command_docs::request(bytes), command_docs::parse(bytes)));
    if let Ok(Some(((), length))) = resp::whole(bytes) {
        assert!(length <= bytes.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partial_and_inline_commands_count_only_on_the_port_of_redis() {
        for (bytes, expected) in [
            ("*1\r\n$4\r\nPING\r\n", [true, true]),
            ("*1\r\n", [true, false]),
            ("get key\n", [true, false]),
            ("GET / HTTP/1.1\r\n", [false, false]),
            ("PRI * HTTP/2.0\r\n", [false, false]),
            ("\x16\x03\x01\n", [false, false]),
        ] {
            let found = [Some(6379), Some(11211)].map(|port| {
                is_command(bytes.as_bytes(), port) || is_inline_command(bytes.as_bytes(), port)
            });
            assert_eq!(found, expected, "{bytes:?}");
        }
    }
}
