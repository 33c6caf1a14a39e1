//! Watches directories with inotify, which does not look below them.

use std::fs;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

use super::Key;

/// Most directories of one tree that are watched, and most entries that are read to find them.
const MAX_DIRECTORIES: usize = 512;
const MAX_ENTRIES: usize = 10_000;

pub(super) fn open() -> io::Result<OwnedFd> {
    Ok(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?)
}

/// The most watches at a time: a quarter of the user's limit, because services of the same user share that.
pub(super) fn allowance() -> usize {
    static LIMIT: LazyLock<usize> = LazyLock::new(|| {
        let text = fs::read_to_string("/proc/sys/fs/inotify/max_user_watches");
        text.ok().and_then(|text| text.trim().parse().ok()).unwrap_or(8192)
    });
    *LIMIT / 4
}

/// The directories of a tree, nearest to its top first.
pub(super) fn list(top: &Path) -> Vec<PathBuf> {
    let mut found = vec![top.to_owned()];
    let mut entries_left = MAX_ENTRIES;
    let mut next = 0;
    while next < found.len() && found.len() < MAX_DIRECTORIES && entries_left > 0 {
        let entries = fs::read_dir(&found[next]).into_iter().flatten().map_while(Result::ok);
        for entry in entries.take(entries_left) {
            entries_left -= 1;
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                found.push(entry.path());
            }
        }
        next += 1;
    }
    found.truncate(MAX_DIRECTORIES);
    found
}

/// Changes of attributes are left out, because a snapshot sets those of a split log.
pub(super) fn add(queue: &OwnedFd, directory: &Path) -> io::Result<i32> {
    let events = WatchFlags::MODIFY | WatchFlags::CREATE | WatchFlags::DELETE | WatchFlags::MOVE;
    let how = WatchFlags::ONLYDIR | WatchFlags::DONT_FOLLOW | WatchFlags::EXCL_UNLINK;
    Ok(inotify::add_watch(queue, directory, events | how | WatchFlags::ONESHOT)?)
}

pub(super) fn remove(queue: &OwnedFd, watch: i32) {
    // The kernel has removed one that has had its event.
    let _gone = inotify::remove_watch(queue, watch);
}

/// The watches that have had an event, or have lost their directory.
pub(super) fn read(queue: &OwnedFd) -> Vec<Key> {
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut reader = inotify::Reader::new(queue, &mut buffer);
    let mut keys = Vec::new();
    while let Ok(event) = reader.next() {
        keys.push(Key::Directory(event.wd()));
    }
    keys
}
