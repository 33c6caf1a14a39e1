//! Sends a snapshot, or one of its entries, as a record stream.

use std::collections::HashMap;
use std::io::{self, Write};

use super::records::Encoder;
use super::{Entry, Kind, Result, Sink as _, Totals, TransferError, join, portable};
use crate::file_tree::{FileId, FileInfo, FileKind, Tree, not_there};

/// The entries of a directory that are listed at a time.
const PAGE_ENTRIES: usize = 100_000;

/// Sends what is at `top` in a snapshot; the empty path is all of it. Sockets are left out.
///
/// # Errors
/// If nothing is there, the snapshot cannot be read, or the stream cannot be written.
pub fn send_snapshot(tree: &dyn Tree, top: &[u8], out: &mut dyn Write) -> Result<Totals> {
    let mut sender = Sender { tree, top, out: Encoder::new(out), links: HashMap::new() };
    let root = tree.look(top)?.ok_or_else(|| not_there("directory", top))?;
    let mut pending = vec![(Vec::new(), root)];
    while let Some((parent, info)) = pending.pop() {
        sender.send(&parent, &info)?;
        let mut after = None;
        while info.is_folder() {
            let page = tree.list(&join(top, &parent), after.as_deref(), PAGE_ENTRIES)?;
            let Some(last) = page.last() else { break };
            after = Some(last.name.clone());
            for child in page {
                let path = join(&parent, &child.name);
                if child.is_folder() {
                    pending.push((path, child));
                } else {
                    sender.send(&path, &child)?;
                }
            }
        }
    }
    sender.out.finish()
}

struct Sender<'a> {
    tree: &'a dyn Tree,
    top: &'a [u8],
    out: Encoder<'a>,
    /// The first name of each file that has several.
    links: HashMap<FileId, Vec<u8>>,
}

impl Sender<'_> {
    fn send(&mut self, path: &[u8], info: &FileInfo) -> Result<()> {
        let full = join(self.top, path);
        let first = info.id.map(|id| self.links.entry(id).or_insert_with(|| path.to_vec()));
        let kind = match (&info.kind, first) {
            (_, Some(first)) if first != path => Kind::HardLink(first.clone()),
            (FileKind::Folder, _) => Kind::Directory,
            (FileKind::File, _) => Kind::File { size: info.bytes, patch: false },
            (FileKind::Symlink(target), _) => Kind::Symlink(target.clone()),
            (FileKind::Fifo, _) => Kind::Fifo,
            (FileKind::Special, _) => match self.tree.device(&full)? {
                Some((block, major, minor)) => Kind::Device { block, major, minor },
                None => return Ok(()),
            },
        };
        let has_data = matches!(kind, Kind::File { size: 1.., .. });
        let attributes = match kind {
            Kind::HardLink(_) | Kind::Symlink(_) => Vec::new(),
            _ => portable(self.tree.attributes(&full)?),
        };
        let FileInfo { mode, uid, gid, modified, .. } = *info;
        self.out.entry(Entry {
            path: path.to_vec(),
            kind,
            mode,
            uid,
            gid,
            modified,
            attributes,
        })?;
        if has_data {
            let mut content = Content { out: &mut self.out, offset: 0, failure: None };
            let read = self.tree.read(&full, 0, &mut content);
            content.failure.map_or(read.map_err(TransferError::from), Err)?;
        }
        Ok(())
    }
}

/// Turns the bytes of a file into data records.
struct Content<'a, 'b> {
    out: &'a mut Encoder<'b>,
    offset: u64,
    failure: Option<TransferError>,
}

impl Write for Content<'_, '_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.failure = self.out.sparse_data(self.offset, bytes).err();
        self.offset += bytes.len() as u64;
        if self.failure.is_some() { Err(io::ErrorKind::BrokenPipe.into()) } else { Ok(bytes.len()) }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
