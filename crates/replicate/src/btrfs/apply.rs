//! Does what a stream's commands say, in one subvolume and nowhere else.
//!
//! Each path is opened beneath the subvolume, with no `..` and no symbolic link on the way, and each
//! change goes to the very file that was found there. Only regular files are opened for their
//! content: a device or a pipe that a stream made is never touched again.

use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use rustix::fs::{
    AtFlags, CWD, FallocateFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, Uid,
    XattrFlags, chmodat, chownat, copy_file_range, fallocate, fremovexattr, fstat, ftruncate,
    linkat, lremovexattr, lsetxattr, mkdirat, mknodat, openat, renameat, statat, symlinkat,
    unlinkat, utimensat,
};
use rustix::io::{Errno, pwrite};
use serde::{Deserialize, Serialize};

use super::stream::{Command, Time};
use super::{flags, ioctl};
use crate::fs::beneath::Root;
use crate::fs::failpoint;
use crate::fs::path::split;
use crate::fs::xattr::{LISTS, removed};

/// Files that are kept open until their content is on the disk.
const MAX_UNSETTLED: usize = 32;
/// A new file may inherit one from the folder that a stream makes it in. The stream says itself what it is to have.
const ACCESS_ACL: &[u8] = LISTS[0];

/// Who the sender says that the two subvolumes are: content may be cloned out of either.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Origin {
    pub(super) uuid: [u8; 16],
    pub(super) base: Option<[u8; 16]>,
}

/// A subvolume that a stream is led into.
#[derive(Debug)]
pub(super) struct Apply {
    root: Root,
    base: Option<Root>,
    /// The file written last.
    open: Option<(Vec<u8>, OwnedFd)>,
    /// Others whose content may not be on the disk yet. Only who has had a file open since before it was written
    /// hears for sure that some of it was lost.
    unsettled: Vec<OwnedFd>,
}

impl Apply {
    /// On this subvolume, which equals the base given.
    pub(super) fn open(subvolume: &Path, base: Option<&Path>) -> io::Result<Self> {
        let base = base.map(Root::open).transpose()?;
        Ok(Self { root: Root::open(subvolume)?, base, open: None, unsettled: Vec::new() })
    }

    /// Waits until all content that was written is on the disk; an error if some of it never will be.
    pub(super) fn settle(&mut self) -> io::Result<()> {
        self.close();
        failpoint::point("wait for what is written")?;
        ioctl::settle(&std::mem::take(&mut self.unsettled))
    }

    /// The file written last is not written to by its path any more.
    fn close(&mut self) {
        self.unsettled.extend(self.open.take().map(|(_, file)| file));
    }

    /// Gives the volume's own folder the times that it has to have: those that the stream said, or
    /// its base's. The kernel's streams make new files there first, under names of their own, and
    /// say nothing of the folder's time afterwards.
    pub(super) fn finish(&self, said: Option<(Time, Time)>) -> io::Result<()> {
        let of_base = match &self.base {
            Some(base) if said.is_none() => Some(fstat(base.folder(b"")?)?),
            _ => None,
        };
        let of_base = of_base.map(|of| {
            let nanos = |nanos| u32::try_from(nanos).unwrap_or(0);
            ((of.st_atime, nanos(of.st_atime_nsec)), (of.st_mtime, nanos(of.st_mtime_nsec)))
        });
        match said.or(of_base) {
            Some((accessed, modified)) => {
                self.describe(&Command::SetTimes { path: b"", accessed, modified })
            }
            None => Ok(()),
        }
    }

