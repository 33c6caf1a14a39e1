//! Writes a record stream into a directory. It follows no symbolic link, so no entry reaches outside.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::rc::Rc;

use rustix::fs::{
    self, AtFlags, FileType, Gid, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT, Uid,
};
use rustix::io::Errno;

use super::records::{damaged, decode};
use super::{Entry, Kind, PAGE, Result, Sink, Totals, TransferError, join};
use crate::file_tree::shown;
use crate::fs::beneath::Root;
use crate::fs::path::{split, vanished};
use crate::fs::xattr;

/// The bytes that are written between two calls of the caller's check.
const CHECK_EVERY: u64 = 8 << 20;
/// The most memory for the metadata of directories, which is set last.
const MAX_DEFERRED_BYTES: usize = 1 << 30;

/// Applies one pass to the entry `name` of `directory`, or to `directory` itself if `name` is empty.
/// `check` is called now and then with the bytes written so far, and can end the transfer. Nothing is synced.
///
/// # Errors
/// If the stream is invalid or a file cannot be written. What was written until then remains.
pub fn unpack(
    input: &mut dyn BufRead,
    directory: &Path,
    name: &str,
    check: &mut dyn FnMut(u64) -> Result<()>,
) -> Result<Totals> {
    let root = Root::open(directory)
        .map_err(|error| TransferError::io("open", directory.as_os_str().as_bytes(), error))?;
    let mut unpacker = Unpacker {
        root,
        top: name.as_bytes(),
        parent: None,
        file: None,
        directories: Vec::new(),
        deferred_bytes: 0,
        is_root: rustix::process::geteuid().is_root(),
        incomplete: 0,
        written: 0,
        check,
    };
    let totals = decode(input, &mut unpacker)?;
    unpacker.finish()?;
    Ok(Totals { incomplete: unpacker.incomplete, ..totals })
}

struct Unpacker<'a> {
    root: Root,
    top: &'a [u8],
    /// The directory that was last written into.
    parent: Option<(Vec<u8>, Rc<OwnedFd>)>,
    /// The file that is being written, and its length so far.
    file: Option<(File, Entry, u64)>,
    directories: Vec<Entry>,
    deferred_bytes: usize,
    is_root: bool,
    incomplete: u64,
    written: u64,
    check: &'a mut dyn FnMut(u64) -> Result<()>,
}

impl Sink for Unpacker<'_> {
    fn entry(&mut self, entry: Entry) -> Result<()> {
        self.close_file()?;
        self.count(PAGE)?;
        let path = join(self.top, &entry.path);
        let Some((parent, name)) = split(&path) else {
            return match entry.kind {
                Kind::Directory => self.defer(entry),
                _ => Err(damaged("its root is a file, where a directory is expected")),
            };
        };
        let parent = self.parent(parent, &entry.path)?;
        let failed = |error: io::Error| TransferError::io("create", &entry.path, error);
        match &entry.kind {
            Kind::Directory => {
                self.make_directory(&parent, name).map_err(failed)?;
                self.defer(entry)
            }
            Kind::File { patch, .. } => {
                let file = self.open_file(&parent, name, *patch).map_err(failed)?;
                // The length of a patched file is unknown, so it is always set.
                let length = if *patch { u64::MAX } else { 0 };
                self.file = Some((file, entry, length));
                Ok(())
            }
            Kind::HardLink(target) if *target == entry.path => Ok(()),
            Kind::HardLink(target) => self.link(target, &parent, name, &entry.path),
            _ => self.make_special(&parent, name, &entry).map_err(failed),
        }
    }

    fn data(&mut self, offset: u64, bytes: &[u8]) -> Result<()> {
        if let Some((file, entry, length)) = &mut self.file {
            let written = file.write_all_at(bytes, offset);
            written.map_err(|error| TransferError::io("write", &entry.path, error))?;
            *length = (*length).max(offset + bytes.len() as u64);
        }
        self.count(bytes.len())
    }

    fn remove(&mut self, path: &[u8]) -> Result<()> {
        self.close_file()?;
        self.parent = None;
        let full = join(self.top, path);
        let Some((parent, name)) = split(&full) else { return Ok(()) };
        match self.root.folder(parent).and_then(|parent| remove_all(&parent, name)) {
            Err(error) if !vanished(&error) => Err(TransferError::io("remove", path, error)),
            _ => Ok(()),
        }
    }
}

