//! Reads a directory, or a single file, that may be in use. The first pass sends everything, and each
//! later one what has changed. A pass that runs while nothing writes makes the copy exact.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use flocker_base::WallTime;
use rustix::fs::{
    AtFlags, Dev, Dir, FileType, Mode, OFlags, SeekFrom, Stat, fstat, major, minor, openat,
    readlinkat, statat,
};
use rustix::io::Errno;

use super::records::Encoder;
use super::{Entry, Kind, MAX_ENTRIES, Result, Sink as _, Totals, TransferError, join};
use crate::fs::beneath::Root;
use crate::fs::path::vanished;
use crate::fs::xattr::{self, Attribute};

cfg_if::cfg_if! {
    if #[cfg(target_os = "linux")] {
        use rustix::fs::syncfs;
        const NO_ATIME: OFlags = OFlags::NOATIME;
    } else {
        fn syncfs(_file: File) -> rustix::io::Result<()> {
            rustix::fs::sync();
            Ok(())
        }
        const NO_ATIME: OFlags = OFlags::empty();
    }
}

/// The unit in which files are read, and in which large ones are compared between passes.
const BLOCK: usize = 256 * 1024;
/// A smaller file is sent whole when it changes.
const MIN_PATCHED: u64 = 4 * BLOCK as u64;
/// A file that changed this shortly before a pass may change again without getting another time stamp.
const CLOCK_TICK_SECONDS: i64 = 2;

/// The hash of each block that is not a hole, by its offset.
type Blocks = BTreeMap<u64, [u8; 16]>;

/// What changes whenever a file does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stamp {
    inode: (Dev, u64),
    size: u64,
    changed: (i64, u32),
}

impl Stamp {
    fn of(stat: &Stat) -> Self {
        Self {
            inode: (stat.st_dev, stat.st_ino),
            size: u64::try_from(stat.st_size).unwrap_or(0),
            changed: (stat.st_ctime, u32::try_from(stat.st_ctime_nsec).unwrap_or(0)),
        }
    }
}

/// What the receiver has at a path.
#[derive(Debug, Default)]
struct Sent {
    /// `None` if the entry has to be sent again in any case.
    stamp: Option<Stamp>,
    /// For a large file, its inode and its content.
    blocks: Option<Box<((Dev, u64), Blocks)>>,
}

/// A source, and what has been sent of it.
#[derive(Debug)]
pub struct Scanner {
    path: PathBuf,
    sent: HashMap<Box<[u8]>, Sent>,
    keeps_attribute: fn(&[u8]) -> bool,
}

impl Scanner {
    /// A scanner that has sent nothing. A link at `path` is followed; links below it are not.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self { path, sent: HashMap::new(), keeps_attribute: |_| true }
    }

    /// Sends only the extended attributes whose names pass this test.
    #[must_use]
    pub fn keeping_attributes(self, keeps_attribute: fn(&[u8]) -> bool) -> Self {
        Self { keeps_attribute, ..self }
    }

    /// Sends what has changed since the previous pass. No pass may follow the last, or a failed one.
    ///
    /// # Errors
    /// If a file cannot be read, or the stream cannot be written.
    pub fn send(&mut self, out: &mut dyn Write, now: WallTime, is_last: bool) -> Result<Totals> {
        if !is_last {
            // A write through a shared mapping changes the time stamp only if the page was clean.
            let synced = File::open(&self.path).and_then(|file| Ok(syncfs(file)?));
            synced.map_err(|error| failed(&self.path, b"", error))?;
        }
        let mut pass = Pass {
            out: Encoder::new(out),
            after: HashMap::with_capacity(self.sent.len()),
            before: std::mem::take(&mut self.sent),
            links: HashMap::new(),
            settled: i64::try_from(now.as_millis() / 1000).unwrap_or(0) - CLOCK_TICK_SECONDS,
            buffer: vec![0; BLOCK],
            is_last,
            keeps_attribute: self.keeps_attribute,
        };
        walk(&self.path, &mut |found| pass.visit(found))?;
        for path in pass.before.keys() {
            pass.out.remove(path)?;
        }
        self.sent = pass.after;
        pass.out.finish()
    }
}

/// Counts the files of a source and the bytes that they occupy.
///
/// # Errors
/// If a directory cannot be read.
pub fn measure(path: &Path) -> Result<Totals> {
    let (mut totals, mut linked) = (Totals::default(), HashSet::new());
    walk(path, &mut |found| {
        let stamp = Stamp::of(found.stat);
        totals.files += u64::from(found.kind() != FileType::Directory);
        if found.kind() == FileType::RegularFile
            && (found.stat.st_nlink < 2 || linked.insert(stamp.inode))
        {
            totals.bytes += stamp.size.min(allocated(found.stat).max(BLOCK as u64));
        }
        Ok(())
    })?;
    Ok(totals)
}

fn allocated(stat: &Stat) -> u64 {
    u64::try_from(stat.st_blocks).unwrap_or(0).saturating_mul(512)
}

fn failed(source: &Path, path: &[u8], error: impl Into<io::Error>) -> TransferError {
    TransferError::io("read", &join(source.as_os_str().as_bytes(), path), error)
}

