//! A database file that outlasts a full disk. Its blocks are allocated ahead of need. If those run
//! out, or the file system cannot reserve any, a write waits for space, as on a slow disk: a failed
//! one would end the process.

use std::fs::File;
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};

use redb::backends::FileBackend;
use redb::{BackendError, DatabaseError, StorageBackend};
use rustix::thread::Timespec;

const RETRY_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 250_000_000 };

#[derive(Debug)]
pub(super) struct ReservedFile {
    backend: FileBackend,
    file: File,
    path: PathBuf,
}

impl ReservedFile {
    pub(super) fn open(path: &Path) -> Result<Self, DatabaseError> {
        let file = File::options().read(true).write(true).open(path)?;
        reserve(&file, file.metadata()?.len());
        Ok(Self { backend: FileBackend::new(file.try_clone()?)?, file, path: path.to_owned() })
    }

    fn wait_for_space(&self, write: impl Fn() -> io::Result<()>) -> io::Result<()> {
        let is_full = |error: &io::Error| {
            matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        };
        let mut result = write();
        if result.as_ref().is_err_and(is_full) {
            tracing::warn!(file = %self.path.display(), "the disk is full: waiting for space");
        }
        while result.as_ref().is_err_and(is_full) {
            let _interrupted = rustix::thread::nanosleep(&RETRY_INTERVAL);
            result = write();
        }
        result
    }
}

/// Allocates the file's blocks, and some beyond its end, as far as the disk allows.
#[cfg(target_os = "linux")]
fn reserve(file: &File, length: u64) {
    const AHEAD_BYTES: u64 = 4 << 20;
    let mode = rustix::fs::FallocateFlags::KEEP_SIZE;
    if let Err(error) = rustix::fs::fallocate(file, mode, 0, length + AHEAD_BYTES) {
        tracing::debug!(%error, "cannot reserve space for a database");
    }
}

#[cfg(not(target_os = "linux"))]
const fn reserve(_file: &File, _length: u64) {}

/// Passes the locking methods on.
macro_rules! locks {
    ($($method:ident -> $result:ty),*) => {$(
        fn $method(&self, start: Bound<u64>, end: Bound<u64>) -> Result<$result, BackendError> {
            self.backend.$method(start, end)
        }
    )*};
}

impl StorageBackend for ReservedFile {
    fn len(&self) -> io::Result<u64> {
        self.backend.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.backend.read(offset, out)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.wait_for_space(|| self.backend.set_len(length))?;
        reserve(&self.file, length);
        Ok(())
    }

    /// Never repeated: after a failure, the kernel may have dropped the pages.
    fn sync_data(&self) -> io::Result<()> {
        self.backend.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.wait_for_space(|| self.backend.write(offset, data))
    }

    fn close(&self) -> io::Result<()> {
        self.backend.close()
    }

    locks! {
        try_lock_range -> bool, try_lock_shared_range -> bool, query_lock_range -> bool,
        lock_range -> (), lock_shared_range -> (), unlock_range -> ()
    }
}
