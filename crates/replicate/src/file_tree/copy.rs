//! Copies files out of a snapshot: an export to a directory, or a restore into a live volume.
//!
//! Whoever writes to the target folder meanwhile may be hostile: every path is opened beneath it and
//! no symbolic link is followed. Nothing that is there is overwritten: what was in the way is kept
//! beside it. Several names of one file stay that, as far as they are written at once. Where the file
//! system can, files share their content with the snapshot's, and no byte is copied.

use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fs, io};

use rustix::fs::{AtFlags, RenameFlags, renameat_with, statat, syncfs, unlinkat};
use rustix::io::Errno;

use super::{Tree, below, not_there};
use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::fs::path::split;

mod partial;
mod writer;

use partial::Partial;
use writer::Writer;

/// Longest name of a file.
const NAME_MAX: usize = 255;

/// What was written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Copied {
    /// Files, folders, links and fifos.
    pub files: u64,
    /// Bytes of the files.
    pub bytes: u64,
    /// Sockets and devices, which are left out.
    pub left_out: u64,
}

/// What was put back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// What was written.
    pub copied: Copied,
    /// Where that is kept now which was in its place, if anything was.
    pub kept: Option<Vec<u8>>,
}

/// Writes what lies at this path of the snapshot to `into`, which must not exist.
///
/// # Errors
/// [`BackendError::NotThere`], or what either side says; nothing is left at `into` then.
pub fn write_out(tree: &dyn Tree, path: &[u8], into: &Path) -> Result<Copied> {
    let failed = |e: io::Error| BackendError::io("write", into, e);
    let (Some(parent), Some(name)) = (into.parent(), into.file_name()) else {
        return Err(failed(io::ErrorKind::InvalidInput.into()));
    };
    let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
    let root = Root::open(parent).map_err(|e| BackendError::io("open", parent, e))?;
    let found = tree.look(path)?.ok_or_else(|| not_there("file or directory", path))?;
    Writer::run(&root, tree, path, found, name.as_bytes())
}

/// Puts what lies at this path of the snapshot back to the same path of the live folder. What is
/// there now is kept beside it, under its name with `.aside` added. Copying takes its time: `may` is
/// asked just before anything of the live folder is changed.
///
/// # Errors
/// [`BackendError::NotThere`], what `may` or either side says; the live folder is as before then, but for
/// folders on the way that were missing.
pub fn restore(
    tree: &dyn Tree,
    path: &[u8],
    live: &Path,
    aside: &str,
    may: &dyn Fn() -> Result<()>,
) -> Result<Restored> {
    let root = Root::open(live).map_err(|e| BackendError::io("open", live, e))?;
    let found = tree.look(path)?.ok_or_else(|| not_there("file or directory", path))?;
    // The volume as a whole is rolled back, not restored.
    let (folder, name) = split(path).ok_or_else(|| not_there("file or directory below", path))?;
    make_way(&root, tree, folder)?;
    let failed = |e: io::Error| BackendError::io("restore", root.display(path), e);
    // Only who has it open before anything is written hears for sure that the disk did not take all of it.
    let at = root.folder(folder).map_err(failed)?;
    let partial = Partial::begin(&at, aside).map_err(failed)?;
    let copied = Writer::run(&root, tree, path, found, &below(folder, &partial.name))?;
    may()?;
    // What has this name may soon be what was there before. Nobody but a person removes that.
    let fresh = format!(".flocker-restore-{aside}").into_bytes();
    partial.rename(&fresh).map_err(failed)?;
    let put = put_in_place(&at, &fresh, name, aside).map_err(failed);
    let kept = put.inspect_err(|_refused| discard(&at, &fresh))?;
    syncfs(&at).map_err(|e| failed(e.into()))?;
    Ok(Restored { copied, kept: kept.map(|kept| below(folder, &kept)) })
}

/// Like [`restore`], for a file whose companions have its name with one of these suffixes. Afterwards it has the
/// companions that the snapshot has, and no others. The previous ones are kept as companions of the previous file.
///
/// # Errors
/// As [`restore`]. Nothing is renamed until everything has been copied.
pub fn restore_with_companions(
    tree: &dyn Tree,
    (path, suffixes): (&[u8], &[&str]),
    live: &Path,
    aside: &str,
    may: &dyn Fn() -> Result<()>,
) -> Result<Restored> {
    let root = Root::open(live).map_err(|e| BackendError::io("open", live, e))?;
    tree.look(path)?.ok_or_else(|| not_there("file", path))?;
    let (folder, name) = split(path).ok_or_else(|| not_there("file below", path))?;
    make_way(&root, tree, folder)?;
    let failed = |e: io::Error| BackendError::io("restore", root.display(path), e);
    let at = root.folder(folder).map_err(failed)?;
    let suffixes = Vec::from_iter([""].iter().chain(suffixes).map(|suffix| suffix.as_bytes()));
    let (mut copied, mut staged) = (Copied::default(), Vec::new());
    for suffix in &suffixes {
        let source = [path, suffix].concat();
        if let Some(found) = tree.look(&source)? {
            let partial = Partial::begin(&at, aside).map_err(failed)?;
            let one = Writer::run(&root, tree, &source, found, &below(folder, &partial.name))?;
            (copied.files, copied.bytes) = (copied.files + one.files, copied.bytes + one.bytes);
            staged.push((partial, [name, suffix].concat()));
        }
    }
    syncfs(&at).map_err(|e| failed(e.into()))?;
    may()?;
    let kept = set_aside(&at, name, &suffixes, aside).map_err(failed)?;
    for (partial, name) in &staged {
        partial.rename(name).map_err(failed)?;
    }
    syncfs(&at).map_err(|e| failed(e.into()))?;
    Ok(Restored { copied, kept: kept.map(|kept| below(folder, &kept)) })
}

