//! The node's own logins to MySQL and MariaDB: to resume a client's session, or to ask the server something.

use std::io;

use flocker_base::Protocol;
use ring::digest::{self, Algorithm, Context};
use zeroize::Zeroizing;

use super::COM_QUIT;
use super::state::{self, Dialect, Server};
use crate::codec::mysql::{self, Greeting, Login, NATIVE, SHA2, framed, packet};
use crate::context::Shared;
use crate::protocol::Backend;
use crate::protocol::inner_tls::{self, Chain};
use crate::protocol::mysql::{NEEDS_PASSWORD, PROVEN};
use crate::service::Service;

/// Errors that refuse an account, not a connection.
const ACCESS_DENIED: [u16; 5] = [1045, 1698, 1862, 3118, 4151];
/// Errors for a missing privilege.
const NOT_PERMITTED: [u16; 4] = [1044, 1142, 1143, 1227];

/// A session without a client.
pub(super) struct OwnSession {
    server: Backend,
    pub(super) dialect: Dialect,
    pub(super) chain: Chain,
}

impl OwnSession {
    pub(super) async fn open(
        (shared, service): (&Shared, &Service),
        mut server: Backend,
        user: &str,
    ) -> io::Result<Self> {
        let (_, said) = server.side.next(framed).await?;
        let greeting = Greeting::read(&said[4..])
            .ok_or_else(|| io::Error::other("the server refused the connection"))?;
        let password =
            shared.continuity.password(service.id, Protocol::Mysql, user).unwrap_or_default();
        let has_tls = greeting.capabilities & mysql::TLS != 0;
        let (server, chain) =
            authenticate(server, &Login::of_node(user), has_tls, &password).await?;
        Ok(Self { server, dialect: Dialect::of(&greeting.version), chain })
    }

    /// The rows, in which a null is empty.
    pub(super) async fn query(&mut self, text: &str) -> io::Result<Vec<Vec<Vec<u8>>>> {
        let mut server = Server::new(&mut self.server.side, self.dialect, 0);
        let result = state::attempt(&mut server, text.as_bytes()).await?;
        let (rows, _) = result.map_err(|code| refusal("a query", code, &NOT_PERMITTED))?;
        Ok(rows
            .into_iter()
            .map(|row| row.into_iter().map(Option::unwrap_or_default).collect())
            .collect())
    }

    pub(super) async fn quit(&mut self) -> io::Result<()> {
        self.server.side.say(&packet(0, &[COM_QUIT])).await
    }
}

fn refusal(what: &str, code: u16, denials: &[u16]) -> io::Error {
    let kind = if denials.contains(&code) {
        io::ErrorKind::PermissionDenied
    } else {
        io::ErrorKind::Other
    };
    io::Error::new(kind, format!("the server refused {what} (error {code})"))
}

pub(super) fn hash(algorithm: &'static Algorithm, parts: &[&[u8]]) -> Vec<u8> {
    let mut context = Context::new(algorithm);
    parts.iter().for_each(|part| context.update(part));
    context.finish().as_ref().to_vec()
}

/// The proof for a server that asks for `mysql_native_password` or `caching_sha2_password`.
fn proof(request: &[u8], password: &[u8]) -> Option<Vec<u8>> {
    let plugin = mysql::asked_for(request)?;
    let nonce = request.get(plugin.len() + 2..)?.get(..20)?;
    let (once, mask) = match std::str::from_utf8(plugin) {
        Ok(NATIVE | SHA2) if password.is_empty() => return Some(Vec::new()),
        Ok(NATIVE) => {
            let sha1 = &digest::SHA1_FOR_LEGACY_USE_ONLY;
            let once = hash(sha1, &[password]);
            let mask = hash(sha1, &[nonce, &hash(sha1, &[&once])]);
            (once, mask)
        }
        Ok(SHA2) => {
            let once = hash(&digest::SHA256, &[password]);
            let mask = hash(&digest::SHA256, &[&hash(&digest::SHA256, &[&once]), nonce]);
            (once, mask)
        }
        _ => return None,
    };
    Some(once.iter().zip(mask).map(|(a, b)| a ^ b).collect())
}

/// Logs in to a server whose greeting has been read.
pub(super) async fn authenticate(
    mut server: Backend,
    login: &Login,
    uses_tls: bool,
    password: &[u8],
) -> io::Result<(Backend, Chain)> {
    let mut chain = Chain::new();
    if uses_tls {
        (server, chain) = inner_tls::request(server, &packet(1, &login.wish_for_tls())).await?;
    }
    server.side.say(&packet(1 + u8::from(uses_tls), &login.introduction(uses_tls))).await?;
    loop {
        let (number, said) = server.side.next(framed).await?;
        let payload = &said[4..];
        let reply = match payload {
            [0, ..] => return Ok((server, chain)),
            _ if payload == PROVEN => continue,
            _ if payload == NEEDS_PASSWORD && uses_tls => Some([password, &[0]].concat()),
            // An unsupported method. Servers block an address whose logins merely break off.
            _ => proof(payload, password)
                .or_else(|| mysql::asked_for(payload).map(mysql::wrong_proof)),
        };
        let Some(reply) = reply.map(Zeroizing::new) else {
            let code = mysql::refused(payload).map_or(0, |(code, _)| code);
            return Err(refusal("the login", code, &ACCESS_DENIED));
        };
        server.side.say(&Zeroizing::new(packet(number.wrapping_add(1), &reply))).await?;
    }
}
