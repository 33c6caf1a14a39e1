//! Reads a snapshot through a temporary read-only clone. Clones work on both OpenZFS and zfs-fuse,
//! which has no snapshot directory.

use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::pool::Pool;
use super::volume::{Volume, is_mounted};
use crate::error::Result;
use crate::file_tree::{FileInfo, FolderTree, Tree};
use crate::fs::xattr::Attribute;
use crate::model::Guid;

/// What a clone that is looked into is called, before its number.
pub(crate) const PREFIX: &str = "look-";

static NUMBER: AtomicU64 = AtomicU64::new(0);

/// Gives no clone this name, which one of an earlier process still has.
pub(crate) fn avoid(name: &str) {
    if let Some(number) = name.strip_prefix(PREFIX).and_then(|number| number.parse::<u32>().ok()) {
        NUMBER.fetch_max(u64::from(number) + 1, Ordering::Relaxed);
    }
}

/// A snapshot that can be read. It goes when this is dropped.
#[derive(Debug)]
pub(crate) struct Look {
    pool: Arc<Pool>,
    dataset: String,
    path: PathBuf,
}

impl Look {
    /// The folder that shows the snapshot.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The snapshot as a tree.
    pub(crate) fn into_tree(self) -> Result<CloneTree> {
        Ok(CloneTree { tree: FolderTree::new(&self.path)?, _look: self })
    }
}

/// The same as a tree. Its folder is closed before the clone goes.
#[derive(Debug)]
pub(crate) struct CloneTree {
    tree: FolderTree,
    _look: Look,
}

impl Tree for CloneTree {
    fn look(&self, path: &[u8]) -> Result<Option<FileInfo>> {
        self.tree.look(path)
    }

    fn list(&self, folder: &[u8], after: Option<&[u8]>, most: usize) -> Result<Vec<FileInfo>> {
        self.tree.list(folder, after, most)
    }

    fn read(&self, file: &[u8], offset: u64, out: &mut dyn Write) -> Result<u64> {
        self.tree.read(file, offset, out)
    }

    fn piece(&self, file: &[u8], offset: u64, most: u32) -> Result<Vec<u8>> {
        self.tree.piece(file, offset, most)
    }

    fn attributes(&self, path: &[u8]) -> Result<Vec<Attribute>> {
        self.tree.attributes(path)
    }

    fn device(&self, path: &[u8]) -> Result<Option<(bool, u32, u32)>> {
        self.tree.device(path)
    }

    fn directory(&self) -> Option<PathBuf> {
        self.tree.directory()
    }

    fn share(&self, file: &[u8], to: &File) -> bool {
        self.tree.share(file, to)
    }
}

impl Volume {
    pub(crate) fn look_into(&self, snapshot: &Guid) -> Result<Look> {
        let mut work = self.work();
        let now = self.look(&mut work)?;
        let (number, info) = now.anywhere(snapshot)?;
        let name = format!("{PREFIX}{}", NUMBER.fetch_add(1, Ordering::Relaxed));
        let path = self.pool.folder.join("looks").join(format!("{}-{name}", self.id));
        let dataset = format!("{}/{name}", self.root);
        let mountpoint = format!("mountpoint={}", path.display());
        let from = self.full_name(number, &info);
        self.zfs("clone", &["clone", "-o", "canmount=noauto", "-o", &mountpoint, &from, &dataset])?;
        let look = Look { pool: self.pool.clone(), dataset, path };
        // The older ZFS mounts a clone at once.
        if !is_mounted(&look.path)? {
            self.mount_with_key(&look.dataset, &self.dataset(number))?;
        }
        Ok(look)
    }
}

impl Drop for Look {
    fn drop(&mut self) {
        // Unmounts it as well.
        let gone = self.pool.programs.zfs_when_free("destroy", &["destroy", &self.dataset]);
        if let Err(error) = gone {
            tracing::warn!(
                dataset = self.dataset, %error, "a temporary clone remains until the next start"
            );
            return;
        }
        if let Err(error) = std::fs::remove_dir(&self.path) {
            tracing::debug!(
                path = %self.path.display(), %error, "cannot remove an empty directory"
            );
        }
    }
}
