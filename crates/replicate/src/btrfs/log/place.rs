//! Where a split log belongs in one subvolume, whether it is a directory (`placeholder`) or some files (`links`).

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::fstat;
use rustix::io::Errno;
use rustix::mount::{UnmountFlags, unmount};

use super::as_path;
use super::links::Links;
use super::placeholder::Placeholder;
use crate::btrfs::flags::path_of;
use crate::btrfs::record::Split;
use crate::fs::beneath::{Root, descriptor_path};
use crate::fs::failpoint;

/// What stands for a log in a subvolume. Without the mount, a program finds no log there and cannot create one.
pub(super) trait Place {
    /// Turns the log into its mirror, out of its program's sight.
    fn hide(&self) -> io::Result<()>;

    /// Undoes [`Self::hide`], wherever that or this was interrupted. Nothing may be mounted here.
    fn reveal(&self) -> io::Result<()>;

    /// Whether the program would find the mirror as its log.
    fn is_revealed(&self) -> io::Result<bool>;

    /// Opens the mirror's directory, and returns what begins the names of the mirror's files in it.
    fn mirror(&self) -> io::Result<(Root, Vec<u8>)>;

    /// Whether [`Self::mount`] has been completed for this outside copy.
    fn shows(&self, outside: &Path) -> bool;

    /// Whether something other than this outside copy is mounted here. A service would write to that.
    fn shows_another(&self, outside: &Root) -> io::Result<bool>;

    fn mount(&self, outside: &Path) -> io::Result<()>;

    fn unmount(&self) -> io::Result<()>;

    fn usage(&self) -> io::Result<Usage>;
}

/// What a service has done to the place of its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Usage {
    InUse,
    /// It has made a new log in the pool.
    Replaced,
    /// It has removed the rest of its data, or the links to the log.
    Cleared,
}

pub(super) fn find<'a>(subvolume: &Path, split: &'a Split) -> io::Result<Box<dyn Place + 'a>> {
    let (parent, _) = parent(subvolume, split)?;
    Ok(if split.files.is_empty() {
        Box::new(Placeholder { split, parent })
    } else {
        Box::new(Links { split, parent })
    })
}

/// The log's path, relative to the subvolume.
pub(super) fn path(subvolume: &Path, split: &Split) -> io::Result<PathBuf> {
    let (_, parent) = parent(subvolume, split)?;
    Ok(as_path(&parent).join(as_path(&split.name)))
}

/// Finds the log's parent and its path by its inode, since a service may rename the directories above a mount.
fn parent(subvolume: &Path, split: &Split) -> io::Result<(Root, Vec<u8>)> {
    let top = Root::open(subvolume)?;
    let path = path_of(&File::from(top.folder(b"")?), split.parent_inode)?
        .ok_or(io::ErrorKind::NotFound)?;
    let parent = top.folder(&path)?;
    if fstat(&parent)?.st_ino != split.parent_inode {
        return Err(io::Error::other("a directory above it is being renamed"));
    }
    Ok((Root::new(parent, top.display(&path)), path))
}

/// Removes the mount on an entry of this directory, if there is one.
pub(super) fn unmount_entry(parent: &Root, name: &[u8]) -> io::Result<()> {
    failpoint::point("unmount a log")?;
    let parent = parent.folder(b"")?;
    let path = descriptor_path(&parent).join(as_path(name));
    match unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
        Err(Errno::INVAL | Errno::NOENT) => Ok(()),
        other => Ok(other?),
    }
}
