//! Measures this machine's capacity and load for its peers, who use them to place replicas. Values
//! that cannot be read are omitted.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use flocker_gossip::membership::Membership;
use flocker_gossip::model::{Capacity, Load};
use flocker_tasks::spawn_blocking;
use tokio_util::sync::CancellationToken;

/// Time between two readings of the load.
const READING: Duration = Duration::from_secs(30);

/// What this machine has to give.
pub(crate) fn measure(folder: &Path) -> Option<Capacity> {
    let (memory, _available) = read_memory()?;
    let (disk, _free) = disk(folder)?;
    Some(Capacity { cpus: u16::try_from(cpus()).unwrap_or(u16::MAX), memory, disk })
}

/// Tells the peers how busy it is, until told to stop.
pub(crate) async fn announce_load(
    membership: &Membership,
    folder: &Path,
    stop: CancellationToken,
) -> Result<()> {
    let mut readings = tokio::time::interval(READING);
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            _ = readings.tick() => {
                let folder = folder.to_owned();
                // To ask a disk of its room may take as long as that is busy.
                if let Some(load) = spawn_blocking(move || load(&folder)).await? {
                    membership.set_load(load)?;
                }
            }
        }
    }
}

fn load(folder: &Path) -> Option<Load> {
    let running = running(&read("/proc/loadavg")?)?;
    let (memory, available) = read_memory()?;
    let (disk, free) = disk(folder)?;
    Some(Load {
        cpu: per_cent(running, u64::try_from(cpus()).ok()?.saturating_mul(100)),
        memory: per_cent(memory.saturating_sub(available), memory),
        disk: per_cent(disk.saturating_sub(free), disk),
    })
}

fn cpus() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

/// The kernel's own small files, which never block.
pub(super) fn read(path: &str) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

/// The room of the folder's disk and what of it is free, in bytes.
fn disk(folder: &Path) -> Option<(u64, u64)> {
    if flocker_replicate::btrfs::is_btrfs(folder) {
        // A pool in a file can grow beyond its present size.
        let pool = flocker_replicate::btrfs::pool_space(folder).ok()?;
        return Some((pool.used_bytes.saturating_add(pool.free_bytes), pool.free_bytes));
    }
    let stat = rustix::fs::statvfs(folder).ok()?;
    let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
    Some((bytes(stat.f_blocks), bytes(stat.f_bavail)))
}

/// All memory and what of it is available, in bytes. The kernel does not count ZFS's cache as available.
pub(super) fn read_memory() -> Option<(u64, u64)> {
    let (total, available) = memory(&read("/proc/meminfo")?)?;
    let cache = read("/proc/spl/kstat/zfs/arcstats").and_then(|stats| reclaimable_arc(&stats));
    Some((total, available.saturating_add(cache.unwrap_or(0)).min(total)))
}

fn reclaimable_arc(arcstats: &str) -> Option<u64> {
    let of = |name: &str| {
        let line = arcstats.lines().find(|line| line.split_whitespace().next() == Some(name))?;
        line.split_whitespace().nth(2)?.parse::<u64>().ok()
    };
    Some(of("size")?.saturating_sub(of("c_min")?))
}

fn memory(meminfo: &str) -> Option<(u64, u64)> {
    let of = |name: &str| {
        let line = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
        let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
        kib.checked_mul(1024)
    };
    Some((of("MemTotal:")?, of("MemAvailable:")?))
}

/// How many tasks ran at once in the last minute, in hundredths.
fn running(loadavg: &str) -> Option<u64> {
    let (whole, hundredths) = loadavg.split_whitespace().next()?.split_once('.')?;
    let (whole, hundredths): (u64, u64) = (whole.parse().ok()?, hundredths.parse().ok()?);
    whole.checked_mul(100)?.checked_add(hundredths)
}

fn per_cent(part: u64, whole: u64) -> u8 {
    let share = part.saturating_mul(100).checked_div(whole).unwrap_or(0);
    u8::try_from(share.min(100)).unwrap_or(100)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_zfs_cache_above_its_minimum_is_available() {
        assert_eq!(
            reclaimable_arc("name type data\nc_min 4 100\nhdr_size 4 7\nsize 4 900\n"),
            Some(800)
        );
        assert_eq!(reclaimable_arc("c_min 4 100\nsize 4 50\n"), Some(0));
        assert_eq!(reclaimable_arc(""), None);
    }

    #[test]
    fn the_kernels_files_are_read_and_nonsense_is_left_out() {
        assert_eq!(running("1.25 0.90 0.80 2/300 4711\n"), Some(125));
        let meminfo = "MemTotal:  2048 kB\nMemFree: 1 kB\nMemAvailable:  512 kB\n";
        assert_eq!(memory(meminfo), Some((2 << 20, 512 << 10)));
        for nonsense in ["", "x", "1", "MemTotal: many kB", "MemTotal: 99999999999999999999 kB"] {
            assert_eq!((running(nonsense), memory(nonsense)), (None, None), "{nonsense}");
        }
        assert_eq!((per_cent(1, 3), per_cent(7, 0), per_cent(u64::MAX, 1)), (33, 0, 100));
    }

    #[test]
    fn this_machine_has_something_to_give() {
        let capacity = measure(Path::new("/")).expect("read");
        assert!(capacity.cpus > 0 && capacity.memory > 0 && capacity.disk > 0, "{capacity:?}");
        let load = load(Path::new("/")).expect("read");
        assert!(load.cpu <= 100 && load.memory <= 100 && load.disk <= 100, "{load:?}");
    }
}
