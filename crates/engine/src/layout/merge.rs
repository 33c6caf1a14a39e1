//! Brings a user's edits into a member that its services have written to: a three-way merge of whole files.
//!
//! It applies all edits or none, because the files of a database make sense only together.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

use blake3::{Hash, Hasher};
use flocker_base::durable;
use flocker_model::BundleId;

use super::{Seeded, fingerprint, is_directory, make_like, remove_entry};
use crate::bundle;

/// The files beside an SQLite database. They fit only the database that they were written with.
const JOURNAL_SUFFIXES: [&str; 3] = ["-wal", "-shm", "-journal"];
const EXECUTABLE: u32 = 0o111;

/// The files and links of a bundle, by their paths in it.
pub(super) struct Files {
    fingerprint: String,
    hashes: BTreeMap<PathBuf, Hash>,
}

impl Files {
    pub(super) fn read(content: &Path) -> io::Result<Self> {
        let mut hashes = BTreeMap::new();
        bundle::walk(content, &mut |path, name, found| {
            if !found.is_dir() {
                hashes.extend(hash(path)?.map(|hash| (name.iter().skip(1).collect(), hash)));
            }
            Ok(())
        })?;
        Ok(Self { fingerprint: fingerprint(content)?, hashes })
    }

    /// The fingerprint, and each hash followed by its path, all ended by NUL.
    fn encode(&self) -> Vec<u8> {
        let mut bytes = [self.fingerprint.as_bytes(), b"\0"].concat();
        for (path, hash) in &self.hashes {
            bytes.extend([hash.to_hex().as_bytes(), path.as_os_str().as_bytes(), b"\0"].concat());
        }
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut records = bytes.strip_suffix(b"\0")?.split(|byte| *byte == 0);
        let fingerprint = String::from_utf8(records.next()?.to_vec()).ok()?;
        let entry = |record: &[u8]| {
            let (hash, path) = record.split_at_checked(2 * blake3::OUT_LEN)?;
            let path = PathBuf::from(OsStr::from_bytes(path));
            let is_inside =
                path.components().all(|it| matches!(it, std::path::Component::Normal(_)));
            Some((path, Hash::from_hex(hash).ok()?)).filter(|_| is_inside)
        };
        Some(Self { fingerprint, hashes: records.map(entry).collect::<Option<_>>()? })
    }
}

/// `None` if nothing is there. No link is followed.
fn hash(path: &Path) -> io::Result<Option<Hash>> {
    let found = match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        found => found?,
    };
    let mut hasher = Hasher::new();
    if found.is_file() {
        hasher.update(b"file").update_reader(File::open(path)?)?;
    } else if found.is_symlink() {
        hasher.update(b"link").update(fs::read_link(path)?.as_os_str().as_bytes());
    }
    Ok(Some(hasher.finalize()))
}

/// The empty path stands for a member that is one file.
fn below(root: &Path, path: &Path) -> PathBuf {
    root.iter().chain(path).collect()
}

/// The directories that lead to a path, from the outermost.
fn parents(path: &Path) -> Vec<&Path> {
    let mut all = Vec::from_iter(path.ancestors().skip(1));
    all.reverse();
    all
}

impl Seeded {
    /// The bundle that was last applied or declined.
    #[must_use]
    pub fn previous(&self) -> Option<BundleId> {
        self.marker().0.parse().ok()
    }

    /// Remembers the files that the member has got, against which later edits are found.
    pub(super) fn mark_applied(&self, files: &Files) -> io::Result<()> {
        durable::write_plain(&self.private("files"), &files.encode(), 0o600)
            .map_err(io::Error::other)?;
        self.mark(&files.fingerprint)
    }

    /// Release 0.4 stored only their fingerprint, and its bundle may still be there.
    fn applied(&self, previous: Option<&Path>) -> io::Result<Option<Files>> {
        let is_applied = |files: &Files| files.fingerprint == self.marker().1;
        let stored = fs::read(self.private("files")).ok().and_then(|bytes| Files::decode(&bytes));
        match (stored.filter(is_applied), previous) {
            (None, Some(archive)) => {
                let files =
                    Some(Files::read(&bundle::content(&self.unpack(archive)?))?).filter(is_applied);
                if let Some(files) = &files {
                    durable::write_plain(&self.private("files"), &files.encode(), 0o600)
                        .map_err(io::Error::other)?;
                }
                Ok(files)
            }
            (stored, _) => Ok(stored),
        }
    }

