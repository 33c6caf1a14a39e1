//! Decides what an exchange does with one path, by a three-way comparison. Pure.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;

use super::{Entry, Kind, Listing, Version};

/// The local and the remote version of each path when the two last agreed.
pub type Baseline = BTreeMap<OsString, Versions>;
pub type Versions = [Option<Version>; 2];

/// A directory is a database's if it has all names of one item.
const DATABASE_MARKERS: &[&[&str]] = &[
    &["PG_VERSION"],
    &["ibdata1"],
    &["aria_log_control"],
    &["WiredTiger"],
    &["appendonlydir"],
    &["master.mdf"],
    &["data.mdb", "lock.mdb"],
    &["influxd.bolt"],
    // LevelDB and RocksDB, Elasticsearch, etcd, Prometheus, ClickHouse, Kafka, RabbitMQ.
    &["CURRENT", "LOCK"],
    &["node.lock"],
    &["snap", "wal"],
    &["chunks_head", "wal"],
    &["metadata", "store", "uuid"],
    &["meta.properties", "recovery-point-offset-checkpoint"],
    &["schema.DAT"],
];
pub const DATABASE_SUFFIXES: [&str; 6] = [".db", ".sqlite", ".sqlite3", ".duckdb", ".rdb", ".aof"];
/// SQLite's journals, which damage any other version of their database.
pub const JOURNAL_SUFFIXES: [&str; 3] = ["-wal", "-shm", "-journal"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Unchanged,
    Send,
    Fetch,
    /// The service has removed it, and the local one has not changed since.
    Removed,
    Conflict,
    Database,
    Unreadable,
}

pub(super) fn is_database(names: &[OsString]) -> bool {
    let has = |marker: &&str| names.iter().any(|name| name == marker);
    DATABASE_MARKERS.iter().any(|markers| markers.iter().all(has))
}

pub(super) fn is_journal(path: &OsStr) -> bool {
    has_suffix(path, &JOURNAL_SUFFIXES)
}

fn has_suffix(path: &OsStr, suffixes: &[&str]) -> bool {
    suffixes.iter().any(|end| path.as_encoded_bytes().ends_with(end.as_bytes()))
}

/// Whether it is a database that has a journal, or that journal.
fn is_open_database(path: &OsStr, listing: &Listing) -> bool {
    let is_file = |path: &str| {
        listing.get(OsStr::new(path)).is_some_and(|entry| entry.version.kind == Kind::File)
    };
    let path = path.to_string_lossy();
    JOURNAL_SUFFIXES
        .iter()
        .any(|end| is_file(&format!("{path}{end}")) || path.strip_suffix(end).is_some_and(is_file))
}

/// A temporary mount has no history but the command's, so times and databases need no care there.
pub(crate) fn decide(
    path: &OsStr,
    listings: &[Listing; 2],
    before: Versions,
    is_temporary: bool,
) -> Step {
    let now = listings.each_ref().map(|listing| listing.get(path).map(|entry| entry.version));
    let has = |kind| now.iter().flatten().any(|version| version.kind == kind);
    let may_replace =
        |new: Version, old: Version| is_temporary || new.modified_ns >= old.modified_ns;
    let step = match now {
        _ if has(Kind::Database) => Step::Database,
        _ if has(Kind::Unreadable) => Step::Unreadable,
        [local, remote] if local == remote => Step::Unchanged,
        [None, _] => Step::Fetch,
        [local, None] if local == before[0] => Step::Removed,
        [_, None] => Step::Send,
        _ if now == before => Step::Unchanged,
        _ if has(Kind::Directory) => Step::Conflict,
        [Some(local), Some(remote)] if now[1] == before[1] && may_replace(local, remote) => {
            Step::Send
        }
        [Some(local), Some(remote)] if now[0] == before[0] && may_replace(remote, local) => {
            Step::Fetch
        }
        _ => Step::Conflict,
    };
    if is_temporary || !has(Kind::File) || step == Step::Unchanged {
        return step;
    }
    let replaces_database =
        step == Step::Send && now[1].is_some() && has_suffix(path, &DATABASE_SUFFIXES);
    if replaces_database || listings.iter().any(|listing| is_open_database(path, listing)) {
        Step::Database
    } else {
        step
    }
}

/// The baseline of a first exchange, for the directory from which the volume was populated at this time.
pub fn infer([local, remote]: &[Listing; 2], populated_ns: i64) -> Baseline {
    let is_old = |entry: &Entry| entry.changed_ns < populated_ns;
    let mut baseline = Baseline::new();
    for (path, own) in local {
        let versions = match remote.get(path).map(|entry| entry.version) {
            // A replica's change times are those of its transfer.
            Some(other) => match (is_old(own), other.modified_ns < populated_ns) {
                (true, false) => [Some(own.version), None],
                (false, true) => [None, Some(other)],
                _ => continue,
            },
            None => {
                // Moving a directory here changes only its own time.
                let ancestors = Path::new(path).ancestors().map(Path::as_os_str);
                let mut missing = ancestors.filter(|path| !remote.contains_key(*path));
                if !missing.all(|path| local.get(path).is_some_and(is_old)) {
                    continue;
                }
                [Some(own.version), None]
            }
        };
        baseline.insert(path.clone(), versions);
    }
    baseline
}
