//! Makes one directory equal to another, and writes only what differs.
//!
//! The source may change during an update: the next update makes up for that. No symbolic link is followed on
//! either side. Hard links become separate files; sockets, file flags and the attributes of special files are
//! left out. Nothing is stored, so a new [`Mirror`] compares everything.
//!
//! A file whose change time is new is compared whole, unless its fingerprints or its writer's position (`sequence`)
//! show which pieces have changed.

use std::collections::HashMap;
use std::fs::File;
use std::io;

use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags, fstat, renameat_with, statat};
use rustix::io::Errno;
use rustix::time::{ClockId, clock_gettime};

use self::content::{Hint, Plan};
use super::beneath::{Root, descriptor_path};
use super::path::{self, vanished};
use super::scan::{self, FileTime, Seen, SeenKind, Signature};
use super::{failpoint, page_cache, writers};
use crate::error::{BackendError, Result};

pub(crate) mod clone;
mod content;
mod entry;
mod sequence;
#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write the files that users would")]
mod tests;

pub(crate) use content::PIECE_BYTES;

/// Returns a number for each piece of a file, which changes if the piece does. `None` if it cannot tell.
pub(crate) type Fingerprinter = fn(&File) -> io::Result<Option<Vec<u64>>>;

/// The directory that an update reads.
#[derive(Clone, Copy)]
pub(crate) struct Source<'a> {
    pub(crate) root: &'a Root,
    /// If there are any, only the regular files of these names are read.
    pub(crate) files: &'a [Vec<u8>],
    pub(crate) fingerprints: Option<Fingerprinter>,
}

impl<'a> Source<'a> {
    pub(crate) const fn new(root: &'a Root, files: &'a [Vec<u8>]) -> Self {
        Self { root, files, fingerprints: None }
    }

    pub(crate) fn walk(&self) -> Result<Vec<Seen>> {
        if self.files.is_empty() {
            return scan::walk(self.root);
        }
        let mut all = list(self.root, b"", self.files.iter())?;
        all.retain(|seen| seen.kind == SeenKind::File);
        Ok(all)
    }
}

/// The directory that an update writes to.
pub(crate) struct Target<'a> {
    pub(crate) root: &'a Root,
    /// If this is not empty, the directory is shared: it begins the names of the copies, and other entries are left
    /// alone. The source must name its files then.
    pub(crate) prefix: &'a [u8],
    /// Whether the zeros of new files are left as holes.
    pub(crate) sparse: bool,
    /// Receives each file that was compared, to write it out.
    pub(crate) flush: fn(File) -> io::Result<()>,
}

impl Target<'_> {
    fn path_of(&self, path: &[u8]) -> Vec<u8> {
        [self.prefix, path].concat()
    }
}

/// How the source compares with what was mirrored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Freshness {
    Current,
    /// It looks the same, but a file was read so soon after a write that another write might not show.
    Unsettled,
    Changed,
}

/// What earlier updates have copied from one source to one target, by path.
#[derive(Debug, Default)]
pub(crate) struct Mirror {
    known: HashMap<Vec<u8>, Known>,
}

#[derive(Debug)]
struct Known {
    signature: Signature,
    /// Whether the copy is right for as long as the signature matches.
    settled: bool,
    /// Whether the file was written to while it was copied.
    was_busy: bool,
    hint: Hint,
}

impl Known {
    const fn new(signature: Signature, settled: bool) -> Self {
        Self { signature, settled, was_busy: false, hint: Hint::None }
    }

    fn matches(&self, now: &Signature) -> bool {
        // Writeback alone changes the number of blocks, and each btrfs snapshot has a device number of its own.
        Signature { blocks: now.blocks, dev: now.dev, ..self.signature } == *now
    }

    /// Whether nobody else has written to the copy.
    fn describes(&self, copy: &Seen) -> bool {
        copy.kind != SeenKind::File
            || (copy.signature.size == self.signature.size
                && scan::is_given(copy.signature.mtime, self.signature.mtime))
    }
}

impl Mirror {
    /// For a target that is known to have the source's files already. Nothing may be writing to them.
    pub(crate) fn of_equal(source: &Source<'_>) -> Result<Self> {
        let files = source.walk()?.into_iter().filter(|seen| seen.kind == SeenKind::File);
        let known = files.map(|Seen { path, signature, .. }| {
            (path, Known::new(signature, has_passed(signature.ctime, coarse_now())))
        });
        Ok(Self { known: known.collect() })
    }

    /// Reads no file's content.
    pub(crate) fn freshness(&self, source: &Source<'_>) -> Result<Freshness> {
        let all = source.walk()?;
        let is_known = |seen: &Seen| {
            self.known.get(&seen.path).is_some_and(|known| known.matches(&seen.signature))
        };
        Ok(if all.len() != self.known.len() || !all.iter().all(is_known) {
            Freshness::Changed
        } else if self.known.values().all(|known| known.settled) {
            Freshness::Current
        } else {
            Freshness::Unsettled
        })
    }

