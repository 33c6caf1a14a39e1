//! Turns a live folder into a snapshot's entries, reading only files that changed since they were
//! last read.
//!
//! A file whose change time lies so close to the reading that a later write could leave it the
//! same, or that one under way may have come after it, is marked unsettled and read again the next
//! time. A file is never believed unchanged by its size and modification time alone.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::{fstat, major, minor, readlinkat};

use super::reading::{Reading, Taken, Wanted};
use super::scan::{Seen, SeenKind, Signature, kind, signature};
use super::special;
use super::tree::{Content, Entry, FileTime, Kind, compare};
use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::fs::path::{self, vanished};
use crate::fs::{page_cache, reflink, xattr};

/// More than a tick of any kernel's clock: writes closer together may have one change time.
const TICK_NANOS: i128 = 20_000_000;

/// From this size on a file is not read while the service stands still, if it can be shared instead.
const LARGE: u64 = 1024 * 1024;
/// Most files that the first pass leaves to be shared.
pub(crate) const MAX_LEFT: usize = 24;
/// Most files that are shared at a time. Each stays open until it is read.
const MAX_SHARED: usize = 48;

/// To read so many bytes is not worth letting the service run on first, which it may use to write to them.
const SOON: u64 = 16 * 1024 * 1024;
/// To open a file takes as long as to read so many bytes.
const OPENING: u64 = 64 * 1024;

/// How a pass treats large files that have to be read.
pub(crate) enum Large<'a> {
    /// As any other.
    Read,
    /// The next pass shares so many of them, in this folder, if they can be. Its sharing is quick if the
    /// disk has them already.
    Leave(&'a Path, usize),
    /// Shares them, in this folder, to be read once the service runs on.
    Share(&'a Path, &'a mut Vec<Shared>),
}

/// A large file as it was when it was shared.
pub(crate) struct Shared {
    pub(super) path: Vec<u8>,
    pub(super) file: File,
    pub(super) signature: Signature,
}

/// An entry, and what its file looked like when it was read.
#[derive(Clone, Debug)]
pub(crate) struct Cached {
    pub(crate) entry: Entry,
    pub(crate) signature: Signature,
    /// Whether any later write must show in the signature.
    pub(crate) settled: bool,
}

impl Cached {
    fn still(&self, seen: &Seen) -> bool {
        self.settled && self.signature == seen.signature && self.is_kind(seen.kind)
    }

    /// Whether it is as it was read, but for a write that may have been under way then.
    fn may_lack_a_write(&self, seen: &Seen) -> bool {
        !self.settled
            && self.signature == seen.signature
            && seen.kind == SeenKind::File
            && matches!(self.entry.kind, Kind::File { .. })
    }

    /// The file as a walk saw it.
    pub(super) fn seen(&self) -> Seen {
        let (path, kind) = (self.entry.path.clone(), SeenKind::File);
        Seen { path, kind, signature: self.signature }
    }

    fn is_kind(&self, kind: SeenKind) -> bool {
        match (&self.entry.kind, kind) {
            (Kind::Folder, SeenKind::Folder)
            | (Kind::File { .. } | Kind::Link(_), SeenKind::File)
            | (Kind::Symlink(_), SeenKind::Symlink)
            | (Kind::Fifo, SeenKind::Fifo) => true,
            (device @ Kind::Device { .. }, SeenKind::Device(block, number)) => {
                *device == of_device(block, number)
            }
            _ => false,
        }
    }
}

/// Whether the walk found just what is cached.
pub(crate) fn unchanged(cache: &[Cached], seen: &[Seen]) -> bool {
    cache.len() == seen.len()
        && cache
            .iter()
            .zip(seen)
            .all(|(cached, seen)| cached.entry.path == seen.path && cached.still(seen))
}

/// Whether the walk found what is cached, but for writes that may have been under way then.
pub(crate) fn looks_the_same(cache: &[Cached], seen: &[Seen]) -> bool {
    let same = |(cached, seen): (&Cached, &Seen)| {
        cached.entry.path == seen.path && cached.signature == seen.signature
    };
    cache.len() == seen.len() && cache.iter().zip(seen).all(same)
}

/// Whether two passes found the same.
pub(crate) fn same(a: &[Cached], b: &[Cached]) -> bool {
    a.len() == b.len() && a.iter().zip(b).all(|(a, b)| a.entry == b.entry)
}

/// Whether a write after `mark` must get a later change time than this one.
pub(crate) fn settled(ctime: FileTime, mark: FileTime) -> bool {
    older(ctime, mark, TICK_NANOS)
}

/// Whether a time lies so far before another.
pub(super) fn older(time: FileTime, than: FileTime, by: i128) -> bool {
    let nanos = |time: FileTime| i128::from(time.0) * 1_000_000_000 + i128::from(time.1);
    nanos(time) + by < nanos(than)
}

