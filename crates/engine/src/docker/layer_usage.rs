//! Measures what a container has written outside its mounts.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::{LayerUsage, overlay};

/// Directories with these names do not count towards the size.
const TRANSIENT: [&str; 8] =
    ["tmp", "temp", "run", "log", "logs", "cache", ".cache", "__pycache__"];
/// These are not even named.
const SYSTEM_TRANSIENT: [&str; 7] =
    ["/tmp", "/run", "/var/tmp", "/var/run", "/var/log", "/var/cache", "__pycache__"];
/// The limits of one measurement. What lies beyond them is not counted.
const MAX_ENTRIES: usize = 50_000;
const MAX_DEPTH: usize = 32;

/// The extensions of the files of Redis and SQLite.
const DATABASE_FILES: [&str; 4] = ["rdb", "aof", "sqlite", "sqlite3"];

/// See [`crate::Engine::layer_usage`].
pub(crate) fn of_process(pid: u32) -> Option<LayerUsage> {
    Some(of_directory(&overlay::upper_of_process(pid)?, MAX_ENTRIES))
}

fn of_directory(upper: &Path, mut budget: usize) -> LayerUsage {
    let mut usage = LayerUsage::default();
    (usage.directory, usage.bytes) = measure(upper, Path::new("/"), &mut budget, &mut usage);
    usage.paths.sort();
    usage.paths.dedup_by(|inner, outer| inner.starts_with(outer));
    // What was not visited may be anywhere.
    usage.paths.extend((budget == 0).then(|| "/".into()));
    usage
}

/// Notes where a file is. Empty files are left out: they are locks, or mount points.
fn note_file(directory: &Path, name: &Path, usage: &mut LayerUsage) {
    let path =
        if directory.parent().is_some() { directory.to_owned() } else { directory.join(name) };
    if usage.paths.last() != Some(&path) {
        usage.paths.push(path);
    }
    // RPM keeps its list of packages in SQLite.
    if DATABASE_FILES.iter().any(|known| name.extension() == Some(known.as_ref()))
        && !directory.ends_with("rpm")
    {
        usage.database.get_or_insert_with(|| directory.to_owned());
    }
}

/// Returns the deepest directory that holds most of the data, and the bytes in all. The container sees
/// `directory` as `seen_as`.
fn measure(
    directory: &Path,
    seen_as: &Path,
    budget: &mut usize,
    usage: &mut LayerUsage,
) -> (PathBuf, u64) {
    let (mut total, mut largest) = (0_u64, (PathBuf::new(), 0));
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let Some(left) = budget.checked_sub(1) else { break };
        *budget = left;
        let (Ok(metadata), name) = (entry.metadata(), entry.file_name()) else { continue };
        if !metadata.is_dir() {
            total += metadata.len().min(metadata.blocks() * 512);
            if metadata.is_file() && metadata.len() > 0 {
                note_file(seen_as, Path::new(&name), usage);
            }
        } else if TRANSIENT.iter().all(|transient| name != *transient)
            && seen_as.components().count() < MAX_DEPTH
        {
            let below = measure(&entry.path(), &seen_as.join(name), budget, usage);
            total += below.1;
            largest = std::cmp::max_by_key(largest, below, |(_, bytes)| *bytes);
        } else if SYSTEM_TRANSIENT.iter().all(|system| !seen_as.join(&name).ends_with(system))
            && fs::read_dir(entry.path()).is_ok_and(|mut entries| entries.next().is_some())
        {
            usage.paths.push(seen_as.join(name));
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
        for (directory, bytes) in [
            ("srv/up/a", 400),
            ("srv/up/b", 400),
            ("etc", 100),
            ("var/log", 9000),
            ("srv/logs", 9000),
        ] {
            fs::create_dir_all(root.path().join(directory)).expect("creates");
            fs::write(root.path().join(directory).join("file"), vec![1; bytes]).expect("writes");
        }
        std::os::unix::fs::symlink("var/log", root.path().join("link")).expect("links");
        let usage = of_directory(root.path(), 100);
        assert_eq!((usage.directory, usage.bytes, usage.database), ("/srv/up".into(), 900, None));
        assert_eq!(usage.paths, ["/etc", "/srv/logs", "/srv/up/a", "/srv/up/b"].map(PathBuf::from));
        assert_eq!(of_directory(root.path(), 0).bytes, 0);

        fs::write(root.path().join("srv/dump.rdb"), "1").expect("writes");
        let usage = of_directory(root.path(), 100);
        assert_eq!(usage.database, Some("/srv".into()));
        assert_eq!(usage.paths, ["/etc", "/srv"].map(PathBuf::from));
    }
}
