//! Tells which parts of a file differ between two snapshots, without reading it.
//!
//! btrfs never overwrites an extent, so its address and the transaction that wrote it name its content.

use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::os::unix::fs::MetadataExt;

use linux_raw_sys::btrfs::BTRFS_EXTENT_DATA_KEY;
use rustix::fs::{IFlags, ioctl_getflags};

use super::ioctl::{self, Item};
use super::stream::number;
use crate::fs::mirror::PIECE_BYTES;

/// The fingerprints of a file of this size take 2 MiB.
const MAX_FILE_BYTES: u64 = 16 << 30;
const INLINE: u8 = 0;
const PREALLOCATED: u8 = 2;

/// A number for each piece of a file in a read-only snapshot, which changes if the piece does.
pub(super) fn fingerprints(file: &File) -> io::Result<Option<Vec<u64>>> {
    let metadata = file.metadata()?;
    // A file with this flag is overwritten in place.
    if metadata.len() > MAX_FILE_BYTES || ioctl_getflags(file)?.contains(IFlags::NOCOW) {
        return Ok(None);
    }
    let pieces = usize::try_from(metadata.len().div_ceil(PIECE_BYTES)).map_err(io::Error::other)?;
    let mut all = vec![0; pieces];
    let mut is_complete = true;
    let last = (metadata.ino(), BTRFS_EXTENT_DATA_KEY, u64::MAX);
    let mut next = Some((metadata.ino(), BTRFS_EXTENT_DATA_KEY, 0));
    while let Some(first) = next.filter(|first| *first <= last) {
        next = ioctl::search(file, 0, first..=last, 0, &mut |item| {
            is_complete &= add(&mut all, &item).is_some();
        })?;
    }
    Ok(is_complete.then_some(all))
}

/// Adds an extent (`struct btrfs_file_extent_item`) to the pieces that it covers. `None` if it has no address.
fn add(all: &mut [u64], item: &Item<'_>) -> Option<()> {
    let field = |at: usize| item.content.get(at..at + 8).map(number);
    let kind = item.content.get(20).copied().filter(|kind| *kind != INLINE)?;
    let generation = field(0)?;
    let address = field(21)?;
    // Where the extent's first byte would be in the file. That stays the same when a part of it is overwritten.
    let origin = item.offset.wrapping_sub(field(37)?);
    let end = item.offset.checked_add(field(45)?)?;
    if kind == PREALLOCATED || address == 0 {
        // It reads as zeros, as a hole does.
        return Some(());
    }
    for piece in item.offset / PIECE_BYTES..end.div_ceil(PIECE_BYTES) {
        let Some(fingerprint) = all.get_mut(usize::try_from(piece).ok()?) else { break };
        let covered = item.offset.max(piece * PIECE_BYTES)..end.min((piece + 1) * PIECE_BYTES);
        let mut hasher = DefaultHasher::new();
        (*fingerprint, generation, address, origin, covered).hash(&mut hasher);
        *fingerprint = hasher.finish();
    }
    Some(())
}
