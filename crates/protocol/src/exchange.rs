//! Carries files both ways between a local path and a volume, or a temporary mount of `compose run`.
//!
//! ```text
//!   tree ◀── Operation ── driver (in the command line) ── Operation, in a session ──▶ tree on a node
//!                           └▶ plan: compares both listings with those of the last exchange
//! ```
//!
//! Nothing in a volume is deleted, a file is replaced only while it is as it was listed, and a database's
//! directory is neither read nor written.

use std::collections::BTreeMap;
use std::ffi::OsString;

use bytes::Bytes;
use flocker_base::{Name, VolumeId};
use serde::{Deserialize, Serialize};

pub mod driver;
pub mod plan;
#[cfg(test)]
mod tests;
pub mod tree;

/// Names that begin so belong to Flocker, and are not exchanged.
pub(crate) const PRIVATE_PREFIX: &str = ".flocker-";

/// The far end of an exchange.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Place {
    Member { volume: Name, member: Name },
    Temporary { node: Name, id: Name },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    File,
    Link,
    Directory,
    /// A database's directory. Its entries are not listed.
    Database,
    /// A directory that this user cannot list.
    Unreadable,
}

/// What tells two versions of an entry apart. It is stored in baselines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    pub kind: Kind,
    /// This and the time are 0 for a directory.
    pub size: u64,
    pub(crate) modified_ns: i64,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Entry {
    pub version: Version,
    /// The inode's change time, which no program can set.
    pub(crate) changed_ns: i64,
    pub mode: u32,
    pub owner: (u32, u32),
}

/// By relative path. The root has the empty path, and a directory comes before its entries.
pub type Listing = BTreeMap<OsString, Entry>;

/// Each is answered with one [`Answer`].
#[derive(Serialize, Deserialize)]
pub enum Operation {
    /// The next page of the listing. The last is empty.
    List,
    Hash(OsString, Version),
    /// A piece from this offset on.
    Read(OsString, Version, u64),
    Write(Piece),
    /// Removes a partial file.
    Abort,
    /// Replicates what was written to a volume, or removes a temporary mount.
    Finish,
}

/// A part of an entry. The one that completes it puts it in place.
#[derive(Serialize, Deserialize)]
pub struct Piece {
    pub path: OsString,
    pub entry: Entry,
    pub replaces: Option<Version>,
    pub offset: u64,
    pub bytes: Bytes,
}

#[derive(Serialize, Deserialize)]
pub enum Answer {
    /// The first message of a session.
    Opened(Option<VolumeId>),
    Page(Vec<(OsString, Entry)>),
    Bytes(Bytes),
    Written(Version),
    Done,
    /// This operation failed, and the session goes on.
    Failed(String),
}
