//! Controls the page cache: drops a file's pages so that a read reaches the disk, and starts
//! writeback so that the next write is noticed.

use std::os::fd::{AsFd, AsRawFd};

use rustix::fs::{Advice, fadvise};

/// Has the system forget what it has read of this file, so that the next read asks the disk. What was not written
/// yet stays.
pub(crate) fn forget(file: impl AsFd) {
    // A file system that keeps nothing in this way has nothing to forget.
    let _as_it_was = fadvise(file, 0, None, Advice::DontNeed);
}

/// What the kernel tells of a file's pages in memory (`struct cachestat`).
#[repr(C)]
#[derive(Default)]
struct Pages {
    all: u64,
    dirty: u64,
    writing: u64,
    evicted: u64,
    recently_evicted: u64,
}

/// `cachestat(2)` has this number wherever there is one.
const CACHESTAT: libc::c_long = 451;

/// Has the system begin to write what it holds of this file. A process that has the file mapped into its memory can go
/// on writing to it unseen for as long as that is not done; from then on its next write gives the file another change
/// time, as any other does. Neither the disk is waited for, nor is an error taken that the file's own writers are to
/// hear of. Answers whether all of it has begun, where the kernel can tell: Linux 6.5.
#[expect(unsafe_code, reason = "there is no safe way to say so without waiting for the disk")]
pub(crate) fn begin_writing(file: impl AsFd) -> Option<bool> {
    let file = file.as_fd().as_raw_fd();
    // SAFETY: the call takes numbers alone, and the file is open for as long as it lasts.
    if unsafe { libc::sync_file_range(file, 0, 0, libc::SYNC_FILE_RANGE_WRITE) } != 0 {
        return Some(false);
    }
    let (whole, mut pages) = ([0_u64; 2], Pages::default());
    // SAFETY: the kernel reads an offset and a length, and writes five numbers.
    let told = unsafe { libc::syscall(CACHESTAT, file, &raw const whole, &raw mut pages, 0) };
    (told == 0).then_some(pages.dirty == 0)
}

/// How many bytes this thread reads meanwhile, from the cache or from the disk.
#[cfg(test)]
pub(crate) fn bytes_read_during<T>(work: impl FnOnce() -> T) -> u64 {
    let read = || -> u64 {
        let counters = std::fs::read_to_string("/proc/thread-self/io").expect("has counters");
        let count = counters.lines().find_map(|line| line.strip_prefix("rchar: "));
        count.and_then(|count| count.parse().ok()).expect("counts reads")
    };
    let before = read();
    work();
    read() - before
}
