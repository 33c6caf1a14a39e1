//! The symbolic links that take the names of a log's files in a data directory, and the mounts behind them.
//!
//! ```text
//!   ib_logfile0  ──►  .flocker-log-<id>-ib_logfile0     the placeholder: immutable; the outside copy is mounted on it
//!   .flocker-stale-copy-do-not-use-<id>-ib_logfile0     the mirror, which each snapshot has as `ib_logfile0`
//! ```
//!
//! The mount is not on the log's own name, because a server resizes its log by renaming a new file to that name.
//! There is no directory, because MariaDB would list one as a database.
//!
//! The mirror's name is created first and removed last, so it tells an interrupted change from a finished one.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use rustix::fs::{
    AtFlags, FileType, Gid, IFlags, Mode, OFlags, RenameFlags, Stat, Uid, chownat, fstat, renameat,
    renameat_with, statat, symlinkat, unlinkat,
};
use rustix::io::Errno;
use rustix::mount::mount_bind;

use super::as_path;
use super::place::{Place, Usage, unmount_entry};
use crate::btrfs::record::Split;
use crate::fs::beneath::{Root, descriptor_path};
use crate::fs::{failpoint, flags, mirror};

/// Some versions of InnoDB would take an empty file as a request for a new log.
const PLACEHOLDER_TEXT: &[u8] = b"This log is in wal/ in Flocker's state directory.\n";

pub(super) struct Links<'a> {
    pub(super) split: &'a Split,
    pub(super) parent: Root,
}

impl Links<'_> {
    fn placeholder(&self, name: &[u8]) -> Vec<u8> {
        [format!(".flocker-log-{}-", self.split.id).as_bytes(), name].concat()
    }

    fn mirror_prefix(&self) -> Vec<u8> {
        format!(".flocker-stale-copy-do-not-use-{}-", self.split.id).into_bytes()
    }

    fn mirror_name(&self, name: &[u8]) -> Vec<u8> {
        [&self.mirror_prefix(), name].concat()
    }

    fn kind(&self, name: &[u8]) -> io::Result<Option<FileType>> {
        match statat(self.parent.folder(b"")?, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => Ok(None),
            found => Ok(Some(FileType::from_raw_mode(found?.st_mode))),
        }
    }

    /// The name that the link to this file has now. A user may have renamed it, to keep the log.
    fn link(&self, name: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let parent = self.parent.folder(b"")?;
        let directory = descriptor_path(&parent);
        let placeholder = self.placeholder(name);
        let leads_there = |link: &Path| {
            fs::read_link(link).is_ok_and(|target| target.as_os_str().as_bytes() == placeholder)
        };
        if leads_there(&directory.join(as_path(name))) {
            return Ok(Some(name.to_vec()));
        }
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            if entry.file_type()?.is_symlink() && leads_there(&entry.path()) {
                return Ok(Some(entry.file_name().into_vec()));
            }
        }
        Ok(None)
    }

    fn hide_file(&self, parent: &File, name: &[u8]) -> io::Result<()> {
        let placeholder = self.placeholder(name);
        let mirror = self.mirror_name(name);
        let log = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        failpoint::point("create a link to a log")?;
        symlinkat(&placeholder, parent, &mirror)?;
        // In a directory that all can write to, the kernel follows only its owner's links.
        let owner = Some(Uid::from_raw(log.st_uid));
        let group = Some(Gid::from_raw(log.st_gid));
        chownat(parent, &mirror, owner, group, AtFlags::SYMLINK_NOFOLLOW)?;
        failpoint::point("create a placeholder")?;
        let creation = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
        let mut file = File::from(self.parent.file(&placeholder, creation, Mode::empty())?);
        file.write_all(PLACEHOLDER_TEXT)?;
        failpoint::point("lock a placeholder")?;
        flags::set(&file, IFlags::IMMUTABLE, IFlags::IMMUTABLE)?;
        failpoint::point("put a link in a log's place")?;
        Ok(renameat_with(parent, name, parent, &mirror, RenameFlags::EXCHANGE)?)
    }

    fn reveal_file(&self, parent: &File, name: &[u8]) -> io::Result<()> {
        let placeholder = self.placeholder(name);
        let mirror = self.mirror_name(name);
        let Some(kind) = self.kind(&mirror)? else { return Ok(()) };
        if self.kind(&placeholder)?.is_some() {
            flags::unlock(mirror::open(&self.parent, &placeholder)?);
            failpoint::point("remove a placeholder")?;
            unlinkat(parent, &placeholder, AtFlags::empty())?;
        }
        let destination = if kind == FileType::RegularFile {
            match self.link(name)? {
                Some(link) => Some(link),
                None if self.is_replaced()? => None,
                // The link may have been moved away, and works again when it is moved back.
                None => Some(placeholder),
            }
        } else {
            None
        };
        failpoint::point("put a log in its link's place")?;
        Ok(match destination {
            Some(destination) => renameat(parent, &mirror, parent, destination),
            None => unlinkat(parent, &mirror, AtFlags::empty()),
        }?)
    }

    /// A server gives a new log's first file its name last.
    fn is_replaced(&self) -> io::Result<bool> {
        Ok(self.kind(&self.split.name)? == Some(FileType::RegularFile))
    }

    /// Changes each file's entries, and keeps the directory's time. The first file comes last.
    fn change(&self, change: fn(&Self, &File, &[u8]) -> io::Result<()>) -> io::Result<()> {
        let parent = File::from(self.parent.folder(b"")?);
        let modified = parent.metadata()?.modified()?;
        self.split.files.iter().rev().try_for_each(|name| change(self, &parent, name))?;
        parent.set_modified(modified)
    }

    fn link_count(&self) -> io::Result<usize> {
        let links = self.split.files.iter().map(|name| self.link(name));
        Ok(links.collect::<io::Result<Vec<_>>>()?.into_iter().flatten().count())
    }

    /// What the link to this file leads to: the placeholder, or what is mounted on it.
    fn shown(&self, name: &[u8]) -> io::Result<(OwnedFd, Stat)> {
        regular(&self.parent, &self.placeholder(name))
    }
}

