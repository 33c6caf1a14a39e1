//! What a subvolume holds, read from its tree: whether anything changed since a transaction, and
//! how many files there are. Reads pages that changed, not files; changes nothing.

use std::io;
use std::os::fd::AsFd;

use super::ioctl;

/// The first object that a user's file can be: the subvolume's own folder.
pub(super) const FIRST: u64 = 256;
/// Objects from here on are the file system's own.
pub(super) const BEYOND: u64 = u64::MAX - 255;
/// The kind of an item that describes a file.
pub(super) const INODE: u32 = 1;

/// Whether a file or folder was made, changed, renamed or removed after this transaction, in what
/// has been written out. Reading a file may count where the file system keeps reading times.
pub(super) fn changed(subvolume: impl AsFd, since: u64) -> io::Result<bool> {
    let mut next = Some(FIRST);
    while let Some(first) = next.filter(|first| *first < BEYOND) {
        let mut found = false;
        next = ioctl::items(subvolume.as_fd(), first, since + 1, &mut |item| {
            if let Some(file) = Described::read(&item) {
                found |= file.changed_in > since;
            }
        })?;
        if found {
            return Ok(true);
        }
    }
    Ok(false)
}

/// How many files, folders and links there are, and the size of all files in bytes, holes included.
pub(super) fn count(subvolume: impl AsFd) -> io::Result<(u64, u64)> {
    let (mut files, mut bytes) = (0, 0_u64);
    let mut next = Some(FIRST);
    while let Some(first) = next.filter(|first| *first < BEYOND) {
        next = ioctl::items(subvolume.as_fd(), first, 0, &mut |item| {
            if let Some(file) = Described::read(&item).filter(|file| file.links > 0) {
                files += 1;
                bytes = bytes.saturating_add(if file.regular { file.size } else { 0 });
            }
        })?;
    }
    Ok((files, bytes))
}

/// What the tree says of one file.
pub(super) struct Described {
    pub(super) created_in: u64,
    pub(super) changed_in: u64,
    size: u64,
    links: u64,
    pub(super) regular: bool,
    pub(super) directory: bool,
    pub(super) flags: u64,
}

impl Described {
    pub(super) fn read(item: &ioctl::Item<'_>) -> Option<Self> {
        if item.kind != INODE || !(FIRST..BEYOND).contains(&item.object) {
            return None;
        }
        let number = |at: usize, len: usize| {
            let bytes = item.content.get(at..at + len)?;
            Some(bytes.iter().rev().fold(0, |sum: u64, byte| sum << 8 | u64::from(*byte)))
        };
        Some(Self {
            created_in: number(0, 8)?,
            changed_in: number(8, 8)?,
            size: number(16, 8)?,
            links: number(40, 4)?,
            regular: number(52, 4)? & 0o170_000 == 0o100_000,
            directory: number(52, 4)? & 0o170_000 == 0o040_000,
            flags: number(64, 8)?,
        })
    }
}
