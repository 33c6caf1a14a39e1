//! Measures what a volume and its snapshots take, from the extents in their trees, and waits for
//! deleted snapshots to be freed. Quota groups would also tell, but they slow every commit down.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::Path;

use super::census::{BEYOND, FIRST};
use super::ioctl;
use super::record::Live;
use super::stream::number;
use super::volume::Volume;
use crate::error::{BackendError, Result};
use crate::space::VolumeSpace;

/// The item that maps a range of a file to an extent.
pub(super) const EXTENT_DATA: u32 = 108;
/// The most extents that are held in memory. Beyond that the size is estimated from a sample.
const MAX_EXTENTS: usize = 200_000;
/// The tree of subvolumes, and its items for those that are deleted but not yet freed.
const ROOT_TREE: u64 = 1;
const ORPHANS: u64 = u64::MAX - 4;
const ORPHAN_ITEM: u32 = 48;
/// Deleted subvolumes are waited for this many times 50 ms.
const MAX_POLLS: u32 = 100;

/// Adds up distinct extents. An extent that is smaller than the threshold is sampled with a
/// probability proportional to its size, and then counts as the threshold.
#[derive(Debug, Default)]
struct Extents {
    sizes: HashMap<u64, u64>,
    threshold: u64,
}

impl Extents {
    fn is_sampled(address: u64, size: u64, threshold: u64) -> bool {
        let chance = || u128::from(number(&blake3::hash(&address.to_le_bytes()).as_bytes()[..8]));
        size >= threshold || (chance() * u128::from(threshold)) >> 64 < u128::from(size)
    }

    fn add(&mut self, address: u64, size: u64) {
        if Self::is_sampled(address, size, self.threshold) {
            self.sizes.insert(address, size);
        }
        while self.sizes.len() > MAX_EXTENTS {
            let threshold = self.threshold.saturating_mul(2).max(8192);
            self.sizes.retain(|address, size| Self::is_sampled(*address, *size, threshold));
            self.threshold = threshold;
        }
    }

    fn bytes(&self) -> u64 {
        self.sizes.values().map(|size| (*size).max(self.threshold)).sum()
    }

    /// Adds the extents in those pages of a subvolume's tree that were written in or after a
    /// transaction. Returns the bytes of the files that are stored in the pages themselves.
    fn scan(&mut self, subvolume: &File, since: u64) -> io::Result<u64> {
        let (mut next, mut inline) = (Some((FIRST, 0, 0)), 0);
        while let Some(from) = next {
            let keys = from..=(BEYOND - 1, u8::MAX.into(), u64::MAX);
            next = ioctl::search(subvolume, 0, keys, since, &mut |item| {
                // After 20 bytes comes the extent's type, then the data or its address and size.
                match item.content.get(20..).filter(|_| item.kind == EXTENT_DATA) {
                    Some([0, data @ ..]) => inline += data.len() as u64,
                    Some([_, place @ ..]) if place.len() >= 16 => {
                        self.add(number(&place[..8]), number(&place[8..16]));
                    }
                    _ => {}
                }
            })?;
        }
        Ok(inline)
    }
}

impl Volume {
    pub(super) fn space(&self) -> Result<VolumeSpace> {
        let record = self.record();
        let current = match record.live {
            Live::Standing => record.newest().map(|info| self.snapshot_path(&info.guid)),
            _ => Some(self.path("live")),
        };
        let mut extents = Extents::default();
        let inline = read(current.as_deref(), |file| extents.scan(file, 0))?.unwrap_or(0);
        let current_bytes = extents.bytes();
        let mut before: Option<ioctl::Info> = None;
        for info in record.everything() {
            let scanned = read(Some(&self.snapshot_path(&info.guid)), |file| {
                let info = self.origin(&info.guid, file)?;
                // Older pages are shared with the previous snapshot of the same subvolume.
                let shared = before.filter(|it| it.parent == info.parent);
                let shared = shared.filter(|it| it.made_in <= info.made_in);
                extents.scan(file, shared.map_or(0, |it| it.made_in))?;
                Ok(info)
            })?;
            before = scanned.or(before);
        }
        let snapshot_bytes = extents.bytes().saturating_sub(current_bytes);
        Ok(VolumeSpace { live_bytes: current_bytes + inline, snapshot_bytes })
    }
}

/// Reads a subvolume, unless it has been removed meanwhile.
fn read<T>(path: Option<&Path>, read: impl FnOnce(&File) -> io::Result<T>) -> Result<Option<T>> {
    let Some(path) = path else { return Ok(None) };
    match File::open(path).and_then(|file| read(&file)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        other => other.map(Some).map_err(|error| BackendError::io("measure", path, error)),
    }
}

/// Has the kernel free deleted subvolumes now. Left alone, it takes up to two commit intervals.
pub(super) fn reclaim(pool: &File) -> io::Result<()> {
    let pause = rustix::thread::Timespec { tv_sec: 0, tv_nsec: 50_000_000 };
    ioctl::sync(pool)?;
    for _ in 0..MAX_POLLS {
        let mut is_pending = false;
        let keys = (ORPHANS, ORPHAN_ITEM, 0)..=(ORPHANS, ORPHAN_ITEM, u64::MAX);
        ioctl::search(pool, ROOT_TREE, keys, 0, &mut |_| is_pending = true)?;
        if !is_pending {
            break;
        }
        // An interrupted pause is a shorter one.
        let _interrupted = rustix::thread::nanosleep(&pause);
    }
    // Freed extents can be used after the next commit.
    ioctl::sync(pool)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_extents_count_once_and_many_are_estimated_in_bounded_memory() {
        let mut extents = Extents::default();
        for address in [4096, 8192, 4096] {
            extents.add(address, 4096);
        }
        assert_eq!(extents.bytes(), 8192);
        let count = MAX_EXTENTS as u64 + 50_000;
        (1..=count).for_each(|number| extents.add(number * 4096, 4096));
        assert!(extents.sizes.len() <= MAX_EXTENTS);
        assert!(extents.bytes().abs_diff(count * 4096) < count * 4096 / 100);
    }
}
