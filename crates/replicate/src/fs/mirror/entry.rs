//! Makes one entry of a mirror equal to its source. What is already equal is not modified.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{chown, fchown};

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT, chmod, fchmod, fstat,
    futimens, mkdirat, mknodat, readlinkat, statat, symlinkat, unlinkat, utimensat,
};
use rustix::io::Errno;

use super::content::{self, Hint, Plan};
use super::{Target, unless_vanished};
use crate::fs::beneath::{Root, descriptor_path};
use crate::fs::scan::{self, Seen, SeenKind, Signature};
use crate::fs::{path, xattr};

/// The directory that holds a path, and the path's last component.
pub(super) fn parent<'a>(root: &Root, path: &'a [u8]) -> io::Result<(OwnedFd, &'a [u8])> {
    let (parent, name) = path::split(path).ok_or(io::ErrorKind::InvalidInput)?;
    Ok((root.folder(parent)?, name))
}

/// Removes whatever is at the path, if anything.
pub(super) fn remove(root: &Root, path: &[u8]) -> io::Result<()> {
    let (parent, name) = parent(root, path)?;
    match unlinkat(&parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => {
            fs::remove_dir_all(descriptor_path(&parent).join(OsStr::from_bytes(name)))
        }
        Err(Errno::NOENT) => Ok(()),
        other => Ok(other?),
    }
}

pub(super) fn create_directory(target: &Root, path: &[u8]) -> io::Result<()> {
    if unless_vanished(target.folder(path))?.is_some() {
        return Ok(());
    }
    // A walk does not list sockets, so one may be in the way.
    remove(target, path)?;
    let (parent, name) = parent(target, path)?;
    Ok(mkdirat(parent, name, Mode::RWXU)?)
}

pub(super) fn finish_directory(source: &Root, target: &Root, seen: &Seen) -> io::Result<()> {
    let Some(from) = unless_vanished(source.folder(&seen.path))? else { return Ok(()) };
    copy_metadata(from, &seen.signature, target.folder(&seen.path)?)
}

/// Returns the number of bytes written, and a hint for the next copy. A file that has only been renamed is not flushed.
pub(super) fn copy_file(
    from: &File,
    signature: &Signature,
    target: &Target<'_>,
    path: &[u8],
    plan: Plan,
    is_renamed: bool,
) -> io::Result<(u64, Hint)> {
    let path = &target.path_of(path);
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NONBLOCK | OFlags::NOATIME;
    let copied = target.root.file(path, flags, Mode::RUSR | Mode::WUSR).and_then(|to| {
        let to = File::from(to);
        let outcome = content::copy(from, signature.size, &to, target.sparse, plan)?;
        copy_metadata(from, signature, &to)?;
        Ok((to, outcome))
    });
    let flushed = match copied {
        Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::NOSPC | Errno::DQUOT)) => {
            return Err(error);
        }
        Ok((_, outcome @ (0, _))) if is_renamed => Ok(outcome),
        copied => copied.and_then(|(to, outcome)| (target.flush)(to).map(|()| outcome)),
    };
    if flushed.is_err() {
        // The page cache may hold what the disk has lost, and the next comparison would not notice.
        remove(target.root, path)?;
    }
    flushed
}

pub(super) fn copy_metadata(from: impl AsFd, wanted: &Signature, to: impl AsFd) -> io::Result<()> {
    let held = scan::signature(&fstat(&to)?);
    if (held.uid, held.gid) != (wanted.uid, wanted.gid) {
        fchown(&to, Some(wanted.uid), Some(wanted.gid))?;
    }
    if !xattr::write(&to, &xattr::read(from)?, true)? {
        return Err(io::Error::other("its extended attributes cannot be set"));
    }
    // A new owner or access control list may have changed the mode.
    if scan::signature(&fstat(&to)?).mode != wanted.mode {
        fchmod(&to, Mode::from_raw_mode(wanted.mode))?;
    }
    if held.mtime != wanted.mtime {
        futimens(&to, &times(wanted))?;
    }
    Ok(())
}

/// Copies a symbolic link, a FIFO or a device. None of them is opened for reading.
pub(super) fn copy_special(source: &Root, target: &Root, seen: &Seen) -> io::Result<()> {
    let link_in = |root: &Root| -> io::Result<Vec<u8>> {
        let (parent, name) = parent(root, &seen.path)?;
        match readlinkat(parent, name, Vec::new()) {
            Err(Errno::INVAL) => Ok(Vec::new()),
            other => Ok(other?.into_bytes()),
        }
    };
    let Some(link) = unless_vanished(link_in(source))? else { return Ok(()) };
    let wanted = &seen.signature;
    let (parent, name) = parent(target, &seen.path)?;
    let metadata = |file: &Signature| (file.uid, file.gid, file.mode, file.mtime);
    if let Ok(held) = statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW)
        && metadata(&scan::signature(&held)) == metadata(wanted)
        && link_in(target)? == link
    {
        return Ok(());
    }
    remove(target, &seen.path)?;
    let create = |kind, device| mknodat(&parent, name, kind, Mode::empty(), device);
    match seen.kind {
        SeenKind::Symlink => symlinkat(link.as_slice(), &parent, name),
        SeenKind::Device(true, device) => create(FileType::BlockDevice, device),
        SeenKind::Device(false, device) => create(FileType::CharacterDevice, device),
        _ => create(FileType::Fifo, 0),
    }?;
    // Its descriptor's path leads to the entry itself, even if that is a link.
    let created = target.file(&seen.path, OFlags::PATH, Mode::empty())?;
    let path = descriptor_path(&created);
    chown(&path, Some(wanted.uid), Some(wanted.gid))?;
    if seen.kind != SeenKind::Symlink {
        chmod(&path, Mode::from_raw_mode(wanted.mode))?;
    }
    Ok(utimensat(CWD, &path, &times(wanted), AtFlags::empty())?)
}

fn times(file: &Signature) -> Timestamps {
    Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: Timespec { tv_sec: file.mtime.0, tv_nsec: file.mtime.1.into() },
    }
}
