//! Turns a copy of a read replica's files into a primary's. All calls block.
//!
//! No service runs on either directory meanwhile. Containers wrote them, so no symbolic link is followed.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, lchown};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use flocker_agent::volume::staging::STAGING;

/// How far below a mount a data directory may be.
const MAX_DEPTH: usize = 3;
const MAX_CONFIG_BYTES: u64 = 1 << 20;
/// Where the `state` of a PostgreSQL slot has the id of its database, which is zero in a physical slot.
const SLOT_DATABASE: std::ops::Range<usize> = 80..84;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Database {
    Postgres,
    Mysql,
    Redis,
}

impl Database {
    /// The database whose data directory has an entry of this name.
    pub(super) fn with_file(name: &[u8]) -> Option<Self> {
        match name {
            b"PG_VERSION" => Some(Self::Postgres),
            b"ibdata1" => Some(Self::Mysql),
            b"dump.rdb" | b"appendonly.aof" | b"appendonlydir" => Some(Self::Redis),
            _ => None,
        }
    }
}

fn is_file(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_file())
}

/// Sorted, and empty unless this is a directory.
fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    // A trailing slash would make a link count as its target.
    if !directory.components().as_path().symlink_metadata().is_ok_and(|found| found.is_dir()) {
        return Ok(Vec::new());
    }
    let names = fs::read_dir(directory)?.map(|entry| entry.map(|own| own.file_name().into()));
    let mut names = names.collect::<io::Result<Vec<PathBuf>>>()?;
    names.sort();
    Ok(names)
}

/// Empty unless this is a file.
fn content(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if is_file(path)
        && File::open(path)?.take(MAX_CONFIG_BYTES).read_to_end(&mut bytes)? as u64
            == MAX_CONFIG_BYTES
    {
        return Err(io::Error::other(format!("{} is too large", path.display())));
    }
    Ok(bytes)
}

fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(_) => Ok(()),
    }
}

fn own_like(path: &Path, model: &Path) -> io::Result<()> {
    let model = model.symlink_metadata()?;
    lchown(path, Some(model.uid()), Some(model.gid()))
}

/// The topmost data directory, relative to `root`.
fn find(root: &Path) -> io::Result<Option<(Database, PathBuf)>> {
    let mut queue = VecDeque::from([PathBuf::new()]);
    while let Some(directory) = queue.pop_front() {
        for name in entries(&root.join(&directory))? {
            if let Some(database) = Database::with_file(name.as_os_str().as_bytes()) {
                return Ok(Some((database, directory)));
            }
            if directory.components().count() < MAX_DEPTH && name != Path::new(STAGING) {
                queue.push_back(directory.join(name));
            }
        }
    }
    Ok(None)
}

/// `previous` has the primary's own files, and is not changed. The files of other software stay as they are.
pub(super) fn make_primary(copy: &Path, previous: &Path) -> io::Result<()> {
    let found = find(copy)?;
    let own = find(previous)?;
    if own.is_some() && own != found {
        return Err(io::Error::other("the replica has no database where the primary has its own"));
    }
    let Some((database, directory)) = found else { return Ok(()) };
    let data = copy.join(&directory);
    let is_top = directory.as_os_str().is_empty();
    let previous = (own.is_some() || is_top).then(|| previous.join(directory));
    if let Some(previous) = &previous {
        keep_configuration(&data, previous)?;
    }
    match database {
        Database::Postgres => {
            previous.map_or(Ok(()), |previous| keep_slots(&data, &previous))?;
            end_standby(&data)
        }
        // The last has MySQL's server id, which must differ from the replica's.
        Database::Mysql => ["master.info", "relay-log.info", "multi-master.info", "auto.cnf"]
            .iter()
            .try_for_each(|name| remove(&data.join(name))),
        Database::Redis => load_from_dump(&data, previous.as_ref().unwrap_or(&data)),
    }
}

fn keep_configuration(data: &Path, previous: &Path) -> io::Result<()> {
    for name in entries(previous)? {
        if name.extension().is_some_and(|end| end == "conf") && is_file(&previous.join(&name)) {
            remove(&data.join(&name))?;
            fs::hard_link(previous.join(&name), data.join(&name))?;
        }
    }
    Ok(())
}