/// An entry of the source. For a directory, `directory` is that itself.
struct Found<'a> {
    source: &'a Path,
    directory: &'a OwnedFd,
    name: &'a [u8],
    path: &'a [u8],
    stat: &'a Stat,
}

impl Found<'_> {
    fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.stat.st_mode)
    }

    /// `None` if the entry was removed or replaced meanwhile.
    fn unless_gone<T>(&self, outcome: io::Result<T>) -> Result<Option<T>> {
        match outcome {
            Err(error) if vanished(&error) => Ok(None),
            outcome => outcome.map(Some).map_err(|error| failed(self.source, self.path, error)),
        }
    }

    fn open(&self) -> io::Result<File> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let open = |flags| openat(self.directory, self.name, flags, Mode::empty());
        match open(flags | NO_ATIME) {
            Err(Errno::PERM) => Ok(open(flags)?.into()),
            opened => Ok(opened?.into()),
        }
    }

    #[allow(clippy::useless_conversion, reason = "a mode has 16 bits on macOS")]
    fn entry(&self, kind: Kind, attributes: Vec<Attribute>) -> Entry {
        let Stat { st_mode, st_uid: uid, st_gid: gid, st_mtime, st_mtime_nsec, .. } = *self.stat;
        let modified = (st_mtime, u32::try_from(st_mtime_nsec).unwrap_or(0));
        Entry {
            path: self.path.into(),
            kind,
            mode: u32::from(st_mode) & 0o7777,
            uid,
            gid,
            modified,
            attributes,
        }
    }
}

/// Visits each directory before its content. Sockets are left out: they are useless without their process.
fn walk(source: &Path, visit: &mut dyn FnMut(&Found<'_>) -> Result<()>) -> Result<()> {
    let at_root = |error: io::Error| failed(source, b"", error);
    // A directory is opened in one step, because it may be renamed at any time.
    let real =
        if source.is_dir() { source.join(".") } else { source.canonicalize().map_err(at_root)? };
    if let (false, Some(parent), Some(name)) = (real.is_dir(), real.parent(), real.file_name()) {
        let directory = OwnedFd::from(File::open(parent).map_err(at_root)?);
        let stat = rustix::fs::stat(&real).map_err(|error| at_root(error.into()))?;
        let name = name.as_bytes();
        return visit(&Found { source, directory: &directory, name, path: b"", stat: &stat });
    }
    let root = Root::open(&real).map_err(at_root)?;
    let (mut pending, mut entries) = (vec![Vec::new()], 0);
    while let Some(parent) = pending.pop() {
        let unreadable = |error: Errno| failed(source, &parent, error);
        let directory = &match root.folder(&parent) {
            Err(error) if vanished(&error) && !parent.is_empty() => continue,
            opened => opened.map_err(|error| failed(source, &parent, error))?,
        };
        let stat = &fstat(directory).map_err(unreadable)?;
        visit(&Found { source, directory, name: b".", path: &parent, stat })?;
        for child in Dir::read_from(directory).map_err(unreadable)? {
            let child = child.map_err(unreadable)?;
            let name = child.file_name().to_bytes();
            if matches!(name, b"." | b"..") {
                continue;
            }
            entries += 1;
            if entries > MAX_ENTRIES {
                return Err(at_root(io::Error::other(format!(
                    "it has over {MAX_ENTRIES} entries"
                ))));
            }
            let path = join(&parent, name);
            let stat = &match statat(directory, child.file_name(), AtFlags::SYMLINK_NOFOLLOW) {
                Err(Errno::NOENT) => continue,
                stat => stat.map_err(|error| failed(source, &path, error))?,
            };
            match FileType::from_raw_mode(stat.st_mode) {
                FileType::Directory => pending.push(path),
                FileType::Socket | FileType::Unknown => {}
                _ => visit(&Found { source, directory, name, path: &path, stat })?,
            }
        }
    }
    Ok(())
}

struct Pass<'a> {
    out: Encoder<'a>,
    /// What the receiver has, and this pass has not come across yet.
    before: HashMap<Box<[u8]>, Sent>,
    after: HashMap<Box<[u8]>, Sent>,
    /// The first name of each file that has several, and whether this pass has sent it.
    links: HashMap<(Dev, u64), (Vec<u8>, bool)>,
    /// A time stamp before this second can be relied on.
    settled: i64,
    buffer: Vec<u8>,
    is_last: bool,
    keeps_attribute: fn(&[u8]) -> bool,
}

