//! Reads files and cuts them into chunks. Of a file that was read before, what still is where it was is
//! only compared by its hash, and what changed is cut anew up to where the old cuts fit again. Much is
//! read on several threads. Nothing here decides which files are read.
//!
//! A write gives its file the change time first and brings its data later: the system may hold the writer up in
//! between, or the disk takes its time. So what is read of a file that was just written to is not all for sure.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use fastcdc::v2020::FastCDC;
use flocker_base::{BootTime, Clock};
use rustix::fs::{Mode, OFlags, SeekFrom, fstat, seek};
use rustix::io::Errno;

use super::capture::{Cached, Shared, older, settled};
use super::chunk::{ChunkHash, DATA_AVERAGE, DATA_MAX, DATA_MIN};
use super::manifest::{self, ManifestError};
use super::scan::{self, Seen, SeenKind, Signature, kind, signature};
use super::store::Writer;
use super::tree::{Content, Entry, Extent, FileTime, Kind, compare};
use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::fs::page_cache;
use crate::fs::path::vanished;
use crate::fs::xattr::{self, Attribute};
use crate::hooks::Quiesce;

/// Attempts to read a file that changes meanwhile, before it is taken as it comes.
const ATTEMPTS: u32 = 3;
/// What is written to a file is there so long after its change time. For so long at most, too, does the system
/// let a file be changed through a mapping without another change time.
const WRITTEN_NANOS: i128 = 2_000_000_000;
/// Bytes that are read at a time.
const PIECE: usize = 1024 * 1024;
/// So many bytes are worth several threads, and so many threads at most are taken for them.
const WORTH: u64 = 16 * 1024 * 1024;
const THREADS: usize = 4;

/// A file to read: its number among those that were seen, and what is known of it.
pub(super) type Wanted<'a> = (usize, &'a Seen, Option<&'a Cached>);
/// What became of files that were read, by these numbers.
pub(super) type Taken = HashMap<usize, Option<Cached>>;
/// Where chunks were in a file, and which.
type Cuts = HashMap<u64, (u32, ChunkHash)>;

/// What files are read with.
#[derive(Clone, Copy)]
pub(crate) struct Reading<'a> {
    pub(crate) root: &'a Root,
    pub(crate) writer: &'a Writer<'a>,
    /// The file system's time before the walk.
    pub(crate) mark: FileTime,
    /// When that was.
    pub(crate) marked: BootTime,
    pub(crate) clock: &'a dyn Clock,
    /// Nothing ran that could write, at some moment since: no earlier write is under way.
    pub(crate) was_idle: bool,
}

impl Signature {
    /// The entry of a file that looks so.
    pub(super) fn entry(&self, path: &[u8], attributes: Vec<Attribute>, kind: Kind) -> Entry {
        Entry {
            path: path.to_vec(),
            mode: self.mode,
            uid: self.uid,
            gid: self.gid,
            mtime: self.mtime,
            attributes,
            kind,
        }
    }
}

impl<'a> Reading<'a> {
    /// Reads from now on; this file tells the file system's time.
    pub(crate) fn new(
        root: &'a Root,
        writer: &'a Writer<'a>,
        mark: &Path,
        clock: &'a dyn Clock,
    ) -> Result<Self> {
        let mark = scan::file_system_now(mark)?;
        Ok(Self { root, writer, mark, marked: clock.boot(), clock, was_idle: false })
    }

    /// The same, knowing whether these writers run.
    pub(crate) fn beside(self, writers: &dyn Quiesce) -> Self {
        Self { was_idle: writers.is_idle(), ..self }
    }

    /// The same from now on.
    pub(crate) fn again(&self, mark: &Path) -> Result<Self> {
        Self::new(self.root, self.writer, mark, self.clock)
    }

