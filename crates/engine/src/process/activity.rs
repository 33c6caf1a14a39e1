//! Reads the counters that show whether a service is working. It never reads a file's content.
//!
//! Reads and writes come from `/proc/PID/io`, which includes the children that a process has waited for. A cgroup's
//! `io.stat` would miss what is still in the page cache, and what a file system such as ZFS writes in its own threads.

use std::collections::VecDeque;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::{fs, io};

use super::stats::{self, counter};
use super::{Inner, Slot};
use crate::Activity;
use crate::watch::Running;

/// The most directory entries of a volume that are examined.
const MAX_ENTRIES: usize = 2000;

pub(super) async fn of(inner: &Inner, running: &Running) -> io::Result<Activity> {
    let mut activity = Activity::from(stats::of(inner, running).await?);
    for io in stats::each_process(inner, running, stats::read_io).await? {
        activity.read += counter(&io, "rchar") + counter(&io, "read_bytes");
        activity.written += counter(&io, "wchar");
        activity.stored += counter(&io, "write_bytes");
    }
    let launch = &running.record.launch;
    let journal = inner.journal(launch.service);
    let volume = has_own_volume(inner, running).then(|| launch.folder.clone());
    let look = move || {
        let files = volume.map_or(0, fingerprint);
        Ok(Activity { files, log: journal.end()?, ..activity })
    };
    tokio::task::spawn_blocking(look).await.map_err(io::Error::other)?
}

fn has_own_volume(inner: &Inner, running: &Running) -> bool {
    let own = &running.record.launch;
    let shares_it = |slot: &Slot| match slot {
        Slot::Running(other) => {
            other.record.launch.service != own.service && other.record.launch.volume == own.volume
        }
        Slot::Starting(_) => false,
    };
    own.one_of.is_none() && !inner.slots().values().any(shares_it)
}

/// Changes when a file near the top of the tree does. That shows the small appends and the renames that no counter
/// tells from the noise of an idle process. It follows no symbolic link below the root.
fn fingerprint(root: PathBuf) -> u64 {
    let stamp = |metadata: &fs::Metadata| {
        (metadata.ctime() ^ metadata.ctime_nsec()).cast_unsigned().wrapping_add(metadata.len())
    };
    let mut sum = fs::metadata(&root).map_or(0, |metadata| stamp(&metadata));
    let mut directories = VecDeque::from([root]);
    let mut left = MAX_ENTRIES;
    while left > 0
        && let Some(directory) = directories.pop_front()
    {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten().take(left) {
            left -= 1;
            let Ok(metadata) = entry.metadata() else { continue };
            sum = sum.wrapping_add(stamp(&metadata));
            directories.extend(metadata.is_dir().then(|| entry.path()));
        }
    }
    sum
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn one_appended_byte_changes_the_fingerprint_and_a_read_does_not() {
        let volume = tempfile::tempdir().expect("a directory");
        let directory = volume.path().join("tables");
        fs::create_dir(&directory).expect("creates");
        let mut file = fs::File::create_new(directory.join("rows")).expect("creates");
        let look = || fingerprint(volume.path().to_owned());
        let before = look();
        fs::read(directory.join("rows")).expect("reads");
        assert_eq!(look(), before);
        file.write_all(b"1").expect("writes");
        assert_ne!(look(), before);
    }
}