    /// Returns the number of bytes written. A target that is already equal is not modified at all.
    pub(crate) fn update(&mut self, source: &Source<'_>, target: &Target<'_>) -> Result<u64> {
        let all = source.walk()?;
        // The root is noted last, so a failed update is never taken for a complete one.
        self.known.remove(b"".as_slice());
        self.remove_obsolete(&all, target)?;
        let failed = |seen: &Seen, error: io::Error| {
            let path = target.root.display(&target.path_of(&seen.path));
            BackendError::io("copy a file to", path, error)
        };
        let mut written = 0;
        for seen in &all {
            written += self.copy(source, target, seen).map_err(|error| failed(seen, error))?;
        }
        // A directory's time is set after its entries are made.
        for seen in all.iter().rev().filter(|seen| seen.kind != SeenKind::File) {
            if seen.kind == SeenKind::Folder {
                entry::finish_directory(source.root, target.root, seen)
                    .map_err(|error| failed(seen, error))?;
            }
            self.known.insert(seen.path.clone(), Known::new(seen.signature, true));
        }
        Ok(written)
    }

    fn remove_obsolete(&mut self, all: &[Seen], target: &Target<'_>) -> Result<()> {
        let kinds: HashMap<_, _> = all.iter().map(|seen| (&seen.path, seen.kind)).collect();
        let mut gone: HashMap<u64, (Vec<u8>, Known)> =
            (self.known.extract_if(|path, _| !kinds.contains_key(path)))
                .map(|(path, known)| (known.signature.ino, (path, known)))
                .collect();
        let copies = if target.prefix.is_empty() {
            // A recycled log segment keeps its blocks.
            for seen in all.iter().filter(|seen| seen.kind == SeenKind::File) {
                if let Some((old, mut known)) = gone.remove(&seen.signature.ino)
                    && rename(target.root, &old, &seen.path).is_ok()
                {
                    // It is written from its start again, wherever a switch had ended it.
                    if matches!(known.hint, Hint::Position(_)) {
                        known.hint = Hint::None;
                    }
                    self.known.insert(seen.path.clone(), known);
                }
            }
            scan::walk(target.root)?
        } else {
            list(target.root, target.prefix, all.iter().map(|seen| &seen.path))?
        };
        let mut kept = HashMap::new();
        for copy in copies.iter().rev().filter(|copy| !copy.path.is_empty()) {
            if kinds.get(&copy.path) == Some(&copy.kind) {
                let known = self.known.remove_entry(&copy.path);
                kept.extend(known.filter(|(_, known)| known.describes(copy)));
            } else {
                let path = target.path_of(&copy.path);
                entry::remove(target.root, &path).map_err(|error| {
                    BackendError::io("remove", target.root.display(&path), error)
                })?;
            }
        }
        self.known = kept;
        Ok(())
    }

    fn copy(&mut self, source: &Source<'_>, target: &Target<'_>, seen: &Seen) -> io::Result<u64> {
        let known = self.known.get(&seen.path);
        if known.is_some_and(|known| known.settled && known.matches(&seen.signature)) {
            return Ok(0);
        }
        // If the copy fails, nothing is known of the entry.
        let known = self.known.remove(&seen.path);
        failpoint::point("mirror a file")?;
        match seen.kind {
            SeenKind::File => self.copy_file(source, target, &seen.path, known),
            SeenKind::Folder => entry::create_directory(target.root, &seen.path).map(|()| 0),
            _ => entry::copy_special(source.root, target.root, seen).map(|()| 0),
        }
    }

    fn copy_file(
        &mut self,
        source: &Source<'_>,
        target: &Target<'_>,
        path: &[u8],
        known: Option<Known>,
    ) -> io::Result<u64> {
        let Some(from) = unless_vanished(open(source.root, path))? else { return Ok(0) };
        let stat = fstat(&from)?;
        if scan::kind(&stat) != Some(SeenKind::File) {
            return Ok(0);
        }
        let signature = scan::signature(&stat);
        // In this order, every write is either complete before the file is read, or sets another change time.
        let settled = wait_until_passed(signature.ctime)
            && writers::wait(&from)
            && page_cache::begin_writing(&from) != Some(false);
        let metadata = |file: &Signature| (file.mtime, file.size, file.mode, file.uid, file.gid);
        let is_renamed =
            known.as_ref().is_some_and(|known| metadata(&known.signature) == metadata(&signature));
        let plan = match source.fingerprints {
            Some(fingerprints) => plan_by_fingerprints(fingerprints(&from)?, known),
            None => plan_by_writer(&from, path, &signature, known),
        };
        let (written, hint) = entry::copy_file(&from, &signature, target, path, plan, is_renamed)?;
        let was_busy = scan::signature(&fstat(&from)?).ctime != signature.ctime;
        self.known.insert(path.to_vec(), Known { signature, settled, was_busy, hint });
        Ok(written)
    }
}

