//! Recognises a database by the files in its volume. It only reads, and every call blocks.

use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use flocker_plan::servers::{self, Log};
use flocker_replicate::tree::{FileInfo, FileKind, FolderTree, Tree as _};

/// The deepest data directory below a mount. That of PostgreSQL 18 is `18/docker`.
const MAX_DEPTH: usize = 2;
/// The most directories that are examined in one mount, and the most entries in one above a data directory.
const MAX_DIRECTORIES: usize = 64;
const MAX_VERSION_BYTES: u32 = 16;
/// A restore of files keeps the directory that it replaces, with this in its name.
const SET_ASIDE: &str = ".before-";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Database {
    /// Relative to the volume.
    pub(super) log: PathBuf,
    /// The log is empty or a link, so the server may keep the real one elsewhere. A split file is a link too.
    pub(super) is_log_absent: bool,
    /// See [`Log::copy_markers`].
    pub(super) is_copy: bool,
    /// PostgreSQL's major version.
    pub(super) major: Option<String>,
    /// Whether the search has found others too.
    pub(super) has_rivals: bool,
    last_run: (i64, u32),
}

fn bytes(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

fn look(tree: &FolderTree, path: &Path) -> Option<FileInfo> {
    tree.look(bytes(path)).ok()?
}

fn recognise(tree: &FolderTree, directory: &Path, known: &Log) -> Option<Database> {
    let file = |name: &str| look(tree, &directory.join(name));
    let [changing, other] = known.files;
    let kind = file(known.path)?.kind;
    let last_run = file(changing).filter(|_| file(other).is_some())?.modified;
    let log = directory.join(known.path);
    let has_entries = || tree.list(bytes(&log), None, 1).is_ok_and(|first| !first.is_empty());
    let version = tree.piece(bytes(&directory.join("PG_VERSION")), 0, MAX_VERSION_BYTES).ok();
    Some(Database {
        is_log_absent: kind != FileKind::File && !has_entries(),
        is_copy: known.copy_markers.iter().any(|name| file(name).is_some()),
        major: version.map(|text| String::from_utf8_lossy(&text).trim().to_owned()),
        has_rivals: false,
        last_run,
        log,
    })
}

fn database_at(tree: &FolderTree, directory: &Path) -> Option<Database> {
    servers::logs().find_map(|known| recognise(tree, directory, known))
}

/// Unlike the tree's listing, this does not read all of a large directory.
fn subdirectories(tree: &FolderTree, live: &Path, directory: &Path) -> Vec<PathBuf> {
    let is_directory = look(tree, directory).is_some_and(|info| info.is_folder());
    let listing = is_directory.then(|| fs::read_dir(live.join(directory)).ok()).flatten();
    let mut entries = Vec::from_iter(listing.into_iter().flatten().take(MAX_DIRECTORIES).flatten());
    if entries.len() == MAX_DIRECTORIES {
        return Vec::new();
    }
    entries.retain(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    entries.retain(|entry| !entry.file_name().to_string_lossy().contains(SET_ASIDE));
    entries.sort_by_key(fs::DirEntry::file_name);
    entries.iter().map(|entry| directory.join(entry.file_name())).collect()
}

/// The database in these parts of a volume. Of several, as after an upgrade, it is the one that seems to have run last.
pub(super) fn find(live: &Path, parts: &[PathBuf]) -> Option<Database> {
    let tree = FolderTree::new(live).ok()?;
    let mut found = Vec::new();
    for part in parts {
        let mut queue = vec![(part.clone(), 0)];
        for index in 0..MAX_DIRECTORIES {
            let Some((directory, depth)) = queue.get(index).cloned() else { break };
            if let Some(database) = database_at(&tree, &directory) {
                found.push(database);
            } else if depth < MAX_DEPTH {
                let below = subdirectories(&tree, live, &directory);
                queue.extend(below.into_iter().map(|path| (path, depth + 1)));
            }
        }
    }
    let has_rivals = found.len() > 1;
    let newest = found.into_iter().max_by_key(|database| database.last_run)?;
    Some(Database { has_rivals, ..newest })
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write a service's files")]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    const POSTGRES: &str = "PG_VERSION global/pg_control pg_wal/segment";

    /// Each directory's files are newer than those of the one before.
    fn volume(directories: &[(&str, &str)]) -> tempfile::TempDir {
        let live = tempfile::tempdir().expect("a directory");
        for (age, (directory, files)) in (1..).zip(directories) {
            for file in files.split(' ') {
                let path = live.path().join(directory).join(file);
                fs::create_dir_all(path.parent().expect("a parent")).expect("creates");
                fs::write(&path, "18\n").expect("writes");
                let modified = UNIX_EPOCH + Duration::from_secs(age);
                fs::File::open(path).and_then(|it| it.set_modified(modified)).expect("sets it");
            }
        }
        live
    }

    fn in_whole(live: &tempfile::TempDir) -> Option<Database> {
        find(live.path(), &[PathBuf::new()])
    }

    #[test]
    fn a_server_is_recognised_by_its_files() {
        let cases: [(&[_], _); 9] = [
            (&[("", POSTGRES)], Some("pg_wal")),
            (&[("18/docker", POSTGRES), ("17/docker", POSTGRES)], Some("17/docker/pg_wal")),
            (&[("data", POSTGRES), ("data.before-2027", POSTGRES)], Some("data/pg_wal")),
            (&[("a/b/c", POSTGRES)], None),
            (&[("", "PG_VERSION pg_wal/segment")], None),
            (&[("", "ibdata1 aria_log_control ib_logfile0")], Some("ib_logfile0")),
            (&[("data", "ibdata1 mysql.ibd #innodb_redo/a")], Some("data/#innodb_redo")),
            (&[("", "WiredTiger.turtle _mdb_catalog.wt journal/a")], None),
            (&[("", "journal/a appendonlydir/a app.db-wal")], None),
        ];
        for (directories, expected) in cases {
            let log = in_whole(&volume(directories)).map(|database| database.log);
            assert_eq!(log.as_deref(), expected.map(Path::new), "{directories:?}");
        }
    }

    #[test]
    fn copies_and_logs_that_are_elsewhere_are_told_apart() {
        let live = volume(&[("", POSTGRES)]);
        let facts = || in_whole(&live).map(|it| (it.is_copy, it.is_log_absent, it.major));
        let major = || Some("18".to_owned());
        assert_eq!(facts(), Some((false, false, major())));
        fs::write(live.path().join("standby.signal"), "").expect("writes");
        fs::rename(live.path().join("pg_wal"), live.path().join("moved")).expect("renames");
        std::os::unix::fs::symlink("moved", live.path().join("pg_wal")).expect("links");
        assert_eq!(facts(), Some((true, true, major())));
    }

    #[test]
    fn a_second_data_directory_is_a_rival() {
        let has_rivals = |all: &[_]| in_whole(&volume(all)).map(|found| found.has_rivals);
        assert_eq!(has_rivals(&[("data", POSTGRES)]), Some(false));
        assert_eq!(has_rivals(&[("data", POSTGRES), ("copy", POSTGRES)]), Some(true));
    }

    #[test]
    fn no_link_leads_out_of_the_volume() {
        let outside = volume(&[("data", POSTGRES)]);
        let live = volume(&[]);
        std::os::unix::fs::symlink(outside.path(), live.path().join("link")).expect("links");
        assert_eq!(find(live.path(), &[PathBuf::new(), "link".into()]), None);
    }
}
