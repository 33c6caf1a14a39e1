//! PostgreSQL's write-ahead log, shipped to replicas between snapshots (docs/adr/0082).
//!
//! ```text
//!   pg_wal ──tail──► shipments ──session──► spool ──segments──► pg_wal of a promoted replica
//! ```
//!
//! A *chain* is a stretch of time in which one server ran, and nothing changed in the volume that its log does not
//! cover. A snapshot that was taken within a chain is one of its *bases*. A base and the chain's later log are what a
//! crash would have left, had the server written no table since the snapshot.
//!
//! Invariants:
//! - Only whole records with a valid checksum are shipped, so a shipped byte never changes.
//! - The volume is checked after the records are read, so none that follows an uncovered change is shipped.
//! - Shipments are written only into a copy of one of their bases, and only up to the first gap.

use std::io;

mod control;
#[cfg(any(test, feature = "testing"))]
pub mod fake;
mod records;
mod segments;
mod shipment;
mod spool;
mod survey;
mod tail;
#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write the files that users would")]
mod tests;

pub(crate) use segments::write_into;
pub(crate) use shipment::{Base, Label, MAX_BASES, MAX_PACKED_BYTES, Shipment};
pub use spool::Spool;
pub(crate) use spool::{Held, Occasion, Unmerged};
pub(crate) use tail::{Batch, Reading, Tail};

/// Why a volume's log is not shipped.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unfit {
    #[error("no PostgreSQL server runs in it")]
    NoServer,
    #[error("its server is stopped")]
    Stopped,
    #[error("it holds more than one database's files")]
    OtherFiles,
    #[error("its database has a tablespace or another link")]
    Link,
    #[error("it has too many files")]
    TooManyFiles,
    #[error("pg_control is not that of PostgreSQL 13 to 18")]
    UnknownControl,
    #[error("its server is starting, stopping or a standby")]
    NotPrimary,
    #[error("wal_level is minimal, or full_page_writes is off")]
    Settings,
    #[error("its server has restarted or changed its timeline")]
    Restarted,
    #[error("a part of its log could not be read in time")]
    Gap,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The `N` bytes at an offset.
fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    field(bytes, at).map(u32::from_le_bytes)
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    field(bytes, at).map(u64::from_le_bytes)
}

fn join(directory: &[u8], name: &[u8]) -> Vec<u8> {
    if directory.is_empty() { name.to_vec() } else { [directory, name].join(&b'/') }
}
