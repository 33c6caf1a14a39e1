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

/// What `INFO` says of a server's keys.
#[derive(Debug, Default)]
pub(super) struct Keyspace {
    /// Those that have keys, by their number.
    databases: BTreeMap<u32, Database>,
    has_lasting_keys: bool,
    /// Whether a field of a hash has expired since the server started. Only an empty server is asked.
    has_expired_fields: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Database {
    keys_without_ttl: u64,
    /// Hashes with fields that expire. Such a hash disappears with its last field, even if it has no TTL itself.
    expiring_hashes: u64,
}

impl Keyspace {
    /// `None` if the server does not say.
    pub(super) async fn read(server: &mut Backend) -> io::Result<Option<Self>> {
        let reply = call(server, &resp::command(&["INFO", "keyspace"])).await?;
        if resp::is_error(&reply) {
            return Ok(None);
        }
        let mut keyspace = Self::parse(&String::from_utf8_lossy(&reply));
        if keyspace.databases.is_empty() {
            let stats = call(server, &resp::command(&["INFO", "stats"])).await?;
            keyspace = Self::parse(&String::from_utf8_lossy(&stats));
        }
        Ok(Some(keyspace))
    }

    /// Where a counter has two names, the first is Redis's and the second Valkey's.
    fn parse(text: &str) -> Self {
        let mut keyspace = Self::default();
        for (name, value) in text.lines().filter_map(|line| line.split_once(':')) {
            if matches!(name, "expired_subkeys" | "expired_fields") {
                keyspace.has_expired_fields = value != "0";
            }
            let Some(Ok(number)) = name.strip_prefix("db").map(str::parse::<u32>) else { continue };
            let field = |name: &str| {
                value
                    .split(',')
                    .find_map(|field| field.strip_prefix(name)?.parse::<u64>().ok())
                    .unwrap_or(0)
            };
            let database = Database {
                keys_without_ttl: field("keys=").saturating_sub(field("expires=")),
                expiring_hashes: field("subexpiry=").max(field("keys_with_volatile_items=")),
            };
            keyspace.databases.insert(number, database);
            keyspace.has_lasting_keys |= field("avg_ttl=") > LONG_TTL_MS;
        }
        keyspace
    }

    /// Whether expiry does not explain how this differs from what the server had before. No client has written since.
    pub(super) fn differs_from(&self, before: &Self) -> bool {
        // No counter says how long fields have to live, so an empty server has to show that some have expired.
        let had_keys_without_ttl = before.databases.values().any(|it| it.keys_without_ttl > 0);
        let should_have_keys =
            before.has_lasting_keys || had_keys_without_ttl && !self.has_expired_fields;
        let has_changed = |number: &u32| {
            let [old, new] =
                [before, self].map(|it| it.databases.get(number).copied().unwrap_or_default());
            let least = old.keys_without_ttl.saturating_sub(old.expiring_hashes);
            !(least..=old.keys_without_ttl).contains(&new.keys_without_ttl)
        };
        should_have_keys && self.databases.is_empty()
            || before.databases.keys().chain(self.databases.keys()).any(has_changed)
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

    #[test]
    fn hashes_whose_fields_expire_may_disappear_and_no_other_key() {
        for (counter, expired) in
            [("subexpiry", "expired_subkeys"), ("keys_with_volatile_items", "expired_fields")]
        {
            let keys = |keys: u32, hashes: u32| {
                format!("db0:keys={keys},expires=0,avg_ttl=0,{counter}={hashes}\r\n")
            };
            for (before, after, differs) in [
                (keys(5, 3), keys(5, 3), false),
                (keys(5, 3), keys(5, 0), false),
                (keys(5, 3), keys(2, 0), false),
                (keys(5, 3), keys(1, 0), true),
                (keys(5, 3), keys(6, 3), true),
                (keys(5, 3), keys(5, 3) + "db1:keys=1,expires=0", true),
                (keys(5, 3), format!("{expired}:3\r\n"), true),
                (keys(3, 3), format!("{expired}:3\r\n"), false),
                (keys(3, 3), format!("{expired}:0\r\n"), true),
            ] {
                let found = Keyspace::parse(&after).differs_from(&Keyspace::parse(&before));
                assert_eq!(found, differs, "{before} {after}");
            }
        }
    }
}
