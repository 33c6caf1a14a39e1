//! The lock that gives one process a backend's directory, and the checks that the directory is
//! still there and writable.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use crate::error::{BackendError, Result};

/// A backend's folder is this process's for as long as this lives.
#[derive(Debug)]
pub(crate) struct Lock(pub(crate) File);

impl Drop for Lock {
    fn drop(&mut self) {
        // To close it is not enough: a program that this process is just starting shares it until it runs.
        let _closed_anyway = rustix::fs::flock(&self.0, rustix::fs::FlockOperation::Unlock);
    }
}

/// Takes a backend's folder for this process.
pub(crate) fn lock(folder: &Path) -> Result<Lock> {
    let path = folder.join("lock");
    let io = |action| move |e: io::Error| (action, e);
    fs::OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(io("open"))
        .and_then(|file| {
            wait_for(&file).map_err(|e| ("lock (in use by another process)", e.into()))?;
            Ok(Lock(file))
        })
        .map_err(|(action, e)| BackendError::io(action, &path, e))
}

/// Takes the lock, in a second at most. If its last holder was killed, a program that it was just
/// starting shares it for the moment until it runs.
fn wait_for(lock: &File) -> rustix::io::Result<()> {
    const TRIES: u32 = 100;
    let pause = rustix::thread::Timespec { tv_sec: 0, tv_nsec: 10_000_000 };
    let take = || rustix::fs::flock(lock, rustix::fs::FlockOperation::NonBlockingLockExclusive);
    for _ in 0..TRIES {
        if take() != Err(rustix::io::Errno::WOULDBLOCK) {
            break;
        }
        // An interrupted pause is a shorter one.
        let _interrupted = rustix::thread::nanosleep(&pause);
    }
    take()
}

/// An error if a backend's folder is not where it was any more, for its file system is not mounted there:
/// what the path then leads to is another disk, on which no volume seems to be.
pub(crate) fn is_there(folder: &Path, held: &File) -> Result<()> {
    let there = fs::metadata(folder).and_then(|there| Ok((there, held.metadata()?)));
    let (there, held) = there.map_err(|e| BackendError::io("inspect", folder, e))?;
    if (there.dev(), there.ino()) == (held.dev(), held.ino()) {
        return Ok(());
    }
    let gone = "its file system is no longer mounted: mount it again, and restart the agent if the \
        problem persists";
    Err(BackendError::io("use", folder, io::Error::other(gone)))
}

/// As [`crate::Backend::write_stamp`].
pub(crate) fn write_stamp(folder: &Path, held: &File, stamp: &str) -> Result<()> {
    is_there(folder, held)?;
    let path = folder.join("stamp");
    flocker_base::durable::write_plain(&path, stamp.as_bytes(), 0o600)
        .map_err(|error| BackendError::io("write to", path, io::Error::other(error)))
}

/// As [`crate::Backend::read_stamp`].
pub(crate) fn read_stamp(folder: &Path, held: &File) -> Result<String> {
    is_there(folder, held)?;
    let path = folder.join("stamp");
    match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(|error| BackendError::io("read", path, error)),
    }
}

/// Writes a few bytes to a file of a backend's folder and has them reach the disk.
pub(crate) fn probe(folder: &Path, held: &File) -> Result<()> {
    is_there(folder, held)?;
    let path = folder.join("probe");
    let written = fs::OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .and_then(|file| file.write_all_at(b"flocker\n", 0).and_then(|()| file.sync_all()));
    written.map_err(|e| BackendError::io("write to", path, e))
}