    /// Runs one command. A locked file is unlocked for it; the stream restores the flag at its end.
    pub(super) fn run(&mut self, origin: &Origin, command: &Command<'_>) -> io::Result<()> {
        match self.run_once(origin, command) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::PERM) => {
                command.changes().into_iter().flatten().for_each(|path| self.unlock(path));
                self.run_once(origin, command)
            }
            done => done,
        }
    }

    /// Lets a file or folder, and the folder that it is in, be changed. If that fails, so does the change.
    fn unlock(&self, path: &[u8]) {
        let folder = split(path).map_or(&b""[..], |(folder, _)| folder);
        let opened = [self.root.folder(folder).ok(), self.root.folder(path).ok()];
        let file = regular(&self.root, path, OFlags::RDONLY).ok();
        opened.into_iter().chain([file]).flatten().for_each(crate::fs::flags::unlock);
    }

    fn run_once(&mut self, origin: &Origin, command: &Command<'_>) -> io::Result<()> {
        // What changes content leaves each file its path.
        match command {
            Command::Write { .. }
            | Command::Clone { .. }
            | Command::Punch { .. }
            | Command::Truncate { .. } => {}
            _ => self.close(),
        }
        match *command {
            Command::Whole { .. } | Command::Incremental { .. } => {
                return Err(io::Error::new(ErrorKind::InvalidData, "duplicate start command"));
            }
            Command::Nothing | Command::End => {}
            Command::MakeFile { path } => {
                let flags = OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY;
                let file = self.root.file(path, flags, Mode::RUSR | Mode::WUSR)?;
                removed(fremovexattr(file, ACCESS_ACL))?;
            }
            Command::MakeFolder { path } => {
                let (folder, name) = self.place(path)?;
                mkdirat(&folder, name, Mode::RWXU)?;
                for list in LISTS {
                    removed(lremovexattr(by_number(&folder, name), list))?;
                }
            }
            Command::MakeNode { path, mode, device } => {
                let (folder, name) = self.place(path)?;
                let kind = FileType::from_raw_mode(mode);
                mknodat(&folder, name, kind, Mode::RUSR | Mode::WUSR, device)?;
                removed(lremovexattr(by_number(&folder, name), ACCESS_ACL))?;
            }
            Command::Symlink { path, target } => {
                let (folder, name) = self.place(path)?;
                symlinkat(target, folder, name)?;
            }
            Command::Rename { path, to } => {
                let ((folder, name), (there, new)) = (self.place(path)?, self.place(to)?);
                renameat(folder, name, there, new)?;
            }
            Command::Link { path, existing } => {
                let ((folder, name), (there, new)) = (self.place(existing)?, self.place(path)?);
                linkat(folder, name, there, new, AtFlags::empty())?;
            }
            Command::Unlink { path } => {
                let (folder, name) = self.place(path)?;
                unlinkat(folder, name, AtFlags::empty())?;
            }
            Command::RemoveFolder { path } => {
                let (folder, name) = self.place(path)?;
                unlinkat(folder, name, AtFlags::REMOVEDIR)?;
            }
            Command::Write { path, offset, data } => self.write(path, offset, data)?,
            Command::Clone { path, offset, len, uuid, from, at } => {
                let root = self.source(origin, &uuid)?;
                let from = regular(root, from, OFlags::RDONLY)?;
                copy(&from, at, self.content(path)?, offset, len)?;
            }
            Command::Punch { path, offset, len } => {
                let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                fallocate(self.content(path)?, mode, offset, len)?;
            }
            Command::Truncate { path, size } => ftruncate(self.content(path)?, size)?,
            _ => self.describe(command)?,
        }
        Ok(())
    }

    /// Sets what a file's folder entry does not say: mode, owner, times, attributes.
    fn describe(&self, command: &Command<'_>) -> io::Result<()> {
        match *command {
            Command::SetMode { path, mode } => {
                // Through the very file found: a name could lead on to where a link points.
                let (folder, name) = self.place(path)?;
                let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                let file = openat(folder, name, flags, Mode::empty())?;
                chmodat(CWD, by_number(&file, b""), Mode::from_raw_mode(mode), AtFlags::empty())?;
            }
            Command::SetFlags { path, flags } => self.set_flags(path, flags)?,
            Command::SetOwner { path, uid, gid } => {
                let (folder, name) = self.place(path)?;
                let owner = (Some(Uid::from_raw(uid)), Some(Gid::from_raw(gid)));
                let mode = statat(&folder, name, AtFlags::SYMLINK_NOFOLLOW)?.st_mode;
                chownat(folder, name, owner.0, owner.1, AtFlags::SYMLINK_NOFOLLOW)?;
                // These go with the owner, and a stream says nothing of a mode that is as it was.
                if Mode::from_raw_mode(mode).intersects(Mode::SUID | Mode::SGID) {
                    self.describe(&Command::SetMode { path, mode })?;
                }
            }
            Command::SetTimes { path, accessed, modified } => {
                let (folder, name) = self.place(path)?;
                let time = |(seconds, nanos): Time| Timespec {
                    tv_sec: seconds,
                    tv_nsec: i64::from(nanos),
                };
                let times =
                    Timestamps { last_access: time(accessed), last_modification: time(modified) };
                utimensat(folder, name, &times, AtFlags::SYMLINK_NOFOLLOW)?;
            }
            Command::SetAttribute { path, name, value } => {
                let (folder, file) = self.place(path)?;
                lsetxattr(by_number(&folder, file), name, value, XattrFlags::empty())?;
            }
            Command::RemoveAttribute { path, name } => {
                let (folder, file) = self.place(path)?;
                lremovexattr(by_number(&folder, file), name)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn set_flags(&self, path: &[u8], stored: u64) -> io::Result<()> {
        let file = self.root.folder(path).or_else(|_| regular(&self.root, path, OFlags::RDONLY))?;
        let mut mask = flags::decode(u64::MAX);
        if path.is_empty() {
            // A locked subvolume could be neither renamed nor deleted.
            mask.remove(crate::fs::flags::LOCKS);
        }
        match crate::fs::flags::set(file, mask, flags::decode(stored)) {
            // This file system may forbid the flag, for example together with compression.
            Err(error)
                if matches!(Errno::from_io_error(&error), Some(Errno::INVAL | Errno::PERM)) =>
            {
                let path = self.root.display(path);
                tracing::warn!(path = %path.display(), %error, "cannot set the file's flags");
                Ok(())
            }
            other => other,
        }
    }

    /// The folder that holds this path, opened, and the path's last part.
    fn place<'a>(&self, path: &'a [u8]) -> io::Result<(OwnedFd, &'a [u8])> {
        let (folder, name) = split(path).unwrap_or((b"", b"."));
        Ok((self.root.folder(folder)?, name))
    }

    fn source(&self, origin: &Origin, uuid: &[u8; 16]) -> io::Result<&Root> {
        if *uuid == origin.uuid {
            return Ok(&self.root);
        }
        let base = self.base.as_ref().filter(|_| origin.base.as_ref() == Some(uuid));
        base.ok_or_else(|| io::Error::new(ErrorKind::InvalidData, "data from another subvolume"))
    }

    /// The file at this path, open for its content.
    fn content(&mut self, path: &[u8]) -> io::Result<&OwnedFd> {
        let opened = match self.open.take() {
            Some(opened) if opened.0 == path => opened,
            other => {
                self.unsettled.extend(other.map(|(_, file)| file));
                if self.unsettled.len() >= MAX_UNSETTLED {
                    self.settle()?;
                }
                (path.to_vec(), regular(&self.root, path, OFlags::WRONLY)?)
            }
        };
        Ok(&self.open.insert(opened).1)
    }

    fn write(&mut self, path: &[u8], mut offset: u64, mut data: &[u8]) -> io::Result<()> {
        let file = self.content(path)?;
        while !data.is_empty() {
            let written = pwrite(file, data, offset)?;
            if written == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
            (data, offset) = (&data[written..], offset + written as u64);
        }
        Ok(())
    }
}

/// Opens a regular file for its content. Anything else in its place is not even opened.
fn regular(root: &Root, path: &[u8], access: OFlags) -> io::Result<OwnedFd> {
    let found = root.file(path, OFlags::PATH, Mode::empty())?;
    if FileType::from_raw_mode(fstat(&found)?.st_mode) != FileType::RegularFile {
        return Err(io::Error::new(
            ErrorKind::InvalidData,
            "data for something that is not a regular file",
        ));
    }
    Ok(openat(CWD, by_number(&found, b""), access | OFlags::CLOEXEC, Mode::empty())?)
}

/// The path of an opened file, or of what has this name in an opened folder.
fn by_number(file: &OwnedFd, name: &[u8]) -> Vec<u8> {
    let mut path = format!("/proc/self/fd/{}", file.as_raw_fd()).into_bytes();
    if !name.is_empty() {
        path.push(b'/');
        path.extend_from_slice(name);
    }
    path
}

/// Copies a range: the file system shares the content where it can.
fn copy(from: &OwnedFd, mut at: u64, to: &OwnedFd, mut offset: u64, len: u64) -> io::Result<()> {
    let mut left = len;
    while left > 0 {
        let most = usize::try_from(left).unwrap_or(usize::MAX).min(1 << 30);
        match copy_file_range(from, Some(&mut at), to, Some(&mut offset), most) {
            Ok(0) => {
                return Err(io::Error::new(ErrorKind::InvalidData, "the source data is missing"));
            }
            Ok(copied) => left = left.saturating_sub(copied as u64),
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
