//! Reads the kernel's counters of the block device that holds the volumes. They tell a busy disk
//! from one that hangs, and reading them never waits for it.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use rustix::fs::{major, minor};

/// Directories of block devices in `/sys`. Without a device, the disk never counts as busy.
#[derive(Debug, Default)]
pub struct BlockDevices {
    device: Option<PathBuf>,
    /// If that is a loop device, the one that holds its file.
    backing: Option<PathBuf>,
}

/// One reading of the counters.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskActivity {
    pub completed_writes: u64,
    pub in_flight: u64,
    pub completed_backing_writes: u64,
}

impl DiskActivity {
    /// One flush of a loop device lasts until its whole file is written back, so the device below
    /// counts while a request waits for it.
    pub const fn has_progressed_since(&self, before: &Self) -> bool {
        self.completed_writes != before.completed_writes
            || (self.in_flight > 0
                && self.completed_backing_writes != before.completed_backing_writes)
    }
}

impl BlockDevices {
    pub(crate) fn below(directory: &Path) -> Self {
        let device = device_of(directory);
        let file = device.as_ref().and_then(|it| read(&it.join("loop/backing_file")));
        Self { device, backing: file.and_then(|it| device_of(Path::new(it.trim_end()))) }
    }

    pub fn activity(&self) -> DiskActivity {
        let of = |device: &Option<PathBuf>| counters(&read(&device.as_ref()?.join("stat"))?);
        let (completed_writes, in_flight) = of(&self.device).unwrap_or_default();
        let (completed_backing_writes, _) = of(&self.backing).unwrap_or_default();
        DiskActivity { completed_writes, in_flight, completed_backing_writes }
    }
}

fn read(path: &Path) -> Option<String> {
    Some(String::from_utf8_lossy(&fs::read(path).ok()?).into_owned())
}

fn device_of(path: &Path) -> Option<PathBuf> {
    let mut number = path.metadata().ok()?.dev();
    // Btrfs gives its files the number of an anonymous device.
    if major(number) == 0 {
        let mounts = read(Path::new("/proc/self/mounts"))?;
        number = fs::metadata(mount_source(&mounts, &path.canonicalize().ok()?)?).ok()?.rdev();
    }
    Some(format!("/sys/dev/block/{}:{}", major(number), minor(number)).into())
}

/// The source of the innermost mount that contains a path.
fn mount_source<'a>(mounts: &'a str, path: &Path) -> Option<&'a str> {
    let containing = mounts.lines().filter_map(|line| {
        let (source, rest) = line.split_once(' ')?;
        let mount_point = rest.split_once(' ')?.0.replace("\\040", " ");
        path.starts_with(&mount_point).then_some((source, mount_point.len()))
    });
    containing.max_by_key(|(_, length)| *length).map(|(source, _)| source)
}

/// The completed writes and the requests in flight.
fn counters(stat: &str) -> Option<(u64, u64)> {
    let field = |index| stat.split_whitespace().nth(index)?.parse().ok();
    field(4).zip(field(8))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_device_and_its_counters_are_read() {
        let mounts = "/dev/vda / ext4 rw 0 0\n/dev/loop3 /my\\040state/pool btrfs rw 0 0\n";
        assert_eq!(mount_source(mounts, Path::new("/my state/pool/flocker")), Some("/dev/loop3"));
        assert_eq!(mount_source(mounts, Path::new("/my state/pool.btrfs")), Some("/dev/vda"));
        assert_eq!(counters("  10 11 12 13   14 15 16 17   2 19 20\n"), Some((14, 2)));
        assert_eq!(counters("1 2"), None);
    }

    #[test]
    fn the_backing_device_counts_only_while_the_pool_waits_for_it() {
        let idle = DiskActivity::default();
        let frozen = DiskActivity { completed_backing_writes: 9, ..idle };
        assert!(!frozen.has_progressed_since(&idle));
        assert!(DiskActivity { in_flight: 1, ..frozen }.has_progressed_since(&idle));
        assert!(!DiskActivity { in_flight: 1, ..idle }.has_progressed_since(&idle));
    }
}
