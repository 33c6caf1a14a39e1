//! Creates symbolic links, FIFOs and devices in a live directory.

use std::os::fd::OwnedFd;

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, Uid, chmodat, chownat, makedev, mknodat, statat, symlinkat,
    utimensat,
};

use super::{Result, Way, times};
use crate::dir::special::{first_name, write_attributes};
use crate::dir::tree::{Entry, Kind, compare};
use crate::fs::path::split;

impl Way<'_, '_> {
    pub(super) fn make_special(&self, folder: &OwnedFd, name: &[u8], new: &Entry) -> Result<()> {
        let shown = self.apply.root.display(&new.path);
        let (kind, device) = match new.kind {
            Kind::Symlink(_) => (FileType::Symlink, 0),
            Kind::Device { .. } if !self.superuser => {
                tracing::warn!(
                    path = %shown.display(), "the agent must run as root to create a device file"
                );
                return Ok(());
            }
            Kind::Device { block, major, minor } => {
                let kind = if block { FileType::BlockDevice } else { FileType::CharacterDevice };
                (kind, makedev(major, minor))
            }
            _ => (FileType::Fifo, 0),
        };
        // The path comes from a peer: it must lead to an earlier file of the same type.
        let first = first_name(new).filter(|first| compare(first, &new.path).is_lt());
        if let Some(first) = first.filter(|first| self.file_type(first) == Some(kind)) {
            return self.link(folder, name, &new.path, first);
        }
        self.retry(folder, name, &new.path, |folder, name| match &new.kind {
            Kind::Symlink(target) => symlinkat(target.as_slice(), folder, name),
            _ => mknodat(folder, name, kind, Mode::empty(), device),
        })?;
        if self.superuser {
            let (uid, gid) = (Uid::from_raw(new.uid), Gid::from_raw(new.gid));
            chownat(folder, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)
                .map_err(|e| self.failed("set the owner of", &new.path, e))?;
        }
        if !write_attributes(folder, name, new)
            .map_err(|e| self.failed("set the attributes of", &new.path, e))?
        {
            tracing::warn!(
                path = %shown.display(), "cannot set some extended attributes of a file"
            );
        }
        if kind != FileType::Symlink {
            chmodat(folder, name, Mode::from_raw_mode(new.mode), AtFlags::empty())
                .map_err(|e| self.failed("set the mode of", &new.path, e))?;
        }
        utimensat(folder, name, &times(new.mtime), AtFlags::SYMLINK_NOFOLLOW)
            .map_err(|e| self.failed("set the time of", &new.path, e))
    }

    fn file_type(&self, path: &[u8]) -> Option<FileType> {
        let (parent, name) = split(path)?;
        let folder = self.apply.root.folder(parent).ok()?;
        let stat = statat(&folder, name, AtFlags::SYMLINK_NOFOLLOW).ok()?;
        Some(FileType::from_raw_mode(stat.st_mode))
    }
}
