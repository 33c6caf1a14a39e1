//! Redis and Valkey sessions. Their state is the commands that set it, such as `AUTH` and `SELECT`,
//! which are repeated on the new server if the old one accepted them.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;

use self::follower::RedisFollower;
use super::relay::Follower;
use super::{Resume, obstacle};
use crate::protocol::Backend;
use crate::service::activity::ConnectionKind;
use crate::service::sessions::Sessions;

mod follower;
mod resp;

const PING: &[u8] = b"*1\r\n$4\r\nPING\r\n";

#[derive(Debug)]
pub(super) struct Redis(RedisFollower);

impl Redis {
    pub(super) fn new(sessions: Arc<Sessions>) -> Self {
        Self(RedisFollower::new(sessions))
    }
}

/// Whether a client's first bytes are a command.
pub(super) fn is_command(bytes: &[u8]) -> bool {
    matches!(resp::arguments(bytes, 1), Ok(Some(_)))
}

async fn call(server: &mut Backend, command: &[u8]) -> io::Result<bytes::Bytes> {
    server.side.say(command).await?;
    Ok(server.side.next(resp::whole).await?.1)
}

#[async_trait]
impl Resume for Redis {
    fn follower(&mut self) -> &mut dyn Follower {
        &mut self.0
    }

    fn kind(&self) -> ConnectionKind {
        ConnectionKind::Redis
    }

    fn is_pinned(&self) -> bool {
        self.0.obstacle.is_some()
    }

    async fn save(&mut self, _server: &mut Backend) -> io::Result<()> {
        self.0.suspended();
        self.0.obstacle.map_or(Ok(()), |reason| Err(obstacle(reason)))
    }

    async fn restore(&mut self, mut server: Backend) -> io::Result<Option<Backend>> {
        for setup in &self.0.setup {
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
        self.0.resumed();
        Ok(Some(server))
    }

    /// A server that loads its data accepts connections and logins, and refuses most other commands.
    async fn is_ready(&mut self, server: &mut Backend) -> io::Result<bool> {
        self.0.is_server_checked = true;
        let reply = call(server, PING).await?;
        if reply.starts_with(b"-DENIED") || reply.starts_with(b"-ERR max number of clients") {
            // The server refuses the connection, and the client is to hear why.
            server.side.read.extend_from_slice(&reply);
        }
        Ok(!reply.starts_with(b"-LOADING"))
    }
}

#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn read_any(bytes: &[u8]) {
    super::relay::follow_any(bytes, || {
        let mut follower = RedisFollower::default();
        follower.is_server_checked = true;
        follower
    });
    if let Ok(Some(((), length))) = resp::whole(bytes) {
        assert!(length <= bytes.len());
    }
}
