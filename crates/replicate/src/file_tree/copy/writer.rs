//! Writes a snapshot's files beneath a directory, with their owners, permissions, attributes and times.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid, XattrFlags, chownat, fchmod,
    fchown, fremovexattr, fsetxattr, futimens, linkat, mkdirat, mknodat, openat, statat, symlinkat,
    utimensat,
};
use rustix::io::Errno;

use super::{Copied, discard};
use crate::error::{BackendError, Result};
use crate::file_tree::{FileId, FileInfo, FileKind, Tree, below, shown};
use crate::fs::beneath::Root;
use crate::fs::path::split;
use crate::fs::xattr::{LISTS, removed};

/// Entries of a folder read at a time.
const PAGE: usize = 4096;
/// Zeros of this length and place become a hole.
const BLOCK: usize = 4096;

/// Writes into one folder.
pub(super) struct Writer<'a> {
    root: &'a Root,
    tree: &'a dyn Tree,
    superuser: bool,
    copied: Copied,
    /// Where the first name of each file is that has several.
    first: HashMap<FileId, Vec<u8>>,
}

impl<'a> Writer<'a> {
    pub(super) fn new(root: &'a Root, tree: &'a dyn Tree) -> Self {
        let superuser = rustix::process::geteuid().is_root();
        Self { root, tree, superuser, copied: Copied::default(), first: HashMap::new() }
    }

    /// Writes all of it, or nothing.
    pub(super) fn run(
        root: &'a Root,
        tree: &'a dyn Tree,
        from: &[u8],
        found: FileInfo,
        to: &[u8],
    ) -> Result<Copied> {
        let (folder, name) = split(to).unwrap_or_default();
        let at =
            root.folder(folder).map_err(|e| BackendError::io("open", root.display(folder), e))?;
        // Only what is made here may be removed again.
        if statat(&at, name, AtFlags::SYMLINK_NOFOLLOW).is_ok() {
            let there = io::ErrorKind::AlreadyExists;
            return Err(BackendError::io("write", root.display(to), io::Error::from(there)));
        }
        let mut writer = Self::new(root, tree);
        match writer.all(from, found, to) {
            Ok(()) => Ok(writer.copied),
            Err(error) => {
                discard(&at, name);
                Err(error)
            }
        }
    }

    fn failed(
        &self,
        action: &'static str,
        path: &[u8],
        error: impl Into<io::Error>,
    ) -> BackendError {
        BackendError::io(action, self.root.display(path), error.into())
    }

    fn all(&mut self, from: &[u8], found: FileInfo, to: &[u8]) -> Result<()> {
        if !found.is_folder() {
            return self.one(from, &found, to);
        }
        // Folders get their times and rights last, the deepest first.
        let mut made = Vec::new();
        let mut waiting = vec![(from.to_vec(), to.to_vec(), found)];
        while let Some((from, to, info)) = waiting.pop() {
            self.folder(&to)?;
            self.copied.files += 1;
            let mut after: Option<Vec<u8>> = None;
            loop {
                let page = self.tree.list(&from, after.as_deref(), PAGE)?;
                let Some(last) = page.last() else { break };
                after = Some(last.name.clone());
                for child in page {
                    let (from, to) = (below(&from, &child.name), below(&to, &child.name));
                    if child.is_folder() {
                        waiting.push((from, to, child));
                    } else {
                        self.one(&from, &child, &to)?;
                    }
                }
            }
            made.push((from, to, info));
        }
        made.iter().rev().try_for_each(|(from, to, info)| self.finish(from, to, info))
    }

    /// Makes a folder that only its maker may use so far.
    pub(super) fn folder(&self, path: &[u8]) -> Result<()> {
        let (at, name) = self.parent(path)?;
        mkdirat(&at, name, Mode::RWXU).map_err(|e| self.failed("make", path, e))
    }

