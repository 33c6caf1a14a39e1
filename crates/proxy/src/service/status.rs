//! The status of a connection, and the byte as which it travels between nodes.

/// The protocol that was recognized on a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ConnectionKind {
    /// Any other protocol, or an encrypted one.
    #[default]
    Other,
    /// PostgreSQL.
    Postgres,
    /// MySQL or MariaDB.
    Mysql,
    /// Redis or Valkey.
    Redis,
    /// HTTP/1.1 outside a route. In [`Work`](crate::Work), any HTTP request.
    Http,
    /// A WebSocket, or server-sent events outside a route.
    Stream,
}

/// Why a session of a known protocol cannot be carried.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Obstacle {
    /// The service carries no sessions.
    Disabled,
    /// No password is known for its user.
    Password,
    /// The proxy cannot log in as the client did.
    Login,
    /// It has state that cannot be restored.
    State,
    /// The server refuses the password that the node would log in with.
    Refused,
    /// The server keeps data that a restart loses, or does not say whether it does.
    Volatile,
    /// It is encrypted or compressed up to the server, which reports its transactions. Only the service's node knows this.
    Encrypted,
    /// The same, but the server does not report them. It counts as busy until it closes.
    Unobservable,
}

/// What a connection is doing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct ConnectionStatus {
    /// Its protocol.
    pub kind: ConnectionKind,
    /// What is known to keep it from being carried. The server is asked for more only in an inspection or a drain.
    pub obstacle: Option<Obstacle>,
    /// Whether a long request or transaction is in progress.
    pub is_busy: bool,
}

impl ConnectionStatus {
    pub(super) const KINDS: [ConnectionKind; 6] = {
        use ConnectionKind::{Http, Mysql, Other, Postgres, Redis, Stream};
        [Other, Postgres, Mysql, Redis, Http, Stream]
    };
    pub(super) const OBSTACLES: [Option<Obstacle>; 7] = {
        use Obstacle::{Disabled, Login, Password, Refused, State, Volatile};
        [
            None,
            Some(Disabled),
            Some(Password),
            Some(Login),
            Some(State),
            Some(Refused),
            Some(Volatile),
        ]
    };

    /// Bits 0 to 2 are the kind, bits 3 to 5 the obstacle, and bit 6 says whether it is busy.
    pub(super) fn to_byte(self) -> u8 {
        let obstacle = self.obstacle.map_or(0, |it| it as u8 + 1);
        self.kind as u8 | obstacle << 3 | u8::from(self.is_busy) << 6
    }

    pub(super) fn from_byte(byte: u8) -> Self {
        let obstacle = Self::OBSTACLES.get(usize::from(byte >> 3 & 7)).copied();
        Self {
            kind: Self::KINDS.get(usize::from(byte & 7)).copied().unwrap_or_default(),
            obstacle: obstacle.unwrap_or(Some(Obstacle::State)),
            is_busy: byte & 1 << 6 != 0,
        }
    }
}
