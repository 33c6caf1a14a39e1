//! Measures what a container has written outside its mounts.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::overlay;

/// Directories with these names hold nothing that is meant to last.
const TRANSIENT: [&str; 8] =
    ["tmp", "temp", "run", "log", "logs", "cache", ".cache", "__pycache__"];
/// The limits of one measurement. What lies beyond them is not counted.
const MAX_ENTRIES: usize = 50_000;
const MAX_DEPTH: usize = 32;

/// See [`crate::Engine::written_outside_mounts`].
pub(crate) fn of_process(pid: u32) -> Option<(PathBuf, u64)> {
    let mut budget = MAX_ENTRIES;
    Some(measure(&overlay::upper_of_process(pid)?, Path::new("/"), &mut budget))
}

/// Returns the deepest directory that holds most of the data, and the bytes in all. The container sees
/// `directory` as `seen_as`.
fn measure(directory: &Path, seen_as: &Path, budget: &mut usize) -> (PathBuf, u64) {
    let (mut total, mut largest) = (0_u64, (PathBuf::new(), 0));
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Some(left) = budget.checked_sub(1) else { break };
        *budget = left;
        let (Ok(metadata), name) = (entry.metadata(), entry.file_name()) else { continue };
        if !metadata.is_dir() {
            total += metadata.len().min(metadata.blocks() * 512);
        } else if TRANSIENT.iter().all(|transient| name != *transient)
            && seen_as.components().count() < MAX_DEPTH
        {
            let below = measure(&entry.path(), &seen_as.join(name), budget);
            total += below.1;
            largest = std::cmp::max_by_key(largest, below, |(_, bytes)| *bytes);
        }
    }
    (if largest.1 > total / 2 { largest.0 } else { seen_as.to_owned() }, total)
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write a container's files")]
mod tests {
    use super::*;

    #[test]
    fn the_directory_with_most_data_is_named_and_logs_and_links_do_not_count() {
        let root = tempfile::tempdir().expect("a directory");
        for (directory, bytes) in
            [("srv/up/a", 400), ("srv/up/b", 400), ("etc", 100), ("var/log", 9000)]
        {
            fs::create_dir_all(root.path().join(directory)).expect("creates");
            fs::write(root.path().join(directory).join("file"), vec![1; bytes]).expect("writes");
        }
        std::os::unix::fs::symlink("var/log", root.path().join("link")).expect("links");
        assert_eq!(measure(root.path(), Path::new("/"), &mut 100), ("/srv/up".into(), 900));
        assert_eq!(measure(root.path(), Path::new("/"), &mut 0), ("/".into(), 0));
    }
}
