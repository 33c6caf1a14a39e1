//! Recognizes, by its first messages, a database connection whose statements a node cannot read. Pure.

use flocker_base::Protocol;

use super::mysql::{Greeting, HIDDEN};
use super::postgres::{Opening, opening};

/// How the two versions of the PROXY protocol begin.
const PROXY_HEADERS: [&[u8]; 2] = [b"PROXY ", b"\r\n\r\n\0"];
const TLS_HANDSHAKE: u8 = 22;
/// The ALPN list of a PostgreSQL client that begins with TLS.
const POSTGRES_ALPN: &[u8] = b"\0\x0b\x0apostgresql";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Negotiation {
    #[default]
    New,
    MysqlGreeted,
    PostgresRequested,
    /// TLS, GSSAPI, or MySQL's compression.
    Encrypted(Protocol),
    /// Readable, or not a database.
    Other,
}

impl Negotiation {
    pub(crate) fn after_client(self, bytes: &[u8]) -> Self {
        let last = &bytes[bytes.len().saturating_sub(8)..];
        let is_request = || matches!(opening(last), Ok(Some((Opening::Tls | Opening::Gss, _))));
        let has_alpn = || bytes.windows(POSTGRES_ALPN.len()).any(|it| it == POSTGRES_ALPN);
        match (self, bytes) {
            (Self::Encrypted(_) | Self::Other, _) | (_, []) => self,
            (Self::New | Self::PostgresRequested, _) if is_request() => Self::PostgresRequested,
            _ if PROXY_HEADERS.iter().any(|header| bytes.starts_with(header)) => self,
            (Self::New, [TLS_HANDSHAKE, ..]) if has_alpn() => Self::Encrypted(Protocol::Postgres),
            (Self::MysqlGreeted, &[_, _, 0, 1, a, b, c, d, ..])
                if u32::from_le_bytes([a, b, c, d]) & HIDDEN != 0 =>
            {
                Self::Encrypted(Protocol::Mysql)
            }
            _ => Self::Other,
        }
    }

    pub(crate) fn after_server(self, bytes: &[u8]) -> Self {
        match (self, bytes) {
            (Self::Encrypted(_), _) | (_, []) | (Self::PostgresRequested, b"N") => self,
            (Self::PostgresRequested, b"S" | b"G") => Self::Encrypted(Protocol::Postgres),
            (Self::New, [_, 0, 0, 0, payload @ ..]) if Greeting::read(payload).is_some() => {
                Self::MysqlGreeted
            }
            _ => Self::Other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::mysql::packet;

    #[test]
    fn only_encrypted_database_connections_are_recognized() {
        let greeting = packet(0, &Greeting::common(&[], true).write(1, &[b'x'; 20]));
        let [postgres, mysql] = [Protocol::Postgres, Protocol::Mysql].map(Negotiation::Encrypted);
        let tls = b"\0\0\0\x08\x04\xd2\x16\x2f";
        // The client and the server take turns.
        let cases: [(&[&[u8]], _); 8] = [
            (&[tls, b"S", b"\x16\x03"], postgres),
            (&[b"\0\0\0\x08\x04\xd2\x16\x30", b"N", tls, b"S"], postgres),
            (&[b"\x16\x03\x01..\0\x0b\x0apostgresql.."], postgres),
            (&[b"PROXY UNKNOWN\r\n", &greeting, b"\x20\0\0\x01\0\x0a\0\0"], mysql),
            (&[b"", &greeting, b"\x40\0\0\x01\0\x02\0\0"], Negotiation::Other),
            (&[tls, b"N", b"\0\0\0\x09\0\x03\0\0\0"], Negotiation::Other),
            (&[tls, b"HTTP/1.1 400"], Negotiation::Other),
            (&[b"\x16\x03\x01..\x02h2"], Negotiation::Other),
        ];
        for (messages, expected) in cases {
            let found = messages.chunks(2).fold(Negotiation::New, |state, pair| {
                state.after_client(pair[0]).after_server(pair.get(1).copied().unwrap_or_default())
            });
            assert_eq!(found, expected, "{messages:?}");
        }
    }
}