impl Pass<'_> {
    fn entry(&mut self, mut entry: Entry) -> Result<()> {
        entry.attributes.retain(|(name, _)| (self.keeps_attribute)(name));
        self.out.entry(entry)
    }

    fn visit(&mut self, found: &Found<'_>) -> Result<()> {
        let (stamp, is_directory) = (Stamp::of(found.stat), found.kind() == FileType::Directory);
        let (path, mut sent) = self
            .before
            .remove_entry(found.path)
            .unwrap_or_else(|| (found.path.into(), Sent::default()));
        let has_names = !is_directory && found.stat.st_nlink > 1;
        let first = self.links.get(&stamp.inode).filter(|_| has_names).cloned();
        // A directory is always sent: writing into it changes its time at the receiver.
        let is_due = is_directory
            || sent.stamp != Some(stamp)
            || first.as_ref().is_some_and(|(_, was_sent)| *was_sent);
        if first.is_some() {
            sent.blocks = None;
        }
        if is_due {
            let blocks = sent.blocks.take();
            let is_there = match first {
                Some((target, _)) => {
                    self.out.entry(found.entry(Kind::HardLink(target), Vec::new())).map(|()| true)
                }
                None if found.kind() == FileType::RegularFile => {
                    let old = blocks.filter(|old| old.0 == stamp.inode).map(|old| old.1);
                    self.file(found, old.as_ref(), &mut sent)
                }
                None => self.other(found),
            }?;
            if !is_there {
                self.before.insert(path, Sent::default());
                return Ok(());
            }
            sent.stamp = Some(stamp).filter(|stamp| stamp.changed.0 < self.settled);
        }
        if has_names {
            self.links.entry(stamp.inode).or_insert_with(|| (found.path.to_vec(), is_due));
        }
        if !self.is_last {
            self.after.insert(path, sent);
        }
        Ok(())
    }

    /// Sends anything but a regular file. Returns whether it still exists.
    fn other(&mut self, found: &Found<'_>) -> Result<bool> {
        let (directory, name, device) = (found.directory, found.name, found.stat.st_rdev);
        let special = |kind| Ok((kind, xattr::read_at(directory, name)?));
        let read = || match found.kind() {
            FileType::Directory => Ok((Kind::Directory, xattr::read(directory)?)),
            FileType::Symlink => {
                let target = readlinkat(directory, name, Vec::new())?;
                Ok((Kind::Symlink(target.into_bytes()), Vec::new()))
            }
            FileType::Fifo => special(Kind::Fifo),
            kind => special(Kind::Device {
                block: kind == FileType::BlockDevice,
                major: major(device),
                minor: minor(device),
            }),
        };
        let Some((kind, attributes)) = found.unless_gone(read())? else { return Ok(false) };
        self.entry(found.entry(kind, attributes)).map(|()| true)
    }

    /// Sends a regular file, or the blocks that differ from `old`. Returns whether it still exists.
    fn file(&mut self, found: &Found<'_>, old: Option<&Blocks>, sent: &mut Sent) -> Result<bool> {
        let unreadable = |error: io::Error| failed(found.source, found.path, error);
        let Some(file) = found.unless_gone(found.open())? else { return Ok(false) };
        let stamp = Stamp::of(found.stat);
        let kind = Kind::File { size: stamp.size, patch: old.is_some() };
        self.entry(found.entry(kind, xattr::read(&file).map_err(unreadable)?))?;
        let is_sparse = allocated(found.stat) < stamp.size && stamp.size > super::PAGE as u64;
        let keeps_hashes = !self.is_last && stamp.size >= MIN_PATCHED;
        let (mut blocks, mut offset) = (Blocks::new(), 0);
        loop {
            if is_sparse {
                // What was data in the previous pass is read again, although it may be a hole now.
                let known = old.and_then(|old| old.range(offset..).next()).map(|(at, _)| *at);
                offset =
                    next_data(&file, offset).into_iter().chain(known).min().unwrap_or(u64::MAX);
            }
            if offset >= stamp.size {
                break;
            }
            let length = usize::try_from(stamp.size - offset).map_or(BLOCK, |rest| rest.min(BLOCK));
            let block = &mut self.buffer[..length];
            read_block(&file, offset, block).map_err(unreadable)?;
            let hash = (keeps_hashes || old.is_some()).then(|| digest(block));
            match old.and_then(|old| old.get(&offset)) {
                Some(before) if Some(*before) == hash => {}
                None if is_sparse => self.out.sparse_data(offset, block)?,
                _ => self.out.data(offset, block)?,
            }
            blocks.extend(hash.map(|hash| (offset, hash)));
            offset += BLOCK as u64;
        }
        sent.blocks = keeps_hashes.then(|| Box::new((stamp.inode, blocks)));
        if self.is_last && fstat(&file).is_ok_and(|now| Stamp::of(&now) != stamp) {
            self.out.totals.unstable += 1;
        }
        Ok(true)
    }
}

/// The first block from `offset` on that holds data.
fn next_data(file: &File, offset: u64) -> Option<u64> {
    match rustix::fs::seek(file, SeekFrom::Data(offset)) {
        Ok(at) => Some(at - at % BLOCK as u64),
        Err(Errno::NXIO) => None,
        // The file system does not report holes.
        Err(_) => Some(offset),
    }
}

/// A file that has shrunk is padded with zeros. The next pass sends it again.
fn read_block(file: &File, offset: u64, block: &mut [u8]) -> io::Result<()> {
    let mut filled = 0;
    while filled < block.len() {
        match file.read_at(&mut block[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    block[filled..].fill(0);
    Ok(())
}

fn digest(block: &[u8]) -> [u8; 16] {
    blake3::hash(block).as_bytes().first_chunk().copied().unwrap_or_default()
}