impl Unpacker<'_> {
    fn count(&mut self, bytes: usize) -> Result<()> {
        let before = self.written / CHECK_EVERY;
        self.written += bytes as u64;
        if self.written / CHECK_EVERY > before { (self.check)(self.written) } else { Ok(()) }
    }

    fn defer(&mut self, entry: Entry) -> Result<()> {
        self.deferred_bytes +=
            size_of::<Entry>() + entry.path.len() + xattr::weight(&entry.attributes);
        if self.deferred_bytes > MAX_DEFERRED_BYTES {
            return Err(damaged("it has too many directories"));
        }
        self.directories.push(entry);
        Ok(())
    }

    /// Opens the directory of an entry. An archive may leave directories out, so missing ones are created.
    fn parent(&mut self, path: &[u8], of: &[u8]) -> Result<Rc<OwnedFd>> {
        if let Some((_, directory)) = self.parent.as_ref().filter(|(known, _)| known == path) {
            return Ok(Rc::clone(directory));
        }
        let opened = match self.root.folder(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.make_parents(path),
            opened => opened,
        };
        let directory = Rc::new(opened.map_err(|error| unreachable_path(of, error))?);
        self.parent = Some((path.to_vec(), Rc::clone(&directory)));
        Ok(directory)
    }

    fn make_parents(&self, path: &[u8]) -> io::Result<OwnedFd> {
        let (mut directory, mut so_far) = (self.root.folder(b"")?, Vec::new());
        for name in path.split(|byte| *byte == b'/') {
            let made = fs::mkdirat(&directory, name, Mode::RWXU);
            so_far = join(&so_far, name);
            directory = self.root.folder(&so_far)?;
            if made.is_ok() {
                fs::fchmod(&directory, Mode::from_raw_mode(0o755))?;
            }
        }
        Ok(directory)
    }

    fn make_directory(&self, parent: &OwnedFd, name: &[u8]) -> io::Result<()> {
        match fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) if FileType::from_raw_mode(stat.st_mode) == FileType::Directory => {
                self.make_writable(parent, name)
            }
            _ => replace(parent, name, || fs::mkdirat(parent, name, Mode::RWXU)),
        }
    }

    /// An earlier pass may have given an entry a mode that only root can write through.
    fn make_writable(&self, parent: &OwnedFd, name: &[u8]) -> io::Result<()> {
        if self.is_root {
            return Ok(());
        }
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(fs::fchmod(fs::openat(parent, name, flags, Mode::empty())?, Mode::RWXU)?)
    }

    fn open_file(&self, parent: &OwnedFd, name: &[u8], patch: bool) -> io::Result<File> {
        let flags = OFlags::WRONLY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        if !patch {
            let flags = flags | OFlags::CREATE | OFlags::EXCL;
            let create = || fs::openat(parent, name, flags, Mode::RUSR | Mode::WUSR);
            return replace(parent, name, create).map(File::from);
        }
        // Writing to a device would reach outside the destination.
        let stat = fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        if FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile {
            return Err(io::Error::other("the file to update is not a regular file"));
        }
        self.make_writable(parent, name)?;
        Ok(fs::openat(parent, name, flags, Mode::empty())?.into())
    }

    fn link(&self, target: &[u8], parent: &OwnedFd, name: &[u8], path: &[u8]) -> Result<()> {
        let full = join(self.top, target);
        let (from, from_name) = split(&full).unwrap_or_default();
        let linked = self.root.folder(from).and_then(|from| {
            replace(parent, name, || fs::linkat(&from, from_name, parent, name, AtFlags::empty()))
        });
        linked.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => damaged(format!(
                "'{}' is a hard link to '{}', which it does not contain",
                shown(path),
                shown(target)
            )),
            _ => unreachable_path(target, error),
        })
    }

    /// Creates a symbolic link, a pipe or a device.
    fn make_special(&mut self, parent: &OwnedFd, name: &[u8], entry: &Entry) -> io::Result<()> {
        let mode = Mode::from_raw_mode(entry.mode);
        let made = replace(parent, name, || match &entry.kind {
            Kind::Symlink(target) => fs::symlinkat(target.as_slice(), parent, name),
            Kind::Device { block, major, minor } => {
                let kind = if *block { FileType::BlockDevice } else { FileType::CharacterDevice };
                fs::mknodat(parent, name, kind, Mode::empty(), fs::makedev(*major, *minor))
            }
            _ => fs::mknodat(parent, name, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0),
        });
        if matches!(entry.kind, Kind::Device { .. })
            && made.as_ref().is_err_and(|error| Errno::from_io_error(error) == Some(Errno::PERM))
        {
            self.incomplete += 1;
            return Ok(());
        }
        made?;
        let (uid, gid) = owner(entry);
        let mut is_whole =
            permitted(fs::chownat(parent, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW))?;
        if !matches!(entry.kind, Kind::Symlink(_)) {
            is_whole &= xattr::init_at(parent, name, &entry.attributes)?;
            fs::chmodat(parent, name, mode, AtFlags::empty())?;
        }
        self.incomplete += u64::from(!is_whole);
        Ok(fs::utimensat(parent, name, &times(entry), AtFlags::SYMLINK_NOFOLLOW)?)
    }

    fn close_file(&mut self) -> Result<()> {
        let Some((file, entry, length)) = self.file.take() else { return Ok(()) };
        let resized = match entry.kind {
            Kind::File { size, .. } if size != length => file.set_len(size),
            _ => Ok(()),
        };
        let closed = resized.and_then(|()| self.set_metadata(&file.into(), &entry));
        closed.map_err(|error| TransferError::io("write", &entry.path, error))
    }

    /// The owner comes first: changing it clears set-id bits and capabilities.
    fn set_metadata(&mut self, file: &OwnedFd, entry: &Entry) -> io::Result<()> {
        let (uid, gid) = owner(entry);
        let has_owner = permitted(fs::fchown(file, uid, gid))?;
        let has_attributes = xattr::write(file, &entry.attributes, self.is_root)?;
        self.incomplete += u64::from(!(has_owner && has_attributes));
        // Set-id bits must not pass to another owner.
        let mode = if has_owner { entry.mode } else { entry.mode & 0o1777 };
        fs::fchmod(file, Mode::from_raw_mode(mode))?;
        Ok(fs::futimens(file, &times(entry))?)
    }

    /// Sets the metadata of directories, children first. The last entry for a path counts.
    fn finish(&mut self) -> Result<()> {
        self.close_file()?;
        let mut directories = std::mem::take(&mut self.directories);
        directories.reverse();
        directories.sort_by(|a, b| b.path.cmp(&a.path));
        directories.dedup_by(|a, b| a.path == b.path);
        for entry in directories {
            let opened = self.root.folder(&join(self.top, &entry.path));
            match opened.and_then(|directory| self.set_metadata(&directory, &entry)) {
                Err(error) if !vanished(&error) => {
                    return Err(TransferError::io("write", &entry.path, error));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Creates an entry, in place of whatever has its name.
fn replace<T>(
    parent: &OwnedFd,
    name: &[u8],
    create: impl Fn() -> rustix::io::Result<T>,
) -> io::Result<T> {
    match create() {
        Err(Errno::EXIST) => remove_all(parent, name).and_then(|()| Ok(create()?)),
        created => Ok(created?),
    }
}

fn remove_all(parent: &OwnedFd, name: &[u8]) -> io::Result<()> {
    match fs::unlinkat(parent, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => {
            let parent = format!("/proc/self/fd/{}", parent.as_raw_fd());
            std::fs::remove_dir_all(Path::new(&parent).join(OsStr::from_bytes(name)))
        }
        removed => Ok(removed?),
    }
}

fn unreachable_path(path: &[u8], error: io::Error) -> TransferError {
    match Errno::from_io_error(&error) {
        Some(Errno::LOOP | Errno::NOTDIR) => TransferError::Escapes {
            path: shown(path),
            why: "it passes through a symbolic link or a file",
        },
        _ => TransferError::io("create", path, error),
    }
}

/// Whether the owner could be set. Only root can give files away, and only to ids of its namespace.
fn permitted(outcome: rustix::io::Result<()>) -> io::Result<bool> {
    match outcome {
        Err(Errno::PERM | Errno::INVAL) => Ok(false),
        outcome => Ok(outcome.map(|()| true)?),
    }
}

fn owner(entry: &Entry) -> (Option<Uid>, Option<Gid>) {
    (Some(Uid::from_raw(entry.uid)), Some(Gid::from_raw(entry.gid)))
}

fn times(entry: &Entry) -> Timestamps {
    Timestamps {
        last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
        last_modification: Timespec { tv_sec: entry.modified.0, tv_nsec: entry.modified.1.into() },
    }
}
