//! The protocols whose clients say within the connection whom they want.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A protocol supported by routes, named by its URL scheme.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// FTP (RFC 959), with explicit TLS at the client's request.
    Ftp,
    /// FTP over implicit TLS.
    Ftps,
    /// IMAP (RFC 9051), with STARTTLS at the client's request.
    Imap,
    /// IMAP over implicit TLS.
    Imaps,
    /// The MySQL and MariaDB protocol.
    Mysql,
    /// POP3 (RFC 1939), with STLS at the client's request.
    Pop3,
    /// POP3 over implicit TLS.
    Pop3s,
    /// The PostgreSQL protocol, version 3.
    Postgres,
    /// SMTP (RFC 5321), with STARTTLS at the client's request.
    Smtp,
    /// SMTP over implicit TLS.
    Smtps,
    /// SSH (RFC 4253).
    Ssh,
}

/// A version of the PROXY protocol, which sends the client's address at the start of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum ProxyProtocol {
    /// A text header.
    V1,
    /// A binary header.
    V2,
}

impl FromStr for ProxyProtocol {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "v1" => Ok(Self::V1),
            "v2" => Ok(Self::V2),
            _ => Err("the PROXY protocol version must be v1 or v2"),
        }
    }
}

/// The protocols, the schemes of their URLs, and their registered ports.
const ALL: [(Protocol, &str, u16); 11] = [
    (Protocol::Ftp, "ftp", 21),
    (Protocol::Ftps, "ftps", 990),
    (Protocol::Imap, "imap", 143),
    (Protocol::Imaps, "imaps", 993),
    (Protocol::Mysql, "mysql", 3306),
    (Protocol::Pop3, "pop3", 110),
    (Protocol::Pop3s, "pop3s", 995),
    (Protocol::Postgres, "postgres", 5432),
    (Protocol::Smtp, "smtp", 25),
    (Protocol::Smtps, "smtps", 465),
    (Protocol::Ssh, "ssh", 22),
];

impl Protocol {
    /// All of them, by name.
    pub fn all() -> impl Iterator<Item = Self> {
        ALL.into_iter().map(|(protocol, ..)| protocol)
    }

    const fn row(self) -> (Self, &'static str, u16) {
        ALL[self as usize]
    }

    /// The scheme of its URLs.
    #[must_use]
    pub const fn scheme(self) -> &'static str {
        self.row().1
    }

    /// The port that it has unless told otherwise.
    #[must_use]
    pub const fn port(self) -> u16 {
        self.row().2
    }

    /// The URL of whom a client says: `anna@` a user, `/shop` a database, `anna@/shop` both, `example.com` a domain.
    #[must_use]
    pub fn url(self, name: &str, port: u16) -> String {
        let (host, path) = name.split_at(name.find('/').unwrap_or(name.len()));
        let port = if port == self.port() { String::new() } else { format!(":{port}") };
        format!("{self}://{host}{port}{path}")
    }

    /// Whether TLS begins with the connection.
    #[must_use]
    pub const fn is_within_tls(self) -> bool {
        matches!(self, Self::Ftps | Self::Imaps | Self::Pop3s | Self::Smtps)
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.scheme())
    }
}

/// The text is the scheme of no protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown protocol")]
pub struct UnknownProtocol;

impl FromStr for Protocol {
    type Err = UnknownProtocol;

    fn from_str(text: &str) -> Result<Self, UnknownProtocol> {
        Self::all().find(|protocol| protocol.scheme() == text).ok_or(UnknownProtocol)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_has_its_own_row() {
        for (at, (protocol, scheme, _)) in ALL.into_iter().enumerate() {
            assert_eq!((protocol as usize, protocol.scheme()), (at, scheme));
            assert_eq!(scheme.parse(), Ok(protocol));
        }
        assert_eq!("gopher".parse::<Protocol>(), Err(UnknownProtocol));
    }
}
