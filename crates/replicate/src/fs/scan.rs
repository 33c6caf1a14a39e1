//! The stat walk over a live folder: what is there, without reading any content.
//!
//! It never leaves the folder: every folder is opened beneath the root, no symbolic link is
//! followed, and no other file system that is mounted inside is entered. A nested btrfs subvolume is.

use std::io;
use std::path::Path;

use rustix::fs::{
    AtFlags, Dir, FileType, Mode, OFlags, Stat, StatxAttributes, StatxFlags, fstat, statat, statx,
};

use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::fs::flags;
use crate::fs::path::{PATH_MAX, vanished};

/// Seconds and nanoseconds since the Unix epoch, as the file system keeps them.
pub(crate) type FileTime = (i64, u32);

/// What tells whether a file is still the one that was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Signature {
    pub(crate) dev: u64,
    pub(crate) ino: u64,
    pub(crate) ctime: FileTime,
    pub(crate) mtime: FileTime,
    pub(crate) size: u64,
    /// 512-byte blocks on the disk: fewer than the size needs means holes.
    pub(crate) blocks: u64,
    pub(crate) mode: u32,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    pub(crate) links: u64,
}

/// The kinds of file that a snapshot keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SeenKind {
    Folder,
    File,
    Symlink,
    Fifo,
    /// A block device, or a character device, and its number.
    Device(bool, u64),
}

/// One path as the walk saw it.
#[derive(Clone, Debug)]
pub(crate) struct Seen {
    pub(crate) path: Vec<u8>,
    pub(crate) kind: SeenKind,
    pub(crate) signature: Signature,
}

/// `st_nlink` has 32 bits on some architectures.
fn widen(count: impl Into<u64>) -> u64 {
    count.into()
}

pub(crate) fn signature(stat: &Stat) -> Signature {
    let time = |secs: i64, nanos: u64| (secs, u32::try_from(nanos).unwrap_or(0));
    Signature {
        dev: stat.st_dev,
        ino: stat.st_ino,
        ctime: time(stat.st_ctime, stat.st_ctime_nsec),
        mtime: time(stat.st_mtime, stat.st_mtime_nsec),
        size: u64::try_from(stat.st_size).unwrap_or(0),
        blocks: u64::try_from(stat.st_blocks).unwrap_or(0),
        mode: stat.st_mode & 0o7777,
        uid: stat.st_uid,
        gid: stat.st_gid,
        links: widen(stat.st_nlink),
    }
}

/// Whether a file has the time that it was given. Some file systems keep whole seconds or microseconds.
pub(crate) const fn is_given(seen: FileTime, given: FileTime) -> bool {
    let unit = match seen.1 {
        0 => 1_000_000_000,
        nanos if nanos % 1000 == 0 => 1000,
        _ => 1,
    };
    seen.0 == given.0 && seen.1 == given.1 / unit * unit
}

pub(crate) fn kind(stat: &Stat) -> Option<SeenKind> {
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory => Some(SeenKind::Folder),
        FileType::RegularFile => Some(SeenKind::File),
        FileType::Symlink => Some(SeenKind::Symlink),
        FileType::Fifo => Some(SeenKind::Fifo),
        FileType::BlockDevice => Some(SeenKind::Device(true, stat.st_rdev)),
        FileType::CharacterDevice => Some(SeenKind::Device(false, stat.st_rdev)),
        _ => None,
    }
}

