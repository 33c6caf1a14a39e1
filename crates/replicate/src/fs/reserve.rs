//! The free space that replication leaves alone. Volumes share a disk with the agent's own files,
//! and neither incoming streams nor snapshots may fill it.

use std::path::Path;

use crate::error::{BackendError, Result};
use crate::space::PoolSpace;

/// Bytes after which it is looked anew whether there is room for more.
pub(crate) const STEP: u64 = 4 * 1024 * 1024;
/// The most that a stream writes between two measurements of a pool, where those are not cheap.
const MAX_STEP: u64 = 16 * STEP;
/// This part of a disk is left, but never more than is enough for the agent's own files and a moment of any service's.
const LEFT_PART: u64 = 20;
const MAX_LEFT: u64 = 256 * 1024 * 1024;

/// How many bytes may be written at a path.
pub(crate) type Room = fn(&Path) -> Result<u64>;

/// Without leaving others too little.
pub(crate) fn room(path: &Path) -> Result<u64> {
    let (free, all) = of_disk(path)?;
    Ok(above_floor(free, all))
}

/// What a replica may take: it leaves the pool's reserve to the node's own services.
pub(crate) fn replica_room(path: &Path) -> Result<u64> {
    Ok(pool_space(path)?.room_for_replicas())
}

/// All that there is, for what a service waits for.
pub(crate) fn all_room(path: &Path) -> Result<u64> {
    Ok(of_disk(path)?.0)
}

/// The space of the file system, as `df` shows it.
pub(crate) fn pool_space(path: &Path) -> Result<PoolSpace> {
    let disk = rustix::fs::statvfs(path).map_err(|e| BackendError::io("inspect", path, e))?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    let used_bytes = bytes(disk.f_blocks.saturating_sub(disk.f_bfree));
    Ok(PoolSpace { used_bytes, free_bytes: bytes(disk.f_bavail) })
}

fn of_disk(path: &Path) -> Result<(u64, u64)> {
    let disk = rustix::fs::statvfs(path).map_err(|e| BackendError::io("inspect", path, e))?;
    let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
    Ok((bytes(disk.f_bavail), bytes(disk.f_blocks)))
}

/// How much an incoming stream may write before the pool is measured again. An error if the pool is too full.
/// A sparse pool has less space than its `size`, and must not fill the disk below it.
pub(crate) fn next_step(pool: PoolSpace, size: u64, path: &Path) -> Result<u64> {
    match pool.room_for_replicas().min(above_floor(pool.free_bytes, size)) {
        0 => Err(BackendError::Full { action: "write more to", path: path.to_owned() }),
        room => Ok((room / 16).clamp(STEP, MAX_STEP)),
    }
}

fn above_floor(free: u64, total: u64) -> u64 {
    free.saturating_sub((total / LEFT_PART).min(MAX_LEFT))
}

/// An error if there is no room for so many bytes more.
pub(crate) fn has_room(path: &Path, more: u64) -> Result<()> {
    // What hardly takes any may be what frees some.
    if room(path)? < more.max(1) {
        return Err(BackendError::Full { action: "write more to", path: path.to_owned() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_incoming_stream_stops_at_the_reserve_of_a_small_pool() {
        let step = |free: u64| {
            let pool = PoolSpace { used_bytes: (640 - free) << 20, free_bytes: free << 20 };
            next_step(pool, pool.total(), Path::new("/pool"))
        };
        assert_eq!(step(130).ok(), Some(STEP));
        assert!(matches!(step(128), Err(BackendError::Full { .. })));
    }
}
