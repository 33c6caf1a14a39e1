//! The placeholder that takes a log directory's name in a subvolume, and the mount on it.
//!
//! The name always exists, so a program never creates a new log there. Only renames move the real directory: its
//! files keep their inodes, and incremental streams carry only what was written to them.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, IFlags, Mode, RenameFlags, StatVfsMountFlags, fstat, fstatvfs, mkdirat, renameat,
    renameat_with, unlinkat,
};
use rustix::io::Errno;
use rustix::mount::{
    MountFlags, OpenTreeFlags, UnmountFlags, mount_bind, mount_remount, open_tree, unmount,
};

use super::as_path;
use crate::btrfs::flags::path_of;
use crate::btrfs::record::Split;
use crate::fs::beneath::{Root, descriptor_path};
use crate::fs::path::vanished;
use crate::fs::{failpoint, flags};

/// The mirror's name in the placeholder.
const MIRROR: &str = "stale-copy-do-not-use";

/// Where a log directory belongs in one subvolume.
pub(super) struct Place<'a> {
    split: &'a Split,
    parent: Root,
    /// Relative to the subvolume.
    parent_path: Vec<u8>,
}

impl<'a> Place<'a> {
    /// Finds it by its parent's inode, since a service may rename the directories above a mount.
    pub(super) fn find(subvolume: &Path, split: &'a Split) -> io::Result<Self> {
        let top = Root::open(subvolume)?;
        let parent_path = path_of(&File::from(top.folder(b"")?), split.parent_inode)?
            .ok_or(io::ErrorKind::NotFound)?;
        let parent = top.folder(&parent_path)?;
        if fstat(&parent)?.st_ino != split.parent_inode {
            return Err(io::Error::other("a directory above it is being renamed"));
        }
        Ok(Self { split, parent: Root::new(parent, top.display(&parent_path)), parent_path })
    }

    /// Relative to the subvolume.
    pub(super) fn path(&self) -> PathBuf {
        as_path(&self.parent_path).join(as_path(self.name()))
    }

    fn name(&self) -> &[u8] {
        &self.split.name
    }

    fn mirror_path(&self) -> Vec<u8> {
        [self.name(), MIRROR.as_bytes()].join(&b'/')
    }

    /// A directory cannot change places with its parent in one step.
    fn temporary_name(&self) -> String {
        format!(".flocker-log-{}", self.split.id)
    }

    fn is_directory_at(&self, path: &[u8]) -> io::Result<bool> {
        match self.parent.folder(path) {
            Err(error) if vanished(&error) => Ok(false),
            opened => Ok(fstat(opened?)?.st_ino == self.split.inode),
        }
    }

    /// Whether the real directory has its own name.
    pub(super) fn is_revealed(&self) -> io::Result<bool> {
        self.is_directory_at(self.name())
    }

    /// Moves the real directory into a new placeholder.
    pub(super) fn hide(&self) -> io::Result<()> {
        let parent = File::from(self.parent.folder(b"")?);
        let modified = parent.metadata()?.modified()?;
        let temporary = self.temporary_name();
        failpoint::point("create a placeholder")?;
        mkdirat(&parent, &temporary, Mode::empty())?;
        let placeholder = self.parent.folder(temporary.as_bytes())?;
        failpoint::point("put a placeholder in place")?;
        renameat_with(&parent, &temporary, &parent, self.name(), RenameFlags::EXCHANGE)?;
        failpoint::point("move a log into its placeholder")?;
        renameat(&parent, &temporary, &placeholder, MIRROR)?;
        failpoint::point("lock a placeholder")?;
        flags::set(&placeholder, IFlags::IMMUTABLE, IFlags::IMMUTABLE)?;
        parent.set_modified(modified)
    }

    /// Undoes [`Self::hide`], wherever that or this was interrupted. Nothing may be mounted here.
    pub(super) fn reveal(&self) -> io::Result<()> {
        let parent = File::from(self.parent.folder(b"")?);
        let modified = parent.metadata()?.modified()?;
        let temporary = self.temporary_name();
        if self.is_directory_at(&self.mirror_path())? {
            let placeholder = self.parent.folder(self.name())?;
            flags::set(&placeholder, flags::LOCKS, IFlags::empty())?;
            failpoint::point("move a log out of its placeholder")?;
            renameat(&placeholder, MIRROR, &parent, &temporary)?;
        }
        failpoint::point("replace a placeholder")?;
        if self.is_directory_at(temporary.as_bytes())? {
            renameat(&parent, &temporary, &parent, self.name())?;
        } else {
            match unlinkat(&parent, &temporary, AtFlags::REMOVEDIR) {
                Err(Errno::NOENT) => return Ok(()),
                removed => removed?,
            }
        }
        parent.set_modified(modified)
    }

    /// Opens the mirror, which the mount covers. It is not found if somebody has put a log in place by hand: the
    /// outside copy may be the stale one then.
    pub(super) fn mirror(&self) -> io::Result<Root> {
        // This clone has none of the mounts below it.
        let flags = OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_EMPTY_PATH;
        let bare = Root::new(open_tree(self.parent.folder(b"")?, "", flags)?, PathBuf::new());
        let placeholder = bare.folder(self.name())?;
        let mirror = bare.folder(&self.mirror_path())?;
        let has_more = fs::read_dir(descriptor_path(&placeholder))?.nth(1).is_some();
        if has_more || fstat(&mirror)?.st_ino != self.split.inode {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(Root::new(mirror, self.parent.display(self.name())))
    }

    /// Whether [`Self::mount`] has been completed for this directory.
    pub(super) fn shows(&self, outside: &Path) -> bool {
        let compare = || -> io::Result<bool> {
            let mounted = File::from(self.parent.folder(self.name())?);
            let identity = |file: fs::Metadata| (file.dev(), file.ino());
            Ok(identity(mounted.metadata()?) == identity(fs::metadata(outside)?)
                && fstatvfs(&mounted)?.f_flag.contains(StatVfsMountFlags::NODEV))
        };
        compare().unwrap_or(false)
    }

    /// Whether a directory other than this one is mounted here. A service would write to that one.
    pub(super) fn shows_another(&self, outside: &Root) -> io::Result<bool> {
        let shown = fstat(self.parent.folder(self.name())?)?;
        let outside = fstat(outside.folder(b"")?)?;
        let is_mounted = shown.st_dev != fstat(self.parent.folder(b"")?)?.st_dev;
        Ok(is_mounted && (shown.st_dev, shown.st_ino) != (outside.st_dev, outside.st_ino))
    }

    pub(super) fn mount(&self, outside: &Path) -> io::Result<()> {
        self.unmount()?;
        let placeholder = self.parent.folder(self.name())?;
        mount_bind(outside, descriptor_path(&placeholder))?;
        failpoint::point("restrict a log's mount")?;
        // As in the pool, a device file gives no access.
        let mounted = self.parent.folder(self.name())?;
        Ok(mount_remount(descriptor_path(&mounted), MountFlags::BIND | MountFlags::NODEV, "")?)
    }

    pub(super) fn unmount(&self) -> io::Result<()> {
        failpoint::point("unmount a log")?;
        let parent = self.parent.folder(b"")?;
        let path = descriptor_path(&parent).join(as_path(self.name()));
        match unmount(path, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
            // Nothing is mounted there.
            Err(Errno::INVAL) => Ok(()),
            other => Ok(other?),
        }
    }
}