/// Walks everything below the root, in the order of a snapshot.
pub(crate) fn walk(root: &Root) -> Result<Vec<Seen>> {
    let fd = root.folder(b"").map_err(|e| BackendError::io("open", root.display(b""), e))?;
    let stat = fstat(&fd).map_err(|e| BackendError::io("inspect", root.display(b""), e))?;
    let top = signature(&stat);
    let mut waiting = vec![Seen { path: Vec::new(), kind: SeenKind::Folder, signature: top }];
    let mut all = Vec::new();
    let mut devices = vec![top.dev];
    while let Some(seen) = waiting.pop() {
        if !devices.contains(&seen.signature.dev) && is_nested_subvolume(root, &seen) {
            devices.push(seen.signature.dev);
        }
        if seen.kind == SeenKind::Folder && devices.contains(&seen.signature.dev) {
            let mut children = match list(root, &seen.path) {
                Ok(children) => children,
                // It went away, or became something else, since its own folder was listed: that
                // change shows in the next walk.
                Err(error) if vanished(&error) => continue,
                Err(error) => {
                    return Err(BackendError::io("list", root.display(&seen.path), error));
                }
            };
            children.sort_unstable_by(|a, b| b.path.cmp(&a.path));
            // A name that is replaced during the listing can be listed twice.
            children.dedup_by(|a, b| a.path == b.path);
            waiting.append(&mut children);
        }
        all.push(seen);
    }
    Ok(all)
}

/// Each subvolume has a device number of its own, although nothing is mounted there.
fn is_nested_subvolume(root: &Root, seen: &Seen) -> bool {
    const TOP_INODE: u64 = 256;
    let is_mounted = || {
        let found =
            statx(root.folder(&seen.path).ok()?, "", AtFlags::EMPTY_PATH, StatxFlags::empty());
        Some(found.ok()?.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
    };
    seen.kind == SeenKind::Folder && seen.signature.ino == TOP_INODE && is_mounted() != Some(true)
}

/// Clears the immutable and append-only flags of everything below the root, as far as possible.
pub(crate) fn unlock_all(root: &Root) {
    let all = walk(root).unwrap_or_default();
    let device = all.first().map(|top| top.signature.dev);
    for seen in all.iter().filter(|seen| Some(seen.signature.dev) == device) {
        let opened = match seen.kind {
            SeenKind::Folder => root.folder(&seen.path),
            SeenKind::File => {
                root.file(&seen.path, OFlags::RDONLY | OFlags::NONBLOCK, Mode::empty())
            }
            _ => continue,
        };
        opened.into_iter().for_each(flags::unlock);
    }
}

fn list(root: &Root, path: &[u8]) -> io::Result<Vec<Seen>> {
    let fd = root.folder(path)?;
    let mut children = Vec::new();
    for entry in Dir::read_from(&fd)? {
        let entry = entry?;
        let name = entry.file_name();
        if matches!(name.to_bytes(), b"." | b"..") {
            continue;
        }
        let stat = match statat(&fd, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) => stat,
            Err(error) if vanished(&error.into()) => continue,
            Err(error) => return Err(error.into()),
        };
        let mut child = path.to_vec();
        if !child.is_empty() {
            child.push(b'/');
        }
        child.extend_from_slice(name.to_bytes());
        if child.len() > PATH_MAX {
            return Err(io::Error::new(
                io::ErrorKind::InvalidFilename,
                format!("it contains a path longer than {PATH_MAX} bytes"),
            ));
        }
        match kind(&stat) {
            Some(kind) => children.push(Seen { path: child, kind, signature: signature(&stat) }),
            None => {
                let path = root.display(&child);
                tracing::debug!(
                    path = %path.display(), "skipping a socket: its listener will recreate it"
                );
            }
        }
    }
    Ok(children)
}

/// The file system's idea of now: the change time that it gives to a file touched now. Every
/// write after this call gets a change time no earlier.
pub(crate) fn file_system_now(mark: &Path) -> Result<FileTime> {
    use std::os::unix::fs::OpenOptionsExt;
    let io = |e| BackendError::io("touch", mark, e);
    let file = std::fs::OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(mark)
        .map_err(io)?;
    let now = rustix::fs::Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_NOW };
    let times = rustix::fs::Timestamps { last_access: now, last_modification: now };
    rustix::fs::futimens(&file, &times).map_err(|e| io(e.into()))?;
    Ok(signature(&fstat(&file).map_err(|e| io(e.into()))?).ctime)
}
