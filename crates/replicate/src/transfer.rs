//! Copies a tree of files into or out of a volume, as a stream of records.
//!
//! ```text
//!   a directory (Scanner) ─┐                 ┌─▶ a directory (unpack)
//!   a tar archive ─────────┼─▶ record stream ┤
//!   a snapshot ────────────┘                 └─▶ a tar archive
//! ```
//!
//! Owners, modes, modification times, links, holes, devices, extended attributes and access control
//! lists are kept. A source is only read. Nothing is written outside the destination, whatever the
//! stream says. All calls block.

use std::io;

use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::error::BackendError;
use crate::file_tree::shown;
use crate::fs::xattr::Attribute;

mod records;
mod scan;
mod snapshot;
mod tar;
#[cfg(target_os = "linux")]
mod unpack;

pub use self::tar::{send_tar, write_tar};
pub use scan::{Scanner, measure};
pub use snapshot::send_snapshot;
#[cfg(target_os = "linux")]
pub use unpack::unpack;

/// The most files, directories and links in one tree.
pub const MAX_ENTRIES: u64 = 100_000_000;
/// A run of zeros of this size becomes a hole.
const PAGE: usize = 4096;

/// Why a transfer failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TransferError {
    /// A file cannot be read or written.
    #[error("cannot {action} '{path}': {source}")]
    Io {
        /// What was attempted.
        action: &'static str,
        /// The path, escaped for display.
        path: String,
        /// The cause.
        source: io::Error,
    },
    /// The input is malformed, or exceeds a limit.
    #[error("the archive is damaged: {0}")]
    Damaged(String),
    /// The input ends early.
    #[error("the archive is truncated")]
    Truncated,
    /// An entry would be written outside the destination, or would link to a file outside it.
    #[error("the path '{path}' leaves the volume: {why}")]
    Escapes {
        /// The path, escaped for display.
        path: String,
        /// How it leaves.
        why: &'static str,
    },
    /// The destination's file system is full.
    #[error("no space is left")]
    Full,
    /// The stream cannot be read or written.
    #[error("the transfer was interrupted: {0}")]
    Stream(#[source] io::Error),
    /// The snapshot cannot be read.
    #[error(transparent)]
    Snapshot(#[from] BackendError),
    /// The input is intact, but of a kind that is not imported.
    #[error("the archive cannot be imported: {0}")]
    Unsupported(String),
}

type Result<T> = std::result::Result<T, TransferError>;

impl TransferError {
    fn io(action: &'static str, path: &[u8], source: impl Into<io::Error>) -> Self {
        let source = source.into();
        match Errno::from_io_error(&source) {
            Some(Errno::NOSPC | Errno::DQUOT) => Self::Full,
            _ => {
                Self::Io { action, path: shown(if path.is_empty() { b"." } else { path }), source }
            }
        }
    }

    fn reading(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::Truncated,
            _ if error.get_ref().is_some_and(|cause| cause.is::<tar::Corrupt>()) => {
                Self::Damaged(error.to_string())
            }
            _ => Self::Stream(error),
        }
    }
}

/// The size of a tree, or of what one pass has copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Totals {
    /// Entries other than directories.
    pub files: u64,
    /// Bytes of file content, without holes.
    pub bytes: u64,
    /// Entries whose owner or attributes could not be set, and devices that could not be created.
    pub incomplete: u64,
    /// Files that changed while the last pass read them.
    pub unstable: u64,
}

/// A file, directory or link. The empty path is the root, which may be a single file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Entry {
    path: Vec<u8>,
    kind: Kind,
    mode: u32,
    uid: u32,
    gid: u32,
    /// Seconds and nanoseconds since the Unix epoch.
    modified: (i64, u32),
    attributes: Vec<Attribute>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Kind {
    Directory,
    /// Its data follows. With `patch`, that is only what differs from the previous pass.
    File {
        size: u64,
        patch: bool,
    },
    Symlink(Vec<u8>),
    /// Another name for an earlier entry.
    HardLink(Vec<u8>),
    Fifo,
    Device {
        block: bool,
        major: u32,
        minor: u32,
    },
}

/// Takes a tree entry by entry.
trait Sink {
    fn entry(&mut self, entry: Entry) -> Result<()>;
    /// Content of the last entry. What is never written is a hole.
    fn data(&mut self, offset: u64, bytes: &[u8]) -> Result<()>;
    /// Removes what an earlier pass has copied.
    fn remove(&mut self, path: &[u8]) -> Result<()>;

    /// Like [`Sink::data`], but leaves out pages of zeros.
    fn sparse_data(&mut self, offset: u64, bytes: &[u8]) -> Result<()> {
        let (mut start, mut at) = (0, 0);
        for page in bytes.chunks(PAGE) {
            if page == &[0; PAGE][..page.len()] {
                if start < at {
                    self.data(offset + start as u64, &bytes[start..at])?;
                }
                start = at + page.len();
            }
            at += page.len();
        }
        if start < at { self.data(offset + start as u64, &bytes[start..]) } else { Ok(()) }
    }
}

/// Joins two relative paths, either of which may be empty.
fn join(parent: &[u8], name: &[u8]) -> Vec<u8> {
    let separator: &[u8] = if parent.is_empty() || name.is_empty() { b"" } else { b"/" };
    [parent, separator, name].concat()
}

/// Drops the attributes that belong to a machine's own policy, and orders the rest.
fn portable(mut attributes: Vec<Attribute>) -> Vec<Attribute> {
    attributes.retain(|attribute| crate::fs::xattr::is_kept(&attribute.0));
    attributes.sort_by(|a, b| a.0.cmp(&b.0));
    attributes.dedup_by(|a, b| a.0 == b.0);
    attributes
}

#[cfg(test)]
mod tests;