    /// Whether all is there that was written to a file up to this change time.
    fn is_there(&self, ctime: FileTime) -> bool {
        if self.was_idle {
            return settled(ctime, self.mark);
        }
        let passed = self.clock.boot().saturating_since(self.marked).as_nanos();
        older(ctime, self.mark, WRITTEN_NANOS - i128::try_from(passed).unwrap_or(0))
    }

    /// Reads these files on several threads, if there is enough to read; else none.
    pub(super) fn together(&self, wanted: &[Wanted<'_>]) -> Result<Taken> {
        let bytes: u64 = wanted.iter().map(|(_, seen, _)| seen.signature.size).sum();
        let threads = std::thread::available_parallelism().map_or(1, usize::from).min(THREADS);
        if bytes < WORTH || threads < 2 {
            return Ok(Taken::new());
        }
        let next = AtomicUsize::new(0);
        let work = || -> Result<Vec<(usize, Option<Cached>)>> {
            let (mut buffer, mut taken) = (Vec::new(), Vec::new());
            while let Some((number, seen, known)) = wanted.get(next.fetch_add(1, Ordering::Relaxed))
            {
                taken.push((*number, self.find(&seen.path, *known, &mut buffer)?));
            }
            Ok(taken)
        };
        std::thread::scope(|scope| {
            let others: Vec<_> = (1..threads).map(|_| scope.spawn(work)).collect();
            let mut taken: Taken = work()?.into_iter().collect();
            for other in others {
                taken.extend(other.join().unwrap_or_else(|died| std::panic::resume_unwind(died))?);
            }
            Ok(taken)
        })
    }

    /// Reads the files that were shared, and completes what was taken of them.
    pub(super) fn complete(&self, taken: &mut [Cached], shared: Vec<Shared>) -> Result<()> {
        for Shared { path, file, signature } in shared {
            let (read, len) =
                self.content(&file, &path, &signature, &Cuts::new(), &mut Vec::new())?;
            let at = taken.binary_search_by(|known| compare(&known.entry.path, &path));
            let known = at.ok().and_then(|at| taken.get_mut(at));
            if let Some(Kind::File { size, content, .. }) = known.map(|it| &mut it.entry.kind) {
                (*size, *content) = (len, read);
            }
        }
        Ok(())
    }

    /// Reads what a pass left for later, by its places in what that took. `false` if something else is there by
    /// then, or is being written.
    pub(super) fn catch_up(&self, taken: &mut [Cached], later: &[usize]) -> Result<bool> {
        let seen = |at: &usize| taken.get(*at).map(|known| (*at, known.seen()));
        let seen: Vec<(usize, Seen)> = later.iter().filter_map(seen).collect();
        let wanted: Vec<Wanted<'_>> =
            seen.iter().map(|(at, seen)| (*at, seen, taken.get(*at))).collect();
        let (mut read, mut buffer) = (self.together(&wanted)?, Vec::new());
        // One that changed does not make what was read of the others worthless.
        let mut is_whole = true;
        for (at, seen) in &seen {
            let found = match read.remove(at) {
                Some(found) => found,
                None => self.find(&seen.path, taken.get(*at), &mut buffer)?,
            };
            let found = found.filter(|found| found.signature == seen.signature);
            let (Some(found), Some(known)) = (found, taken.get_mut(*at)) else {
                is_whole = false;
                continue;
            };
            known.settled = found.settled;
            if let (Kind::File { content, .. }, Kind::File { content: read, .. }) =
                (&mut known.entry.kind, found.entry.kind)
            {
                *content = read;
            }
        }
        Ok(is_whole)
    }

    /// Opens a file and reads it; `None` if it is gone.
    fn find(
        &self,
        path: &[u8],
        known: Option<&Cached>,
        buffer: &mut Vec<u8>,
    ) -> Result<Option<Cached>> {
        match self.open(path)? {
            Some(file) => self.read(&file, path, known, buffer),
            None => Ok(None),
        }
    }

    /// Opens a file; `None` if it is gone.
    pub(super) fn open(&self, path: &[u8]) -> Result<Option<File>> {
        // A fifo that took the file's place must not block the opening.
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY;
        match self.root.file(path, flags, Mode::empty()) {
            Ok(fd) => Ok(Some(File::from(fd))),
            Err(error) if vanished(&error) => Ok(None),
            // A socket took its place.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NXIO) => Ok(None),
            Err(error) => Err(BackendError::io("read", self.root.display(path), error)),
        }
    }

    /// Reads all that is to be known of a file; `None` if it is none any more.
    pub(super) fn read(
        &self,
        file: &File,
        path: &[u8],
        known: Option<&Cached>,
        buffer: &mut Vec<u8>,
    ) -> Result<Option<Cached>> {
        let failed = |e| BackendError::io("read", self.root.display(path), e);
        let cuts = self.cuts(known);
        let mut attempt = 0;
        loop {
            attempt += 1;
            let begun = page_cache::begin_writing(file);
            let before = fstat(file).map_err(|e| failed(e.into()))?;
            if kind(&before) != Some(SeenKind::File) {
                return Ok(None);
            }
            let before = signature(&before);
            let is_there = self.is_there(before.ctime);
            let attributes = xattr::read(file).map_err(failed)?;
            let (content, size) = self.content(file, path, &before, &cuts, buffer)?;
            let after = signature(&fstat(file).map_err(|e| failed(e.into()))?);
            let calm = after == before;
            if calm || attempt == ATTEMPTS {
                if !calm {
                    tracing::debug!(
                        path = %self.root.display(path).display(),
                        "the file changed while it was being read: it may be inconsistent in this \
                         snapshot"
                    );
                }
                let entry = before.entry(path, attributes, Kind::File { size, links: 1, content });
                // What the system has not begun to write may be mapped, and change unseen.
                let settled = calm && is_there && begun != Some(false);
                return Ok(Some(Cached { entry, signature: before, settled }));
            }
        }
    }

    /// The chunks of a file as it was read last. One that ended with a stretch of data is left out: more
    /// may have come behind it, and then it was cut short.
    fn cuts(&self, known: Option<&Cached>) -> Cuts {
        let Some(Kind::File { content, .. }) = known.map(|known| &known.entry.kind) else {
            return Cuts::new();
        };
        let (mut cuts, mut at, mut last) = (Cuts::new(), 0, None);
        let listed = manifest::extents(&mut self.writer.reader(), content, &mut |_, extent| {
            if let Extent::Data { hash, len } = extent {
                cuts.extend(last.replace((at, (len, hash))));
            } else {
                last = None;
            }
            at += extent.len();
            Ok(())
        });
        // A list that cannot be read is worth as much as none: the file is cut as a new one is.
        if listed.is_err() { Cuts::new() } else { cuts }
    }

    /// Reads the content of a file that looks so, and answers its length as well.
    pub(super) fn content(
        &self,
        file: &File,
        path: &[u8],
        signature: &Signature,
        cuts: &Cuts,
        buffer: &mut Vec<u8>,
    ) -> Result<(Content, u64)> {
        let failed = |e: io::Error| BackendError::io("read", self.root.display(path), e);
        let mut extents = Vec::new();
        let mut size = 0;
        let sparse = signature.blocks.saturating_mul(512) < signature.size;
        while size < signature.size {
            let (data, end) =
                match sparse.then(|| segment(|to| seek(file, to), size, signature.size)) {
                    Some(segment) => segment.map_err(failed)?,
                    None => (size, signature.size),
                };
            if data > size {
                extents.push(Extent::Hole { len: data - size });
                size = data;
            }
            size = self.chunks(file, size..end, cuts, buffer, &mut extents).map_err(|error| {
                match error {
                    ChunkError::Read(error) => failed(error),
                    ChunkError::Store(error) => error,
                }
            })?;
            if size < end {
                // It became shorter while it was read.
                break;
            }
        }
        let content = manifest::content(self.writer, extents).map_err(|error| match error {
            ManifestError::Store(error) => error,
            ManifestError::Bad(reason) => BackendError::io(
                "keep",
                self.root.display(path),
                io::Error::new(io::ErrorKind::FileTooLarge, reason),
            ),
        })?;
        Ok((content, size))
    }

    /// Cuts a stretch of data, and answers where it ended.
    fn chunks(
        &self,
        file: &File,
        stretch: std::ops::Range<u64>,
        cuts: &Cuts,
        buffer: &mut Vec<u8>,
        extents: &mut Vec<Extent>,
    ) -> std::result::Result<u64, ChunkError> {
        let piece = usize::try_from(stretch.end - stretch.start).unwrap_or(PIECE).min(PIECE);
        if buffer.len() < piece {
            buffer.resize(piece, 0);
        }
        let (mut used, mut held, mut at) = (0, 0, stretch.start);
        loop {
            if held - used < DATA_MAX {
                buffer.copy_within(used..held, 0);
                (held, used) = (held - used, 0);
                let left = stretch.end - at - held as u64;
                let room = usize::try_from(left).unwrap_or(usize::MAX).min(buffer.len() - held);
                held += fill(file, &mut buffer[held..held + room], at + held as u64)
                    .map_err(ChunkError::Read)?;
            }
            let rest = &buffer[used..held];
            if rest.is_empty() {
                return Ok(at);
            }
            let same = cuts.get(&at).and_then(|(len, hash)| {
                let content = rest.get(..*len as usize)?;
                (ChunkHash::of(content) == *hash).then_some((content, *hash))
            });
            let (content, hash) = same.unwrap_or_else(|| {
                let content = first_chunk(rest);
                (content, ChunkHash::of(content))
            });
            self.writer.put_as(hash, content).map_err(ChunkError::Store)?;
            let len = u32::try_from(content.len()).unwrap_or(u32::MAX);
            extents.push(Extent::Data { hash, len });
            (used, at) = (used + content.len(), at + u64::from(len));
        }
    }
}

/// What content-defined cutting takes off the beginning, which is never nothing.
fn first_chunk(content: &[u8]) -> &[u8] {
    let content = &content[..content.len().min(DATA_MAX)];
    let cutter = FastCDC::new(content, DATA_MIN, DATA_AVERAGE, DATA_MAX);
    let (_, end) = cutter.cut(0, content.len());
    if end == 0 { content } else { &content[..end] }
}

/// Reads as much as there is room for or the file has from there on.
fn fill(file: &File, buffer: &mut [u8], from: u64) -> io::Result<usize> {
    let mut read = 0;
    while read < buffer.len() {
        match file.read_at(&mut buffer[read..], from + read as u64) {
            Ok(0) => break,
            Ok(more) => read += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(read)
}

/// The next range of data at or after this byte, in a file of this size.
fn segment(
    seek: impl Fn(SeekFrom) -> rustix::io::Result<u64>,
    from: u64,
    size: u64,
) -> io::Result<(u64, u64)> {
    let next = |to| match seek(to) {
        Ok(offset) => Ok(offset.min(size)),
        // Only a hole is left, or the file has been truncated meanwhile.
        Err(Errno::NXIO) => Ok(size),
        Err(error) => Err(error),
    };
    let data = next(SeekFrom::Data(from))?;
    Ok((data, next(SeekFrom::Hole(data))?))
}

enum ChunkError {
    Read(io::Error),
    Store(BackendError),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_is_truncated_between_two_seeks_is_read_to_its_new_end() {
        let file = tempfile::tempfile().expect("a file");
        file.write_all_at(&[1; 4096], 0).expect("writes");
        let truncating = |to| seek(&file, to).inspect(|_| file.set_len(0).expect("truncates"));
        assert_eq!(segment(truncating, 0, 8192).expect("a range"), (0, 8192));
        assert_eq!(segment(truncating, 0, 8192).expect("a range"), (8192, 8192));
    }
}
