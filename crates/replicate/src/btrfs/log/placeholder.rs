//! The placeholder that takes a log directory's name in a subvolume, and the mount on it.
//!
//! The name always exists, so a program never creates a new log there. Only renames move the real directory: its
//! files keep their inodes, and incremental streams carry only what was written to them.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, IFlags, Mode, RenameFlags, StatVfsMountFlags, fstat, fstatvfs, mkdirat, renameat,
    renameat_with, unlinkat,
};
use rustix::io::Errno;
use rustix::mount::{MountFlags, OpenTreeFlags, mount_bind, mount_remount, open_tree};

use super::place::{Place, Usage, unmount_entry};
use crate::btrfs::record::Split;
use crate::fs::beneath::{Root, descriptor_path};
use crate::fs::path::vanished;
use crate::fs::{failpoint, flags};

/// The mirror's name in the placeholder.
const MIRROR: &str = "stale-copy-do-not-use";

pub(super) struct Placeholder<'a> {
    pub(super) split: &'a Split,
    pub(super) parent: Root,
}

impl Placeholder<'_> {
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
}

impl Place for Placeholder<'_> {
    fn is_revealed(&self) -> io::Result<bool> {
        self.is_directory_at(self.name())
    }

    /// Moves the real directory into a new placeholder.
    fn hide(&self) -> io::Result<()> {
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

    fn reveal(&self) -> io::Result<()> {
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
    fn mirror(&self) -> io::Result<(Root, Vec<u8>)> {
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
        Ok((Root::new(mirror, self.parent.display(self.name())), Vec::new()))
    }

    fn shows(&self, outside: &Path) -> bool {
        let compare = || -> io::Result<bool> {
            let mounted = File::from(self.parent.folder(self.name())?);
            let identity = |file: fs::Metadata| (file.dev(), file.ino());
            Ok(identity(mounted.metadata()?) == identity(fs::metadata(outside)?)
                && fstatvfs(&mounted)?.f_flag.contains(StatVfsMountFlags::NODEV))
        };
        compare().unwrap_or(false)
    }

    fn shows_another(&self, outside: &Root) -> io::Result<bool> {
        let shown = fstat(self.parent.folder(self.name())?)?;
        let outside = fstat(outside.folder(b"")?)?;
        let is_mounted = shown.st_dev != fstat(self.parent.folder(b"")?)?.st_dev;
        Ok(is_mounted && (shown.st_dev, shown.st_ino) != (outside.st_dev, outside.st_ino))
    }

    fn mount(&self, outside: &Path) -> io::Result<()> {
        self.unmount()?;
        let placeholder = self.parent.folder(self.name())?;
        mount_bind(outside, descriptor_path(&placeholder))?;
        failpoint::point("restrict a log's mount")?;
        // As in the pool, a device file gives no access.
        let mounted = self.parent.folder(self.name())?;
        Ok(mount_remount(descriptor_path(&mounted), MountFlags::BIND | MountFlags::NODEV, "")?)
    }

    fn unmount(&self) -> io::Result<()> {
        unmount_entry(&self.parent, self.name())
    }

    /// `rm -r *` leaves the mount point, and names that begin with a dot.
    fn usage(&self) -> io::Result<Usage> {
        let parent = self.parent.folder(b"")?;
        for entry in fs::read_dir(descriptor_path(&parent))? {
            let name = entry?.file_name();
            if name.as_bytes() != self.name() && !name.as_bytes().starts_with(b".") {
                return Ok(Usage::InUse);
            }
        }
        Ok(Usage::Cleared)
    }
}
