//! Shows a snapshot from before its volume became a group in the group's layout, so that a path
//! means the same file in every snapshot and in the live volume.

use std::fs::File;
use std::io::Write;

use flocker_base::Name;
use flocker_engine::layout;
use flocker_replicate::tree::{Attribute, shown};
use flocker_replicate::{BackendError, FileInfo, Tree};

/// The snapshot itself if it is of a group, or else a group whose only member holds it.
pub fn as_group(tree: Box<dyn Tree>, member: &Name) -> Result<Box<dyn Tree>, BackendError> {
    if tree.look(layout::PRIVATE.as_bytes())?.is_some_and(|found| found.is_folder()) {
        return Ok(tree);
    }
    Ok(Box::new(Grouped { tree, member: member.as_str().into() }))
}

#[derive(Debug)]
struct Grouped {
    tree: Box<dyn Tree>,
    member: Vec<u8>,
}

impl Grouped {
    /// The path in the snapshot, for a path in the member.
    fn inner<'a>(&self, path: &'a [u8]) -> Result<&'a [u8], BackendError> {
        match path.strip_prefix(&self.member[..]) {
            Some([]) => Ok(&[]),
            Some([b'/', rest @ ..]) => Ok(rest),
            _ => Err(BackendError::NotThere { what: "file or directory", path: shown(path) }),
        }
    }
}

impl Tree for Grouped {
    fn look(&self, path: &[u8]) -> Result<Option<FileInfo>, BackendError> {
        if path.is_empty() || path == self.member {
            return Ok(self.tree.look(b"")?.map(|root| FileInfo { name: path.to_vec(), ..root }));
        }
        self.inner(path).map_or(Ok(None), |inner| self.tree.look(inner))
    }

    fn list(
        &self,
        folder: &[u8],
        after: Option<&[u8]>,
        most: usize,
    ) -> Result<Vec<FileInfo>, BackendError> {
        if !folder.is_empty() {
            return self.tree.list(self.inner(folder)?, after, most);
        }
        let is_next = after.is_none_or(|after| *after < self.member[..]);
        Ok(self.look(&self.member)?.into_iter().filter(|_| is_next).take(most).collect())
    }

    fn read(&self, file: &[u8], offset: u64, out: &mut dyn Write) -> Result<u64, BackendError> {
        self.tree.read(self.inner(file)?, offset, out)
    }

    fn piece(&self, file: &[u8], offset: u64, most: u32) -> Result<Vec<u8>, BackendError> {
        self.tree.piece(self.inner(file)?, offset, most)
    }

    fn attributes(&self, path: &[u8]) -> Result<Vec<Attribute>, BackendError> {
        self.tree.attributes(if path.is_empty() { path } else { self.inner(path)? })
    }

    fn share(&self, file: &[u8], to: &File) -> bool {
        self.inner(file).is_ok_and(|inner| self.tree.share(inner, to))
    }
}