/// A standby lacks the primary's physical slots, and cannot connect without its own.
fn keep_slots(data: &Path, previous: &Path) -> io::Result<()> {
    let [slots, previous] = [data, previous].map(|directory| directory.join("pg_replslot"));
    remove(&slots)?;
    fs::create_dir(&slots)?;
    own_like(&slots, data)?;
    for name in entries(&previous)? {
        let state = previous.join(&name).join("state");
        if !entries(&previous.join(&name))?.is_empty()
            && content(&state)?.get(SLOT_DATABASE) == Some(&[0; 4][..])
        {
            let slot = slots.join(name);
            fs::create_dir(&slot)?;
            own_like(&slot, data)?;
            fs::hard_link(state, slot.join("state"))?;
        }
    }
    Ok(())
}

/// Has PostgreSQL replay all its WAL and begin a new timeline. On the old one, its WAL could be mistaken for that of
/// the lost primary by an archive or by another standby.
fn end_standby(data: &Path) -> io::Result<()> {
    remove(&data.join("recovery.conf"))?;
    let version =
        String::from_utf8_lossy(&content(&data.join("PG_VERSION"))?).trim().parse::<u32>();
    if !is_file(&data.join("standby.signal")) || version.unwrap_or(0) < 12 {
        return Ok(());
    }
    fs::rename(data.join("standby.signal"), data.join("recovery.signal"))?;
    // Recovery requires this setting, even without an archive.
    let path = data.join("postgresql.auto.conf");
    let mut settings = content(&path)?;
    let is_set = |text: &[u8]| {
        String::from_utf8_lossy(text).lines().any(|line| line.trim().starts_with("restore_command"))
    };
    if is_set(&settings) || is_set(&content(&data.join("postgresql.conf"))?) {
        return Ok(());
    }
    settings.extend_from_slice(b"\nrestore_command = 'false'\n");
    remove(&path)?;
    File::options().write(true).create_new(true).mode(0o600).open(&path)?.write_all(&settings)?;
    own_like(&path, data)
}

/// A Redis server's `appenddirname` and `appendfilename`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct RedisLog {
    directory: PathBuf,
    name: PathBuf,
}

impl Default for RedisLog {
    fn default() -> Self {
        Self { directory: "appendonlydir".into(), name: "appendonly.aof".into() }
    }
}

impl RedisLog {
    /// Reads the names from a data directory: from a manifest, or before Redis 7 from a single file.
    fn of(data: &Path) -> io::Result<Option<Self>> {
        let is_kind = |name: &Path, extension: &str| {
            name.extension().is_some_and(|own| own == extension)
                && !name.as_os_str().as_bytes().starts_with(b"temp-")
        };
        let mut manifests = Vec::new();
        let mut files = Vec::new();
        for entry in entries(data)? {
            let parts = entries(&data.join(&entry))?;
            for part in parts.iter().filter(|part| is_kind(part, "manifest")) {
                // A container chose the name, which must not become "." or "..".
                let name = part.file_stem().and_then(|stem| Path::new(stem).file_name());
                manifests
                    .extend(name.map(|name| Self { directory: entry.clone(), name: name.into() }));
            }
            if is_kind(&entry, "aof") && is_file(&data.join(&entry)) {
                files.push(Self { name: entry, ..Self::default() });
            }
        }
        let mut found = if manifests.is_empty() { files } else { manifests };
        if found.len() > 1 {
            return Err(io::Error::other(
                "a Redis directory has several append-only files or directories: remove those that are not in use",
            ));
        }
        Ok(found.pop())
    }

    fn modified(&self, data: &Path) -> io::Result<Option<SystemTime>> {
        let directory = data.join(&self.directory);
        let parts = entries(&directory)?.into_iter().map(|part| directory.join(part));
        Ok(parts.chain([data.join(&self.name)]).filter_map(|path| modified(&path)).max())
    }

    fn remove(&self, data: &Path) -> io::Result<()> {
        remove(&data.join(&self.directory))?;
        remove(&data.join(&self.name))
    }
}

fn modified(path: &Path) -> Option<SystemTime> {
    path.symlink_metadata().and_then(|found| found.modified()).ok()
}