    /// Applies what has changed in the bundle since the member last got one. If a service has changed one of those
    /// files too, it changes nothing, declines the bundle, and returns them. `previous` is the archive of
    /// [`Self::previous`]. No container may have the member mounted.
    ///
    /// # Errors
    /// If the file system fails. It can be repeated.
    pub fn merge(&self, archive: &Path, previous: Option<&Path>) -> io::Result<Vec<PathBuf>> {
        let (base, member) = (self.applied(previous)?, self.root.join(self.member.as_str()));
        let staging = self.unpack(archive)?;
        let content = bundle::content(&staging);
        let new = Files::read(&content)?;
        let paths = BTreeSet::from_iter(base.iter().chain([&new]).flat_map(|it| it.hashes.keys()));
        let (mut edits, mut unedited, mut conflicts) = (Vec::new(), Vec::new(), Vec::new());
        for path in paths {
            let (old, wanted) = (base.as_ref().map(|it| it.hashes.get(path)), new.hashes.get(path));
            // A link on the way could lead out of the volume.
            let is_obstacle = |parent: &&Path| {
                let parent = below(&member, parent);
                !is_directory(&parent) && fs::symlink_metadata(parent).is_ok()
            };
            let is_obstructed = parents(path).iter().any(is_obstacle);
            if old == Some(wanted) {
                unedited.extend((!is_obstructed).then_some(path));
                continue;
            }
            if is_obstructed {
                conflicts.push(path.clone());
                continue;
            }
            let live = below(&member, path);
            match hash(&live)? {
                found if found.as_ref() == wanted => {}
                found if old == Some(found.as_ref()) && !is_or_has_journal(&live) => {
                    edits.push(path);
                }
                _ => conflicts.push(path.clone()),
            }
        }
        if conflicts.is_empty() {
            for path in unedited {
                make_executable_like(&below(&member, path), &below(&content, path))?;
            }
            for path in edits {
                apply(&content, &member, path, new.hashes.contains_key(path))?;
            }
            rustix::fs::syncfs(File::open(&self.root)?)?;
            self.mark_applied(&new)?;
        } else {
            self.decline()?;
        }
        remove_entry(&staging)?;
        Ok(conflicts)
    }
}

fn is_or_has_journal(file: &Path) -> bool {
    JOURNAL_SUFFIXES.iter().any(|suffix| {
        let name = [file.as_os_str().as_bytes(), suffix.as_bytes()].concat();
        file.as_os_str().as_bytes().ends_with(suffix.as_bytes())
            || fs::symlink_metadata(OsStr::from_bytes(&name)).is_ok()
    })
}

/// A user's `chmod +x` changes no content.
fn make_executable_like(file: &Path, model: &Path) -> io::Result<()> {
    let mode =
        |path| fs::symlink_metadata(path).ok().filter(fs::Metadata::is_file).map(|it| it.mode());
    match (mode(file), mode(model)) {
        (Some(own), Some(wanted)) if own & EXECUTABLE == 0 && wanted & EXECUTABLE != 0 => {
            fs::set_permissions(file, fs::Permissions::from_mode(own | (wanted & EXECUTABLE)))
        }
        _ => Ok(()),
    }
}

