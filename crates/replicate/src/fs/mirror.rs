//! Makes one directory equal to another, and writes only what differs.
//!
//! The source may change during an update: the next update makes up for that. No symbolic link is followed on
//! either side. Hard links become separate files; sockets, file flags and the attributes of special files are
//! left out. Nothing is stored, so a new [`Mirror`] compares everything.

use std::collections::HashMap;
use std::fs::File;
use std::io;

use rustix::fs::{Mode, OFlags, RenameFlags, fstat, renameat_with};
use rustix::time::{ClockId, clock_gettime};

use super::beneath::{Root, descriptor_path};
use super::path::vanished;
use super::scan::{self, FileTime, Seen, SeenKind, Signature};
use super::{failpoint, page_cache, writers};
use crate::error::{BackendError, Result};

pub(crate) mod clone;
mod entry;
#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write the files that users would")]
mod tests;

/// The directory that an update writes to.
pub(crate) struct Target<'a> {
    pub(crate) root: &'a Root,
    /// Whether the zeros of new files are left as holes.
    pub(crate) sparse: bool,
    /// Receives each file that was compared, to write it out.
    pub(crate) flush: fn(File) -> io::Result<()>,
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

#[derive(Clone, Copy, Debug)]
struct Known {
    signature: Signature,
    /// Whether the copy is right for as long as the signature matches.
    settled: bool,
}

impl Known {
    fn matches(&self, now: &Signature) -> bool {
        // Writeback alone changes the number of blocks.
        Signature { blocks: now.blocks, ..self.signature } == *now
    }
}

impl Mirror {
    /// Reads no file's content.
    pub(crate) fn freshness(&self, source: &Root) -> Result<Freshness> {
        let all = scan::walk(source)?;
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

    /// The size of each file that the next update will read.
    pub(crate) fn pending(&self, source: &Root) -> Result<Vec<u64>> {
        let is_pending = |seen: &Seen| {
            let known = self.known.get(&seen.path);
            seen.kind == SeenKind::File
                && !known.is_some_and(|known| known.settled && known.matches(&seen.signature))
        };
        Ok(scan::walk(source)?
            .into_iter()
            .filter(is_pending)
            .map(|seen| seen.signature.size)
            .collect())
    }

    /// Returns the number of bytes written. A target that is already equal is not modified at all.
    pub(crate) fn update(&mut self, source: &Root, target: &Target<'_>) -> Result<u64> {
        let all = scan::walk(source)?;
        // The root is noted last, so a failed update is never taken for a complete one.
        self.known.remove(b"".as_slice());
        self.remove_obsolete(&all, target.root)?;
        let failed = |seen: &Seen, error: io::Error| {
            BackendError::io("copy a file to", target.root.display(&seen.path), error)
        };
        let mut written = 0;
        for seen in &all {
            written += self.copy(source, target, seen).map_err(|error| failed(seen, error))?;
        }
        // A directory's time is set after its entries are made.
        for seen in all.iter().rev().filter(|seen| seen.kind != SeenKind::File) {
            if seen.kind == SeenKind::Folder {
                entry::finish_directory(source, target.root, seen)
                    .map_err(|error| failed(seen, error))?;
            }
            self.known
                .insert(seen.path.clone(), Known { signature: seen.signature, settled: true });
        }
        Ok(written)
    }

    fn remove_obsolete(&mut self, all: &[Seen], target: &Root) -> Result<()> {
        let kinds: HashMap<_, _> = all.iter().map(|seen| (&seen.path, seen.kind)).collect();
        let gone: HashMap<u64, Vec<u8>> =
            (self.known.extract_if(|path, _| !kinds.contains_key(path)))
                .map(|(path, known)| (known.signature.ino, path))
                .collect();
        // A recycled log segment keeps its blocks. This only saves writing: its content is still compared.
        for seen in all.iter().filter(|seen| seen.kind == SeenKind::File) {
            if let Some(old) = gone.get(&seen.signature.ino)
                && rename(target, old, &seen.path).is_ok()
            {
                self.known.remove(&seen.path);
            }
        }
        let mut kept = HashMap::new();
        for held in scan::walk(target)?.iter().rev() {
            if kinds.get(&held.path) == Some(&held.kind) {
                kept.extend(self.known.remove_entry(&held.path));
            } else {
                entry::remove(target, &held.path).map_err(|error| {
                    BackendError::io("remove", target.display(&held.path), error)
                })?;
            }
        }
        self.known = kept;
        Ok(())
    }

    fn copy(&mut self, source: &Root, target: &Target<'_>, seen: &Seen) -> io::Result<u64> {
        if let Some(known) = self.known.get_mut(&seen.path) {
            if known.settled && known.matches(&seen.signature) {
                return Ok(0);
            }
            known.settled = false;
        }
        failpoint::point("mirror a file")?;
        match seen.kind {
            SeenKind::File => self.copy_file(source, target, &seen.path),
            SeenKind::Folder => entry::create_directory(target.root, &seen.path).map(|()| 0),
            _ => entry::copy_special(source, target.root, seen).map(|()| 0),
        }
    }

    fn copy_file(&mut self, source: &Root, target: &Target<'_>, path: &[u8]) -> io::Result<u64> {
        let Some(from) = unless_vanished(open(source, path))? else { return Ok(0) };
        let stat = fstat(&from)?;
        if scan::kind(&stat) != Some(SeenKind::File) {
            return Ok(0);
        }
        let signature = scan::signature(&stat);
        // In this order, every write is either complete before the file is read, or sets another change time.
        let settled = wait_until_passed(signature.ctime)
            && writers::wait(&from)
            && page_cache::begin_writing(&from) != Some(false);
        let written = entry::copy_file(&from, &signature, target, path)?;
        self.known.insert(path.to_vec(), Known { signature, settled });
        Ok(written)
    }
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