/// With `appendonly`, Redis ignores its dump, and would start empty on the files of a replica without that setting.
/// A dump is also a valid append-only file.
fn load_from_dump(data: &Path, previous: &Path) -> io::Result<()> {
    let copied = RedisLog::of(data)?.unwrap_or_default();
    let wanted = RedisLog::of(previous)?.unwrap_or_else(|| copied.clone());
    let dump = data.join("dump.rdb");
    if !is_file(&dump) || copied.modified(data)? > modified(&dump) {
        return (copied == wanted).then_some(()).ok_or_else(|| io::Error::other(
            "the replica's append-only file has another name than the primary's: start the replica, so that it can save a dump",
        ));
    }
    copied.remove(data)?;
    wanted.remove(data)?;
    let log = data.join(wanted.name);
    fs::copy(&dump, &log)?;
    own_like(&log, &dump)
}

#[cfg(test)]
mod tests {
    use flocker_base::durable;
    use tempfile::TempDir;

    use super::*;

    fn directory(files: &[(&str, &str)]) -> TempDir {
        let root = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            durable::write_plain(&path, text.as_bytes(), 0o600).unwrap();
        }
        root
    }

    fn text(root: &TempDir, name: &str) -> Option<String> {
        fs::read_to_string(root.path().join(name)).ok()
    }

    #[test]
    fn a_standby_gets_the_settings_and_physical_slots_of_the_primary() {
        const SETTINGS: &str = "db/postgresql.auto.conf";
        let version = ("db/PG_VERSION", "17\n");
        let copy = directory(&[version, ("db/standby.signal", ""), (SETTINGS, "standby")]);
        let previous = directory(&[
            version,
            (SETTINGS, "own"),
            ("db/pg_replslot/physical/state", &"\0".repeat(200)),
            ("db/pg_replslot/logical/state", &"1".repeat(200)),
        ]);
        make_primary(copy.path(), previous.path()).unwrap();
        assert_eq!(text(&copy, SETTINGS).unwrap(), "own\nrestore_command = 'false'\n");
        assert_eq!(text(&previous, SETTINGS).unwrap(), "own");
        assert_eq!(text(&copy, "db/standby.signal"), None);
        assert_eq!(entries(&copy.path().join("db/pg_replslot")).unwrap(), [Path::new("physical")]);
    }

    #[test]
    fn redis_finds_the_dump_with_either_kind_of_persistence() {
        let copy = directory(&[("appendonlydir/old", ""), ("dump.rdb", "new")]);
        make_primary(copy.path(), directory(&[]).path()).unwrap();
        assert_eq!(text(&copy, "appendonly.aof").unwrap(), "new");
        assert_eq!(text(&copy, "appendonlydir/old"), None);
    }

    #[test]
    fn the_dump_gets_the_name_of_the_append_only_file_of_the_primary() {
        for (file, log) in [
            ("appendonlydir/db.aof.manifest", "db.aof"),
            ("logs/db.manifest", "db"),
            ("db.aof", "db.aof"),
            ("appendonlydir/...manifest", "appendonly.aof"),
        ] {
            let copy = directory(&[("dump.rdb", "new")]);
            let previous = directory(&[(file, "")]);
            make_primary(copy.path(), previous.path()).unwrap();
            assert_eq!(text(&copy, log).unwrap(), "new");
        }
    }

    #[test]
    fn redis_files_that_the_primary_may_not_find_are_refused() {
        let copy = directory(&[("appendonly.aof", "new")]);
        assert!(make_primary(copy.path(), directory(&[("db.aof", "")]).path()).is_err());
        let copy = directory(&[("dump.rdb", "new")]);
        let previous = directory(&[("one.aof", ""), ("other.aof", "")]);
        assert!(make_primary(copy.path(), previous.path()).is_err());
    }

    #[test]
    fn a_database_at_another_path_or_behind_a_link_is_refused() {
        let previous = directory(&[("db/ibdata1", ""), ("db/master.info", "")]);
        let copy = directory(&[("other/ibdata1", "")]);
        std::os::unix::fs::symlink(previous.path().join("db"), copy.path().join("db")).unwrap();
        assert!(make_primary(copy.path(), previous.path()).is_err());
        assert!(text(&previous, "db/master.info").is_some());
    }
}