fn regular(root: &Root, name: &[u8]) -> io::Result<(OwnedFd, Stat)> {
    let file = root.file(name, OFlags::PATH, Mode::empty())?;
    let stat = fstat(&file)?;
    if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
        return Err(io::ErrorKind::NotFound.into());
    }
    Ok((file, stat))
}

const fn is_same(a: &Stat, b: &Stat) -> bool {
    a.st_dev == b.st_dev && a.st_ino == b.st_ino
}

impl Place for Links<'_> {
    fn hide(&self) -> io::Result<()> {
        self.change(Self::hide_file)
    }

    fn reveal(&self) -> io::Result<()> {
        self.change(Self::reveal_file)
    }

    fn is_revealed(&self) -> io::Result<bool> {
        Ok(self.link_count()? == 0)
    }

    fn mirror(&self) -> io::Result<(Root, Vec<u8>)> {
        Ok((Root::new(self.parent.folder(b"")?, self.parent.display(b"")), self.mirror_prefix()))
    }

    fn shows(&self, outside: &Path) -> bool {
        let shows = |name: &Vec<u8>| -> io::Result<bool> {
            Ok(is_same(&self.shown(name)?.1, &regular(&Root::open(outside)?, name)?.1))
        };
        self.split.files.iter().all(|name| shows(name).unwrap_or(false))
    }

    fn shows_another(&self, outside: &Root) -> io::Result<bool> {
        let pool = fstat(self.parent.folder(b"")?)?.st_dev;
        for name in &self.split.files {
            let (_, shown) = self.shown(name)?;
            let (_, expected) = regular(outside, name)?;
            if shown.st_dev != pool && !is_same(&shown, &expected) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn mount(&self, outside: &Path) -> io::Result<()> {
        self.unmount()?;
        for name in &self.split.files {
            let (placeholder, _) = self.shown(name)?;
            failpoint::point("mount a log")?;
            mount_bind(outside.join(as_path(name)), descriptor_path(&placeholder))?;
        }
        Ok(())
    }

    fn unmount(&self) -> io::Result<()> {
        let mut names = self.split.files.iter();
        names.try_for_each(|name| unmount_entry(&self.parent, &self.placeholder(name)))
    }

    fn usage(&self) -> io::Result<Usage> {
        Ok(if self.is_replaced()? {
            Usage::Replaced
        } else if self.link_count()? == self.split.files.len() {
            Usage::InUse
        } else {
            Usage::Cleared
        })
    }
}
