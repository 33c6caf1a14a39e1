//! Counts and hashes a tree's files, independently of restic. All calls block.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};

use data_encoding::HEXLOWER;
use flocker_replicate::{BackendError, FileInfo, FileKind, Tree, tree};
use tokio_util::sync::CancellationToken;

/// A directory is scanned once for each page of its entries.
const PAGE: usize = 16_384;

pub(crate) struct Digest {
    pub(super) hash: String,
    /// Regular files, once for each of their names.
    pub(super) files: u64,
    pub(super) bytes: u64,
}

pub(crate) fn of(
    tree: &dyn Tree,
    with_contents: bool,
    stop: &CancellationToken,
) -> Result<Digest, BackendError> {
    let counting = Counting { tree, with_contents, files: 0.into(), bytes: 0.into() };
    let mut proceed =
        |_| if stop.is_cancelled() { Err(io::Error::other("cancelled")) } else { Ok(()) };
    let hash = HEXLOWER.encode(&tree::print(&counting, &mut proceed)?);
    Ok(Digest { hash, files: counting.files.into_inner(), bytes: counting.bytes.into_inner() })
}

#[derive(Debug)]
struct Counting<'a> {
    tree: &'a dyn Tree,
    with_contents: bool,
    files: AtomicU64,
    bytes: AtomicU64,
}

impl Tree for Counting<'_> {
    fn look(&self, path: &[u8]) -> Result<Option<FileInfo>, BackendError> {
        self.tree.look(path)
    }

    fn list(
        &self,
        directory: &[u8],
        after: Option<&[u8]>,
        _: usize,
    ) -> Result<Vec<FileInfo>, BackendError> {
        let mut page = self.tree.list(directory, after, PAGE)?;
        for entry in &mut page {
            self.files.fetch_add(u64::from(entry.kind == FileKind::File), Ordering::Relaxed);
            self.bytes.fetch_add(entry.bytes, Ordering::Relaxed);
            // File systems differ in the mode of a link, and ignore it.
            if matches!(entry.kind, FileKind::Symlink(_)) {
                entry.mode = 0o777;
            }
        }
        Ok(page)
    }

    fn read(&self, file: &[u8], offset: u64, out: &mut dyn Write) -> Result<u64, BackendError> {
        if self.with_contents { self.tree.read(file, offset, out) } else { Ok(0) }
    }
}
