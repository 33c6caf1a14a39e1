//! The trees of the in-memory backend, read from and written to real folders.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use flocker_base::VolumeId;
use serde::{Deserialize, Serialize};

use crate::error::{BackendError, Result};
use crate::file_tree::{self, FileInfo, FileKind, not_there};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Node {
    Folder,
    File { content: Vec<u8>, mode: u32 },
    Symlink(Vec<u8>),
}

pub(super) type Tree = BTreeMap<Vec<u8>, Node>;

/// Size of all files.
pub(super) fn size(tree: &Tree) -> u64 {
    let size = |node: &Node| match node {
        Node::File { content, .. } => content.len() as u64,
        _ => 0,
    };
    tree.values().map(size).sum()
}

pub(super) fn encoded(volume: VolumeId, tree: &Tree) -> Result<Vec<u8>> {
    postcard::to_stdvec(tree)
        .map_err(|error| BackendError::BadStream { volume, why: error.to_string() })
}

pub(super) fn read_tree(root: &Path, at: &Path, tree: &mut Tree) -> Result<()> {
    let io = |e| BackendError::io("read", at, e);
    for entry in fs::read_dir(at).map_err(io)? {
        let path = entry.map_err(io)?.path();
        let io = |e| BackendError::io("read", &path, e);
        let found = fs::symlink_metadata(&path).map_err(io)?;
        let key = path.strip_prefix(root).unwrap_or(&path).as_os_str().as_bytes().to_vec();
        if found.is_dir() {
            tree.insert(key, Node::Folder);
            read_tree(root, &path, tree)?;
        } else if found.is_symlink() {
            let target = fs::read_link(&path).map_err(io)?;
            tree.insert(key, Node::Symlink(target.as_os_str().as_bytes().to_vec()));
        } else {
            let content = fs::read(&path).map_err(io)?;
            tree.insert(key, Node::File { content, mode: found.permissions().mode() & 0o7777 });
        }
    }
    Ok(())
}

pub(super) fn write_tree(root: &Path, tree: &Tree) -> Result<()> {
    let io = |e| BackendError::io("write", root, e);
    fs::remove_dir_all(root).map_err(io)?;
    fs::create_dir_all(root).map_err(io)?;
    for (path, node) in tree {
        let path = root.join(OsStr::from_bytes(path));
        match node {
            Node::Folder => fs::create_dir_all(&path).map_err(io)?,
            Node::Symlink(target) => {
                std::os::unix::fs::symlink(OsStr::from_bytes(target), &path).map_err(io)?;
            }
            Node::File { content, mode } => {
                let mut file = fs::OpenOptions::new()
                    .write(true)
                    .create(true)
                    .truncate(true)
                    .open(&path)
                    .map_err(io)?;
                file.write_all(content).map_err(io)?;
                file.set_permissions(fs::Permissions::from_mode(*mode)).map_err(io)?;
            }
        }
    }
    Ok(())
}

/// A tree, opened to be looked into.
#[derive(Debug)]
pub(super) struct Opened(pub(super) Tree);

impl file_tree::Tree for Opened {
    fn look(&self, path: &[u8]) -> Result<Option<FileInfo>> {
        if path.is_empty() {
            return Ok(Some(info(path, &Node::Folder)));
        }
        Ok(self.0.get(path).map(|node| info(path, node)))
    }

    fn list(&self, folder: &[u8], after: Option<&[u8]>, most: usize) -> Result<Vec<FileInfo>> {
        if !self.look(folder)?.is_some_and(|found| found.is_folder()) {
            return Err(not_there("directory", folder));
        }
        let inside = |path: &[u8]| {
            Path::new(OsStr::from_bytes(path)).parent()
                == Some(Path::new(OsStr::from_bytes(folder)))
        };
        let children = self.0.iter().filter(|(path, _)| inside(path));
        let mut all: Vec<FileInfo> = children.map(|(path, node)| info(path, node)).collect();
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all.retain(|found| after.is_none_or(|after| found.name.as_slice() > after));
        all.truncate(most);
        Ok(all)
    }

    fn read(&self, file: &[u8], offset: u64, out: &mut dyn Write) -> Result<u64> {
        let Some(Node::File { content, .. }) = self.0.get(file) else {
            return Err(not_there("file", file));
        };
        let from = usize::try_from(offset).unwrap_or(usize::MAX);
        let rest = content.get(from..).unwrap_or_default();
        out.write_all(rest).map_err(|e| BackendError::io("forward", "memory", e))?;
        Ok(rest.len() as u64)
    }
}

fn info(path: &[u8], node: &Node) -> FileInfo {
    let (kind, bytes, mode, print) = match node {
        Node::Folder => (FileKind::Folder, 0, 0o755, None),
        Node::Symlink(target) => (FileKind::Symlink(target.clone()), 0, 0o777, None),
        Node::File { content, mode } => {
            let print = *blake3::hash(content).as_bytes();
            (FileKind::File, content.len() as u64, *mode, Some(print))
        }
    };
    let name = path.rsplit(|byte| *byte == b'/').next().unwrap_or_default().to_vec();
    let uid = rustix::process::geteuid().as_raw();
    let gid = rustix::process::getegid().as_raw();
    FileInfo { name, kind, bytes, mode, uid, gid, modified: (0, 0), print, id: None }
}