/// Renames the files that have a name with one of these suffixes, the last suffix first, so that no companion
/// stays without its file. Returns the new name if there was any.
fn set_aside(
    at: &OwnedFd,
    name: &[u8],
    suffixes: &[&[u8]],
    aside: &str,
) -> io::Result<Option<Vec<u8>>> {
    let existing = |name: &[u8]| {
        let mut found = Vec::new();
        for suffix in suffixes {
            if !is_free(at, &[name, suffix].concat())? {
                found.push(*suffix);
            }
        }
        Ok::<_, io::Error>(found)
    };
    let present = existing(name)?;
    if present.is_empty() {
        return Ok(None);
    }
    for kept in names(name, aside) {
        if existing(&kept)?.is_empty() {
            for suffix in present.iter().rev() {
                rustix::fs::renameat(
                    at,
                    [name, suffix].concat(),
                    at,
                    [&kept[..], suffix].concat(),
                )?;
            }
            return Ok(Some(kept));
        }
    }
    Err(io::ErrorKind::AlreadyExists.into())
}

/// Makes the folders on the way that are missing, as the snapshot has them.
fn make_way(root: &Root, tree: &dyn Tree, folder: &[u8]) -> Result<()> {
    let ends = folder.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(at, _)| at);
    for end in ends.chain((!folder.is_empty()).then_some(folder.len())) {
        let path = &folder[..end];
        match root.folder(path) {
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let info = tree.look(path)?.ok_or_else(|| not_there("directory", path))?;
                let writer = Writer::new(root, tree);
                writer.folder(path)?;
                writer.finish(path, path, &info)?;
            }
            Err(error) => return Err(BackendError::io("open", root.display(path), error)),
        }
    }
    Ok(())
}

/// Gives what is new its name, and what had it another. Answers that.
fn put_in_place(
    at: &OwnedFd,
    fresh: &[u8],
    name: &[u8],
    aside: &str,
) -> io::Result<Option<Vec<u8>>> {
    match renameat_with(at, fresh, at, name, RenameFlags::NOREPLACE) {
        Ok(()) => return Ok(None),
        Err(Errno::EXIST) => {}
        // Not every file system knows more than a plain renaming.
        Err(Errno::INVAL | Errno::NOSYS) => return put_plainly(at, fresh, name, aside),
        Err(error) => return Err(error.into()),
    }
    // In one step, so that there is always one of the two under the name.
    match renameat_with(at, fresh, at, name, RenameFlags::EXCHANGE) {
        Ok(()) => {}
        Err(Errno::INVAL | Errno::NOSYS) => return put_plainly(at, fresh, name, aside),
        Err(error) => return Err(error.into()),
    }
    let mut failed = Errno::EXIST;
    for kept in names(name, aside) {
        match renameat_with(at, fresh, at, &kept, RenameFlags::NOREPLACE) {
            Ok(()) => return Ok(Some(kept)),
            Err(Errno::EXIST) => {}
            Err(error) => {
                failed = error;
                break;
            }
        }
    }
    // What was there goes back: whoever hears of the failure removes what has the temporary name.
    match renameat_with(at, fresh, at, name, RenameFlags::EXCHANGE) {
        Ok(()) => Err(failed.into()),
        // Then it stays there, for good.
        Err(_) => Ok(Some(fresh.to_vec())),
    }
}

fn put_plainly(
    at: &OwnedFd,
    fresh: &[u8],
    name: &[u8],
    aside: &str,
) -> io::Result<Option<Vec<u8>>> {
    let mut kept = None;
    if !is_free(at, name)? {
        for other in names(name, aside) {
            if is_free(at, &other)? {
                rustix::fs::renameat(at, name, at, &other)?;
                kept = Some(other);
                break;
            }
        }
        if kept.is_none() {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
    }
    match (rustix::fs::renameat(at, fresh, at, name), kept) {
        (Ok(()), kept) => Ok(kept),
        (Err(error), None) => Err(error.into()),
        (Err(error), Some(kept)) => {
            rustix::fs::renameat(at, &kept, at, name)?;
            Err(error.into())
        }
    }
}

fn is_free(at: &OwnedFd, name: &[u8]) -> io::Result<bool> {
    match statat(at, name, AtFlags::SYMLINK_NOFOLLOW) {
        Ok(_) => Ok(false),
        Err(Errno::NOENT) => Ok(true),
        Err(error) => Err(error.into()),
    }
}

/// Names for what was there.
fn names(name: &[u8], aside: &str) -> impl Iterator<Item = Vec<u8>> {
    (1..1000_u32).map(move |number| {
        let end = if number == 1 { format!(".{aside}") } else { format!(".{aside}-{number}") };
        let stem = &name[..name.len().min(NAME_MAX - end.len().min(NAME_MAX))];
        [stem, end.as_bytes()].concat()
    })
}

/// Removes what was begun and is of no use.
fn discard(at: &OwnedFd, name: &[u8]) {
    if unlinkat(at, name, AtFlags::empty()).is_ok() {
        return;
    }
    // By way of the opened folder, wherever that has gone meanwhile.
    let folder = Path::new("/proc/self/fd").join(at.as_raw_fd().to_string());
    let path = folder.join(std::ffi::OsStr::from_bytes(name));
    if let Err(error) = fs::remove_dir_all(&path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(
            name = %super::shown(name), %error, "cannot remove a partially restored directory"
        );
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write the files that users would")]
mod tests;