/// One pass over what a walk saw.
pub(crate) struct Capture<'a> {
    pub(crate) reading: Reading<'a>,
    pub(crate) large: Large<'a>,
    /// Where a pass for which the service stands still names files, by their places in what it answers, that can
    /// as well be read after it. `None`: it reads all.
    pub(crate) later: Option<&'a mut Vec<usize>>,
    /// Whether the links and attributes of special files are recorded.
    pub(crate) specials: bool,
}

impl Capture<'_> {
    /// The entries of what was seen, taken from the cache where they still hold.
    pub(crate) fn pass(&mut self, seen: Vec<Seen>, cache: &[Cached]) -> Result<Vec<Cached>> {
        let known = pairs(&seen, cache);
        let later = self.put_off(&seen, &known);
        let holds = |(number, (seen, known)): (usize, (&Seen, &Option<&Cached>))| {
            later.contains(&number) || known.is_some_and(|known| known.still(seen))
        };
        let holds: Vec<bool> = seen.iter().zip(&known).enumerate().map(holds).collect();
        let mut read = self.read_together(&seen, &known, &holds)?;
        let mut all: Vec<Cached> = Vec::with_capacity(seen.len());
        // The first path of each file that has several, as an index into `all`.
        let mut linked: HashMap<(u64, u64), usize> = HashMap::new();
        // The last path that vanished since the walk. Entries below it would have no parent.
        let mut gone: Option<Vec<u8>> = None;
        for (number, (seen, known)) in seen.into_iter().zip(known).enumerate() {
            if gone.as_ref().is_some_and(|prefix| seen.path.starts_with(prefix)) {
                continue;
            }
            let several = seen.kind == SeenKind::File && seen.signature.links > 1;
            let identity = (seen.signature.dev, seen.signature.ino);
            if let Some(first) = linked.get(&identity).filter(|_| several) {
                let first = &mut all[*first];
                if let Kind::File { links, .. } = &mut first.entry.kind {
                    *links += 1;
                }
                let to = first.entry.path.clone();
                let (signature, settled) = (first.signature, first.settled);
                let entry = signature.entry(&seen.path, Vec::new(), Kind::Link(to));
                all.push(Cached { entry, signature, settled });
                continue;
            }
            let mut taken = match known.filter(|_| holds[number]) {
                Some(known) if !matches!(known.entry.kind, Kind::Link(_)) => known.clone(),
                _ => {
                    let taken = match read.remove(&number) {
                        Some(taken) => taken,
                        None => self.take(&seen, known)?,
                    };
                    let Some(taken) = taken else {
                        gone = Some([&seen.path[..], b"/"].concat());
                        continue;
                    };
                    taken
                }
            };
            if let Kind::File { links, .. } = &mut taken.entry.kind {
                *links = 1;
            }
            // Another file may have taken this path since the walk.
            if several && (taken.signature.dev, taken.signature.ino) == identity {
                linked.insert(identity, all.len());
            }
            if let Some(places) = self.later.as_mut().filter(|_| later.contains(&number)) {
                places.push(all.len());
            }
            all.push(taken);
        }
        if self.specials {
            special::mark_links(&mut all);
        }
        Ok(all)
    }

    /// Files that only have to be read because a write may have been under way when they were. While the service
    /// stands still none is, and whatever it writes to them afterwards shows: if nothing does, they can be read once
    /// it runs on.
    fn put_off(&self, seen: &[Seen], known: &[Option<&Cached>]) -> HashSet<usize> {
        if self.later.is_none() {
            return HashSet::new();
        }
        let can_wait = |(_, (seen, known)): &(usize, (&Seen, &Option<&Cached>))| {
            known.is_some_and(|known| known.may_lack_a_write(seen))
                && settled(seen.signature.ctime, self.reading.mark)
        };
        let waiting = seen.iter().zip(known).enumerate().filter(can_wait);
        let waiting: Vec<(usize, &Seen)> = waiting.map(|(at, (seen, _))| (at, seen)).collect();
        if waiting.iter().map(|(_, seen)| seen.signature.size + OPENING).sum::<u64>() < SOON {
            return HashSet::new();
        }
        // One that is mapped could change unseen for as long as the system has not begun to write it.
        let shows = |(_, seen): &(usize, &Seen)| {
            let file = self.reading.open(&seen.path).ok().flatten();
            file.and_then(page_cache::begin_writing) == Some(true)
        };
        waiting.into_iter().filter(shows).map(|(at, _)| at).collect()
    }

    /// Reads the files that changed, by their numbers, if together they are worth several threads.
    fn read_together(
        &self,
        seen: &[Seen],
        known: &[Option<&Cached>],
        holds: &[bool],
    ) -> Result<Taken> {
        if !matches!(self.large, Large::Read) {
            return Ok(Taken::new());
        }
        let changed = |(number, (seen, _)): &(usize, (&Seen, &Option<&Cached>))| {
            seen.kind == SeenKind::File && seen.signature.links == 1 && !holds[*number]
        };
        let changed = seen.iter().zip(known).enumerate().filter(changed);
        let wanted: Vec<Wanted<'_>> =
            changed.map(|(number, (seen, known))| (number, seen, *known)).collect();
        self.reading.together(&wanted)
    }

    fn take(&mut self, seen: &Seen, known: Option<&Cached>) -> Result<Option<Cached>> {
        let Reading { root, mark, .. } = self.reading;
        let failed = |e| BackendError::io("read", root.display(&seen.path), e);
        let mut attributes = Vec::new();
        let kind = match seen.kind {
            SeenKind::Folder => {
                match root.folder(&seen.path).and_then(xattr::read) {
                    Ok(read) => attributes = read,
                    Err(error) if vanished(&error) => return Ok(None),
                    Err(error) => return Err(failed(error)),
                }
                Kind::Folder
            }
            SeenKind::Fifo => Kind::Fifo,
            SeenKind::Device(block, number) => of_device(block, number),
            SeenKind::Symlink => match target(root, &seen.path) {
                Ok(target) => Kind::Symlink(target),
                Err(error) if vanished(&error) => return Ok(None),
                // It is no longer a symbolic link; the next walk shows what it is.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => return Ok(None),
                Err(error) => return Err(failed(error)),
            },
            SeenKind::File => return self.file(&seen.path, known),
        };
        if self.specials && special::is_special(&kind) {
            match special::read_attributes(root, &seen.path) {
                Err(error) if vanished(&error) => return Ok(None),
                read => attributes = read.map_err(failed)?,
            }
        }
        let entry = seen.signature.entry(&seen.path, attributes, kind);
        let settled = settled(seen.signature.ctime, mark);
        Ok(Some(Cached { entry, signature: seen.signature, settled }))
    }

    fn file(&mut self, path: &[u8], known: Option<&Cached>) -> Result<Option<Cached>> {
        let Some(file) = self.reading.open(path)? else { return Ok(None) };
        match self.share(&file, path) {
            Ok(Some(taken)) => Ok(taken),
            Ok(None) => self.reading.read(&file, path, known, &mut Vec::new()),
            Err(error) => Err(BackendError::io("read", self.reading.root.display(path), error)),
        }
    }

    /// Takes a large file as this pass is to take them; `None` if it is to be read now.
    fn share(&mut self, file: &File, path: &[u8]) -> io::Result<Option<Option<Cached>>> {
        let stat = fstat(file)?;
        let before = signature(&stat);
        if before.size < LARGE || kind(&stat) != Some(SeenKind::File) {
            return Ok(None);
        }
        let (folder, shared) = match &mut self.large {
            Large::Read | Large::Leave(_, 0) => return Ok(None),
            Large::Leave(folder, left) => {
                // If it fails the sharing takes longer.
                let _begun = page_cache::begin_writing(file);
                // Where most can be shared, one may be of a kind that cannot: it is read now.
                if reflink::aside(file, folder).is_none() {
                    return Ok(None);
                }
                *left -= 1;
                return Ok(Some(None));
            }
            Large::Share(_, shared) if shared.len() >= MAX_SHARED => return Ok(None),
            Large::Share(folder, shared) => (folder, shared),
        };
        // It waits for what is being written to the file: nothing comes to it later.
        let Some(copy) = reflink::aside(file, folder) else { return Ok(None) };
        let Signature { size, blocks, .. } = signature(&fstat(&copy)?);
        let as_shared = Signature { size, blocks, ..before };
        shared.push(Shared { path: path.to_vec(), file: copy, signature: as_shared });
        let calm = signature(&fstat(file)?) == before;
        let content = Content::Direct(Vec::new());
        let kind = Kind::File { size, links: 1, content };
        let entry = before.entry(path, xattr::read(file)?, kind);
        let settled = calm && settled(before.ctime, self.reading.mark);
        Ok(Some(Some(Cached { entry, signature: before, settled })))
    }
}

/// Each path that was seen with what is known of it.
fn pairs<'a>(seen: &[Seen], cache: &'a [Cached]) -> Vec<Option<&'a Cached>> {
    let mut old = cache.iter().peekable();
    let known = seen.iter().map(|seen| {
        while old.next_if(|old| compare(&old.entry.path, &seen.path).is_lt()).is_some() {}
        old.next_if(|old| old.entry.path == seen.path)
    });
    known.collect()
}

fn target(root: &Root, path: &[u8]) -> io::Result<Vec<u8>> {
    let (parent, name) = path::split(path).unwrap_or((b"", b"."));
    let folder = root.folder(parent)?;
    Ok(readlinkat(&folder, name, Vec::new())?.into_bytes())
}

fn of_device(block: bool, number: u64) -> Kind {
    Kind::Device { block, major: major(number), minor: minor(number) }
}
