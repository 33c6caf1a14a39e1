//! Reads a snapshot's small extents into the page cache ahead of the kernel's send.
//!
//! The kernel reads one extent at a time and waits for it, so a stream of random overwrites is bound by the disk's
//! latency. This only gives advice, and cannot change what is sent. Like the stream, it goes through the files in the
//! order of their inodes.

use std::collections::VecDeque;
use std::fs::File;
use std::num::NonZeroU64;
use std::os::fd::OwnedFd;

use rustix::fs::{Advice, Mode, OFlags, fadvise};

use super::census::{BEYOND, FIRST};
use super::flags::path_of;
use super::ioctl::{self, Item, Key};
use super::space::EXTENT_DATA;
use super::stream::number;
use crate::fs::beneath::Root;
use crate::fs::page_cache;

/// The kernel's own read-ahead serves larger extents.
const MAX_EXTENT_BYTES: u64 = 128 * 1024;
/// How far this runs ahead of the stream.
const MAX_EXTENTS: usize = 512;
const MAX_FILES: usize = 32;
/// Searches of the tree between two writes of the stream, which waits for them.
const MAX_SEARCHES: usize = 4;
/// The kernel drops what it has sent from the cache only if the file had nothing there before. So that is done here,
/// at the end of each file and after so many writes.
const FORGET_EVERY: u64 = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Extent {
    inode: u64,
    offset: u64,
    bytes: u64,
}

impl Extent {
    /// Reads a `btrfs_file_extent_item`, if it has a little data that was written after this transaction.
    fn read(item: &Item<'_>, since: u64) -> Option<Self> {
        const REGULAR: u8 = 1;
        let content = item.content.get(..53).filter(|_| item.kind == EXTENT_DATA)?;
        let is_data = content[20] == REGULAR && number(&content[21..29]) != 0;
        let bytes = number(&content[45..]);
        let is_wanted = is_data && number(&content[..8]) > since && bytes <= MAX_EXTENT_BYTES;
        is_wanted.then_some(Self { inode: item.object, offset: item.offset, bytes })
    }
}

/// The read-ahead of one stream.
pub(super) struct Prefetch<'a> {
    snapshot: &'a File,
    root: Root,
    since: u64,
    /// Where the search goes on.
    next: Option<Key>,
    found: VecDeque<Extent>,
    /// Extents that are being read, or have been, and that the stream has not reached.
    ahead: VecDeque<Extent>,
    /// Their files by inode, after the one that the stream is in. `None` if it cannot be opened.
    files: VecDeque<(u64, Option<OwnedFd>)>,
    writes: u64,
}

impl<'a> Prefetch<'a> {
    /// Begins with what was written to the snapshot after this transaction.
    pub(super) fn begin(snapshot: &'a File, root: Root, since: u64) -> Self {
        let mut prefetch = Self {
            snapshot,
            root,
            since,
            next: Some((FIRST, 0, 0)),
            found: VecDeque::new(),
            ahead: VecDeque::new(),
            files: VecDeque::new(),
            writes: 0,
        };
        prefetch.fill();
        prefetch
    }

    /// The stream has written at this offset. It names no inode, so the nearest extent at that offset is taken for it.
    pub(super) fn passed(&mut self, offset: u64) {
        if let Some(index) = self.ahead.iter().position(|extent| extent.offset == offset) {
            let inode = self.ahead[index].inode;
            self.ahead.drain(..=index);
            while let Some((_, file)) = self.files.pop_front_if(|(earlier, _)| *earlier < inode) {
                file.into_iter().for_each(page_cache::forget);
            }
        }
        self.writes += 1;
        if self.writes.is_multiple_of(FORGET_EVERY)
            && let Some((_, Some(file))) = self.files.front()
            && offset > 0
        {
            let _advice = fadvise(file, 0, NonZeroU64::new(offset), Advice::DontNeed);
        }
        // In batches, which the disk can merge.
        if self.ahead.len() <= MAX_EXTENTS / 2 {
            self.fill();
        }
    }

    fn fill(&mut self) {
        let mut searches = 0;
        while self.ahead.len() < MAX_EXTENTS && self.files.len() < MAX_FILES {
            match (self.found.pop_front(), self.next) {
                (Some(extent), _) => self.request(extent),
                (None, Some(from)) if searches < MAX_SEARCHES => {
                    searches += 1;
                    self.search(from);
                }
                (None, _) => return,
            }
        }
    }

    fn search(&mut self, from: Key) {
        let keys = from..=(BEYOND - 1, u8::MAX.into(), u64::MAX);
        let next = ioctl::search(self.snapshot, 0, keys, self.since + 1, &mut |item| {
            self.found.extend(Extent::read(&item, self.since));
        });
        self.next = next.ok().flatten();
    }

    fn request(&mut self, extent: Extent) {
        if self.files.back().is_none_or(|(inode, _)| *inode != extent.inode) {
            let path = path_of(self.snapshot, extent.inode).ok().flatten();
            let open = |path: Vec<u8>| self.root.file(&path, OFlags::RDONLY, Mode::empty()).ok();
            self.files.push_back((extent.inode, path.and_then(open)));
        }
        if let Some((_, Some(file))) = self.files.back() {
            let _advice =
                fadvise(file, extent.offset, NonZeroU64::new(extent.bytes), Advice::WillNeed);
        }
        self.ahead.push_back(extent);
    }
}

impl Drop for Prefetch<'_> {
    fn drop(&mut self) {
        self.files.drain(..).filter_map(|(_, file)| file).for_each(page_cache::forget);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::btrfs::subvolume;
    use crate::btrfs::tests::Disk;

    #[test]
    fn only_new_small_extents_are_read_and_only_a_window_ahead_as_root() {
        let disk = Disk::new(256);
        let [live, base, new] = ["live", "base", "new"].map(|name| disk.path().join(name));
        subvolume::create(&live).expect("creates");
        let file = File::create_new(live.join("file")).expect("creates");
        let offsets: Vec<u64> = (1..=MAX_EXTENTS as u64 + 10).map(|index| index << 22).collect();
        file.write_all_at(&[1; 4096], 0).expect("writes");
        subvolume::snapshot(&live, &base, true).expect("takes it");
        file.write_all_at(&vec![2; 1 << 20], 1 << 20).expect("writes");
        for offset in &offsets {
            file.write_all_at(&[3; 4096], *offset).expect("writes");
        }
        subvolume::snapshot(&live, &new, true).expect("takes it");

        let snapshot = File::open(&new).expect("opens");
        let since = subvolume::info(&base).expect("is there").made_in;
        let mut prefetch = Prefetch::begin(&snapshot, Root::open(&new).expect("opens"), since);
        let ahead = |it: &Prefetch<'_>| Vec::from_iter(it.ahead.iter().map(|extent| extent.offset));
        assert!(matches!(prefetch.files.front(), Some((_, Some(_)))));
        prefetch.passed(1 << 20);
        assert_eq!(ahead(&prefetch), offsets[..MAX_EXTENTS]);
        // The stream may have cloned those before it.
        prefetch.passed(offsets[400]);
        assert_eq!(ahead(&prefetch), offsets[401..]);
    }
}
