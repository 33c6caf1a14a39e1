//! Checks free disk space before a change to the map begins. A full disk is then reported while
//! nothing is half done and the node can keep running; a write that fails would end the process.

use std::fmt;
use std::path::PathBuf;

use super::MapError;

/// Bytes that the disk must have left for the map to be changed: what a large merge may write,
/// and what the leases' own records need while this node goes on without changing its map.
pub const MIN_FREE: u64 = 16 << 20;
/// A disk with fewer inodes is full: a start of a service creates dozens of files.
const MIN_INODES: u64 = 64;

/// A disk that can be asked.
pub trait Disk: Send + Sync + fmt::Debug {
    /// Bytes left for this process; nothing if that is not known.
    fn free_bytes(&self) -> Option<u64>;

    /// How many more files it takes; nothing if that is not known or not limited.
    fn free_inodes(&self) -> Option<u64> {
        None
    }
}

/// The disk that a folder lies on.
#[derive(Clone, Debug)]
pub struct DiskOf(pub PathBuf);

impl Disk for DiskOf {
    fn free_bytes(&self) -> Option<u64> {
        let disk = rustix::fs::statvfs(&self.0).ok()?;
        let is_read_only = disk.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY);
        Some(if is_read_only { 0 } else { disk.f_bavail.saturating_mul(disk.f_frsize) })
    }

    fn free_inodes(&self) -> Option<u64> {
        let disk = rustix::fs::statvfs(&self.0).ok()?;
        // btrfs allocates inodes as it needs them, and reports none.
        (disk.f_files > 0).then_some(disk.f_favail)
    }
}

/// A disk without end, such as memory.
#[derive(Clone, Copy, Debug)]
pub struct Endless;

impl Disk for Endless {
    fn free_bytes(&self) -> Option<u64> {
        None
    }
}

pub(super) fn check(disk: &dyn Disk) -> Result<(), MapError> {
    let lacks_inodes = disk.free_inodes().is_some_and(|free| free < MIN_INODES);
    match if lacks_inodes { Some(0) } else { disk.free_bytes() } {
        Some(free) if free < MIN_FREE => Err(MapError::NoRoom { free, needed: MIN_FREE }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug)]
    struct Inodes(Option<u64>);

    impl Disk for Inodes {
        fn free_bytes(&self) -> Option<u64> {
            Some(1 << 40)
        }

        fn free_inodes(&self) -> Option<u64> {
            self.0
        }
    }

    #[test]
    fn a_disk_without_inodes_is_full() {
        let has_room = [Some(0), Some(MIN_INODES), None].map(|free| check(&Inodes(free)).is_ok());
        assert_eq!(has_room, [false, true, true]);
    }
}