    fn parent<'p>(&self, path: &'p [u8]) -> Result<(OwnedFd, &'p [u8])> {
        let (folder, name) = split(path).unwrap_or_default();
        let at = self.root.folder(folder).map_err(|e| self.failed("open", folder, e))?;
        Ok((at, name))
    }

    fn one(&mut self, from: &[u8], info: &FileInfo, to: &[u8]) -> Result<()> {
        let (at, name) = self.parent(to)?;
        match &info.kind {
            FileKind::File => match info.id.and_then(|id| self.first.get(&id)) {
                Some(first) => {
                    let (of, known) = self.parent(first)?;
                    linkat(&of, known, &at, name, AtFlags::empty())
                        .map_err(|e| self.failed("link", to, e))?;
                }
                None => {
                    self.copied.bytes += self.file(from, info, &at, name, to)?;
                    self.first.extend(info.id.map(|id| (id, to.to_vec())));
                }
            },
            FileKind::Symlink(target) => {
                symlinkat(target.as_slice(), &at, name).map_err(|e| self.failed("make", to, e))?;
                self.link(&at, name, to, info)?;
            }
            FileKind::Fifo => {
                let mode = Mode::from_raw_mode(info.mode);
                mknodat(&at, name, FileType::Fifo, mode, 0)
                    .map_err(|e| self.failed("make", to, e))?;
                self.link(&at, name, to, info)?;
            }
            FileKind::Special | FileKind::Folder => {
                self.copied.left_out += 1;
                return Ok(());
            }
        }
        self.copied.files += 1;
        Ok(())
    }

    fn file(
        &self,
        from: &[u8],
        info: &FileInfo,
        at: &OwnedFd,
        name: &[u8],
        to: &[u8],
    ) -> Result<u64> {
        let flags =
            OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = openat(at, name, flags, Mode::RUSR | Mode::WUSR)
            .map_err(|e| self.failed("make", to, e))?;
        let file = File::from(file);
        let bytes = if self.tree.share(from, &file) {
            file.metadata().map_err(|e| self.failed("inspect", to, e))?.len()
        } else {
            self.copy(from, &file, to)?
        };
        self.dress(&file, from, to, info)?;
        Ok(bytes)
    }

    fn copy(&self, from: &[u8], file: &File, to: &[u8]) -> Result<u64> {
        let mut sparse = Sparse { file, at: 0, error: None };
        let read = self.tree.read(from, 0, &mut sparse);
        if let Some(error) = sparse.error.take() {
            return Err(self.failed("write", to, error));
        }
        let bytes = read?;
        file.set_len(bytes).map_err(|e| self.failed("write", to, e))?;
        Ok(bytes)
    }

    /// Gives a folder its owner, attributes, rights and time.
    pub(super) fn finish(&self, from: &[u8], to: &[u8], info: &FileInfo) -> Result<()> {
        let folder = self.root.folder(to).map_err(|e| self.failed("open", to, e))?;
        self.dress(&folder, from, to, info)
    }

    /// The same for what is open: its name may lead elsewhere by now.
    fn dress(&self, open: impl AsFd, from: &[u8], to: &[u8], info: &FileInfo) -> Result<()> {
        if self.superuser {
            let (uid, gid) = (Uid::from_raw(info.uid), Gid::from_raw(info.gid));
            fchown(&open, Some(uid), Some(gid))
                .map_err(|e| self.failed("set the owner of", to, e))?;
        }
        // After the owner, which takes capabilities away, and before the mode, which is a part of an
        // access control list.
        self.set_attributes(&open, from, to)?;
        fchmod(&open, Mode::from_raw_mode(info.mode))
            .map_err(|e| self.failed("set the permissions of", to, e))?;
        futimens(&open, &times(info)).map_err(|e| self.failed("set the time of", to, e))
    }

    fn set_attributes(&self, open: impl AsFd, from: &[u8], to: &[u8]) -> Result<()> {
        let failed = |error: Errno| self.failed("set the attributes of", to, error);
        let wanted = self.tree.attributes(from)?;
        // A folder passes its default list on to what is made in it.
        for list in LISTS.into_iter().filter(|list| wanted.iter().all(|(key, _)| key != list)) {
            removed(fremovexattr(&open, list)).map_err(failed)?;
        }
        for (key, value) in wanted {
            match fsetxattr(&open, key.as_slice(), &value, XattrFlags::empty()) {
                Ok(()) => {}
                // Some belong to the system, some file systems take none.
                Err(Errno::PERM | Errno::NOTSUP | Errno::ACCESS) => {
                    tracing::debug!(path = %shown(to), "cannot restore an attribute");
                }
                Err(error) => return Err(failed(error)),
            }
        }
        Ok(())
    }

    /// Sets owner and time of what cannot be opened. Nothing is followed.
    fn link(&self, at: &OwnedFd, name: &[u8], path: &[u8], info: &FileInfo) -> Result<()> {
        if self.superuser {
            let (uid, gid) = (Uid::from_raw(info.uid), Gid::from_raw(info.gid));
            chownat(at, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)
                .map_err(|e| self.failed("set the owner of", path, e))?;
        }
        utimensat(at, name, &times(info), AtFlags::SYMLINK_NOFOLLOW)
            .map_err(|e| self.failed("set the time of", path, e))
    }
}

fn times(info: &FileInfo) -> Timestamps {
    let (tv_sec, nanos) = info.modified;
    let time = Timespec { tv_sec, tv_nsec: i64::from(nanos) };
    Timestamps { last_access: time, last_modification: time }
}

/// Writes a file and leaves its zeros out.
struct Sparse<'a> {
    file: &'a File,
    at: u64,
    error: Option<io::Error>,
}

impl Write for Sparse<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        // Up to the end of a block, so that blocks are looked at whole.
        let into = usize::try_from(self.at % BLOCK as u64).unwrap_or(0);
        let len = data.len().min(BLOCK - into);
        let zeros = data[..len].iter().all(|byte| *byte == 0);
        if !zeros && let Err(error) = self.file.write_all_at(&data[..len], self.at) {
            self.error = Some(error);
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        self.at += len as u64;
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