/// Moves one file from the bundle's content to the member, or deletes it there.
fn apply(content: &Path, member: &Path, path: &Path, is_wanted: bool) -> io::Result<()> {
    let (source, target) = (below(content, path), below(member, path));
    if !is_wanted {
        return fs::remove_file(target);
    }
    for parent in parents(path) {
        let directory = below(member, parent);
        if !is_directory(&directory) {
            fs::create_dir(&directory)?;
            make_like(&directory, &below(content, parent))?;
        }
    }
    // An entrypoint may have given the file to its server's user.
    if let Ok(old) = fs::symlink_metadata(&target) {
        lchown(&source, Some(old.uid()), Some(old.gid()))?;
    }
    fs::rename(source, target)
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write a user's and a service's files")]
mod tests {
    use std::os::unix::fs::symlink;

    use flocker_base::Name;

    use super::super::{Seed, make_group};
    use super::*;

    /// A member that has got the files `a`, `b` and `deep/c`, and in which a service has written `own`.
    struct Bench(tempfile::TempDir);

    impl Bench {
        fn new() -> Self {
            let bench = Self(tempfile::tempdir().unwrap());
            ["root", "local/deep"]
                .iter()
                .for_each(|it| fs::create_dir_all(bench.path(it)).unwrap());
            make_group(&bench.path("root"), None).unwrap();
            ["a", "b", "deep/c"].iter().for_each(|it| bench.write(&format!("local/{it}"), "1"));
            bench.pack("first").populate(&bench.path("first")).unwrap();
            bench.write("root/conf/own", "service");
            bench
        }

        fn path(&self, path: &str) -> PathBuf {
            self.0.path().join(path)
        }

        fn write(&self, path: &str, text: &str) {
            fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
            fs::write(self.path(path), text).unwrap();
        }

        fn pack(&self, archive: &str) -> Seeded {
            let mut bytes = Vec::new();
            bundle::pack(&self.path("local"), bundle::Ownership::default(), &mut bytes).unwrap();
            fs::write(self.path(archive), &bytes).unwrap();
            let bundle = bundle::identify(&bytes[..]).unwrap();
            Seeded { root: self.path("root"), member: Name::new("conf").unwrap(), bundle }
        }

        fn deploy(&self, previous: Option<&str>) -> Vec<PathBuf> {
            let seeded = self.pack("next");
            assert_eq!(seeded.state().unwrap(), Seed::Modified);
            let previous = previous.map(|name| self.path(name));
            let conflicts = seeded.merge(&self.path("next"), previous.as_deref()).unwrap();
            assert_eq!(seeded.state().unwrap(), Seed::Current);
            conflicts
        }

        fn live<const N: usize>(&self, paths: [&str; N]) -> [String; N] {
            paths.map(|it| fs::read_to_string(self.path("root/conf").join(it)).unwrap_or_default())
        }
    }

    #[test]
    fn edits_reach_the_files_that_no_service_has_touched() {
        let bench = Bench::new();
        bench.write("root/conf/b", "service");
        bench.write("local/a", "2");
        bench.write("local/new/d", "2");
        fs::remove_file(bench.path("local/deep/c")).unwrap();
        assert_eq!(bench.deploy(None), Vec::<PathBuf>::new());
        assert_eq!(
            bench.live(["a", "b", "deep/c", "new/d", "own"]),
            ["2", "service", "", "2", "service"]
        );
    }

    #[test]
    fn a_conflict_holds_all_edits_back_until_it_is_resolved() {
        let bench = Bench::new();
        bench.write("root/conf/b", "service");
        ["local/a", "local/b"].iter().for_each(|path| bench.write(path, "2"));
        assert_eq!(bench.deploy(None), [Path::new("b")]);
        assert_eq!(bench.live(["a", "b"]), ["1", "service"]);
        bench.write("local/b", "service");
        assert_eq!(bench.deploy(None), Vec::<PathBuf>::new());
        assert_eq!(bench.live(["a", "b"]), ["2", "service"]);
    }

    #[test]
    fn no_edit_follows_a_link_or_replaces_a_database_that_has_a_journal() {
        let bench = Bench::new();
        fs::rename(bench.path("root/conf/deep"), bench.path("outside")).unwrap();
        symlink(bench.path("outside"), bench.path("root/conf/deep")).unwrap();
        bench.write("root/conf/a-wal", "log");
        ["local/a", "local/deep/c"].iter().for_each(|path| bench.write(path, "2"));
        assert_eq!(bench.deploy(None), ["a", "deep/c"].map(Path::new));
        assert_eq!(bench.live(["a", "deep/c"]), ["1", "1"]);
    }

    #[test]
    fn a_local_journal_is_not_put_beside_a_database() {
        let bench = Bench::new();
        bench.write("root/conf/a", "service");
        bench.write("local/a-wal", "log");
        assert_eq!(bench.deploy(None), [Path::new("a-wal")]);
        assert_eq!(bench.live(["a-wal"]), [""]);
    }

    #[test]
    fn a_file_becomes_executable() {
        let bench = Bench::new();
        fs::set_permissions(bench.path("local/a"), fs::Permissions::from_mode(0o755)).unwrap();
        assert_eq!(bench.deploy(None), Vec::<PathBuf>::new());
        assert_eq!(
            fs::metadata(bench.path("root/conf/a")).unwrap().mode() & EXECUTABLE,
            EXECUTABLE
        );
    }

    #[test]
    fn a_member_of_the_previous_release_is_compared_with_its_bundle() {
        for (previous, expected) in [(Some("first"), "2"), (None, "1")] {
            let bench = Bench::new();
            fs::remove_file(bench.path("root/.flocker-group/conf.files")).unwrap();
            bench.write("local/a", "2");
            assert_eq!(bench.deploy(previous).is_empty(), previous.is_some());
            assert_eq!(bench.live(["a"]), [expected]);
        }
    }
}