fn plan_by_fingerprints(new: Option<Vec<u64>>, known: Option<Known>) -> Plan {
    let old = match known.map(|known| known.hint) {
        Some(Hint::Fingerprints(old)) => old,
        _ => Vec::new(),
    };
    new.map_or(Plan::All, |new| Plan::Fingerprints { old, new })
}

fn plan_by_writer(file: &File, path: &[u8], now: &Signature, known: Option<Known>) -> Plan {
    if !path::split(path).is_some_and(|(_, name)| sequence::is_sequential(name)) {
        return Plan::All;
    }
    let identity = |file: &Signature| (file.dev, file.ino, file.size);
    let may_be_current = known.as_ref().is_some_and(|known| known.was_busy);
    let hint = match known.filter(|known| identity(&known.signature) == identity(now)) {
        // It was only renamed: a checkpoint recycles dozens of segments at once.
        Some(known) if known.settled && known.signature.mtime == now.mtime => {
            return Plan::Nothing(known.hint);
        }
        Some(known) => known.hint,
        None => Hint::None,
    };
    // A server that has restarted may go on from an earlier position, and another program may write anywhere.
    let is_same_writer = !writers::have_closed(file);
    let last = match hint {
        Hint::Position(run) if is_same_writer => Some(run),
        _ => None,
    };
    Plan::Follow { last, may_be_current }
}

/// Describes the entries of one directory that have these names after the prefix.
fn list<'a>(
    root: &Root,
    prefix: &[u8],
    names: impl Iterator<Item = &'a Vec<u8>>,
) -> Result<Vec<Seen>> {
    let failed = |error| BackendError::io("list", root.display(b""), error);
    let directory = root.folder(b"").map_err(failed)?;
    let mut all = Vec::new();
    for name in names {
        let stat = match statat(&directory, [prefix, name].concat(), AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => continue,
            found => found.map_err(|errno| failed(errno.into()))?,
        };
        let signature = scan::signature(&stat);
        all.extend(scan::kind(&stat).map(|kind| Seen { path: name.clone(), kind, signature }));
    }
    Ok(all)
}

/// Opens a file or directory for reading. A device or FIFO that has taken its place is not opened.
pub(crate) fn open(root: &Root, path: &[u8]) -> io::Result<File> {
    let entry = root.file(path, OFlags::PATH, Mode::empty())?;
    if !matches!(scan::kind(&fstat(&entry)?), Some(SeenKind::File | SeenKind::Folder)) {
        return Err(io::ErrorKind::NotFound.into());
    }
    // A frozen process cannot give up a lease, so this does not wait for one.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOATIME | OFlags::CLOEXEC;
    Ok(rustix::fs::open(descriptor_path(&entry), flags, Mode::empty())?.into())
}

fn rename(root: &Root, from: &[u8], to: &[u8]) -> io::Result<()> {
    let (old_parent, old_name) = entry::parent(root, from)?;
    let (new_parent, new_name) = entry::parent(root, to)?;
    Ok(renameat_with(old_parent, old_name, new_parent, new_name, RenameFlags::NOREPLACE)?)
}

fn unless_vanished<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if vanished(&error) => Ok(None),
        other => other.map(Some),
    }
}

/// Waits for the clock's next tick if the file was written in this one. Returns [`has_passed`].
fn wait_until_passed(ctime: FileTime) -> bool {
    const MAX_POLLS: u32 = 40;
    let pause = rustix::thread::Timespec { tv_sec: 0, tv_nsec: 500_000 };
    for _ in 0..MAX_POLLS {
        if ctime.1 == 0 || has_passed(ctime, coarse_now()) {
            break;
        }
        let _interrupted = rustix::thread::nanosleep(&pause);
    }
    has_passed(ctime, coarse_now())
}

/// The clock from which the kernel takes change times.
fn coarse_now() -> FileTime {
    let now = clock_gettime(ClockId::RealtimeCoarse);
    (now.tv_sec, u32::try_from(now.tv_nsec).unwrap_or(0))
}

/// Whether a write from now on gets a different change time.
fn has_passed(ctime: FileTime, now: FileTime) -> bool {
    if ctime.1 == 0 {
        // The file system may keep whole seconds.
        return ctime.0 < now.0;
    }
    // A time in the future was given before the clock was set back.
    ctime < now || ctime.0 > now.0 + 2
}
