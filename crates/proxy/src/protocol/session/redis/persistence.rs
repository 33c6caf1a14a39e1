//! Finds out whether a Redis server keeps its data through a restart: beforehand from its settings, and afterwards by
//! counting its keys, which also notices a data directory outside the volume.

use std::collections::BTreeMap;
use std::io;

use zeroize::Zeroizing;

use super::{call, resp};
use crate::protocol::Backend;
use crate::service::activity::Obstacle;

/// Keys with so many milliseconds left to live, on average, do not all expire during a move.
const LONG_TTL_MS: u64 = 60_000;

/// What `INFO keyspace` says.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Keyspace {
    /// For each database that has any, the number of keys that never expire.
    permanent: BTreeMap<String, u64>,
    has_keys: bool,
    has_lasting_keys: bool,
}

impl Keyspace {
    /// `None` if the server does not say.
    pub(super) async fn read(server: &mut Backend) -> io::Result<Option<Self>> {
        let reply = call(server, &resp::command(&["INFO", "keyspace"])).await?;
        Ok((!resp::is_error(&reply)).then(|| Self::parse(&String::from_utf8_lossy(&reply))))
    }

    fn parse(text: &str) -> Self {
        let mut keyspace = Self::default();
        for (database, fields) in
            text.lines().filter_map(|line| line.strip_prefix("db")?.split_once(':'))
        {
            let field = |name: &str| {
                fields
                    .split(',')
                    .find_map(|field| field.strip_prefix(name)?.parse::<u64>().ok())
                    .unwrap_or(0)
            };
            let permanent = field("keys=").saturating_sub(field("expires="));
            if permanent > 0 {
                keyspace.permanent.insert(database.to_owned(), permanent);
            }
            keyspace.has_keys = true;
            keyspace.has_lasting_keys |= field("avg_ttl=") > LONG_TTL_MS;
        }
        keyspace
    }

    /// Whether this is not what the server had before, although no client has written since.
    pub(super) fn differs_from(&self, before: &Self) -> bool {
        self.permanent != before.permanent || before.has_lasting_keys && !self.has_keys
    }
}

/// Logs in with these commands, and asks whether the server saves its data when it stops.
pub(super) async fn probe(
    mut server: Backend,
    logins: Vec<Zeroizing<Vec<u8>>>,
) -> io::Result<Option<Obstacle>> {
    let mut ask = async |command: &[u8]| {
        let reply = call(&mut server, command).await?;
        match reply.split(|byte| *byte == b' ').next() {
            Some(b"-WRONGPASS" | b"-NOAUTH") => Err(io::ErrorKind::PermissionDenied.into()),
            Some(b"-BUSY" | b"-LOADING") => Err(io::ErrorKind::ResourceBusy.into()),
            _ => io::Result::Ok(reply),
        }
    };
    for login in &logins {
        ask(login).await?;
    }
    let info = ask(&resp::command(&["INFO", "persistence"])).await?;
    if info.split(|byte| *byte == b'\n').any(|line| line == b"aof_enabled:1\r") {
        return Ok(None);
    }
    let setting = ask(&resp::command(&["CONFIG", "GET", "save"])).await?;
    let saves = matches!(setting[..], [b'*', b'2', ..] | [b'%', b'1', ..])
        && !setting.ends_with(b"$0\r\n\r\n");
    Ok((!saves).then_some(Obstacle::Volatile))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_that_expire_are_no_loss_unless_they_had_long_to_live() {
        for (before, after, differs) in [
            ("db0:keys=5,expires=2,avg_ttl=90000", "db0:keys=3,expires=0,avg_ttl=0", false),
            ("db0:keys=5,expires=2,avg_ttl=9", "db0:keys=4,expires=2,avg_ttl=9", true),
            ("db3:keys=2,expires=2,avg_ttl=900", "", false),
            ("db3:keys=2,expires=2,avg_ttl=90000", "", true),
        ] {
            assert_eq!(
                Keyspace::parse(after).differs_from(&Keyspace::parse(before)),
                differs,
                "{before}"
            );
        }
    }
}
