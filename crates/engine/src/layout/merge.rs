//! Brings a user's edits into a member that its services have written to: a three-way merge of whole files
//! and of directories.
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

use super::{Seed, Seeded, fingerprint, is_directory, make_like, remove_entry};
use crate::bundle;

/// The files beside an SQLite database. They fit only the database that they were written with.
const JOURNAL_SUFFIXES: [&str; 3] = ["-wal", "-shm", "-journal"];
const EXECUTABLE: u32 = 0o111;
/// Stands for the hash of any directory.
const DIRECTORY: Hash = Hash::from_bytes([0; blake3::OUT_LEN]);

/// The files, links and directories of a bundle, by their paths in it.
pub(super) struct Files {
    fingerprint: String,
    hashes: BTreeMap<PathBuf, Hash>,
}

impl Files {
    pub(super) fn read(content: &Path) -> io::Result<Self> {
        let mut hashes = BTreeMap::new();
        bundle::walk(content, &mut |path, name, _| {
            hashes.extend(hash(path)?.map(|hash| (name.iter().skip(1).collect(), hash)));
            Ok(())
        })?;
        Ok(Self { fingerprint: fingerprint(content)?, hashes })
    }

    /// Nothing tells who has made a directory without files, so it counts as a service's.
    fn without_empty_directories(mut self) -> Self {
        let files = self.hashes.iter().filter(|(_, hash)| **hash != DIRECTORY);
        let used: BTreeSet<PathBuf> =
            files.flat_map(|(path, _)| path.ancestors()).map(Path::to_owned).collect();
        self.hashes.retain(|path, _| used.contains(path) || path.as_os_str().is_empty());
        self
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
            is_inside.then_some((path, Hash::from_hex(hash).ok()?))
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
    if found.is_dir() {
        return Ok(Some(DIRECTORY));
    } else if found.is_file() {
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
        let stored = self.read_private("files").and_then(|bytes| Files::decode(&bytes));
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
        let member = self.root.join(self.member.as_str());
        let is_unwritten = self.state()? == Seed::Outdated;
        let base = match self.applied(previous)? {
            None if is_unwritten => Some(Files::read(&member)?.without_empty_directories()),
            base => base,
        };
        let staging = self.unpack(archive)?;
        let content = bundle::content(&staging);
        let new = Files::read(&content)?;
        let plan =
            Sides { member: &member, base: base.as_ref(), new: &new, is_unwritten }.plan()?;
        if !plan.conflicts.is_empty() {
            self.decline()?;
        } else if let Some(base) = base.as_ref().filter(|_| is_unwritten) {
            // The bundle's owners and modes come with it.
            copy_own_directories(&member, base, &content)?;
            fs::rename(&member, staging.join("replaced"))?;
            self.mark_applied(&new)?;
            fs::rename(&content, &member)?;
        } else {
            plan.apply(&content, &member, &new)?;
            rustix::fs::syncfs(File::open(&self.root)?)?;
            self.mark_applied(&new)?;
        }
        remove_entry(&staging)?;
        Ok(plan.conflicts)
    }
}

/// What a merge compares.
struct Sides<'a> {
    member: &'a Path,
    /// What the member last got, if that is known.
    base: Option<&'a Files>,
    new: &'a Files,
    /// No service has changed a file.
    is_unwritten: bool,
}

/// What a merge does to each path.
#[derive(Default)]
struct Plan<'a> {
    /// With what the member has there now.
    edits: BTreeMap<&'a Path, Option<Hash>>,
    unedited: Vec<&'a Path>,
    conflicts: Vec<PathBuf>,
}

impl<'a> Sides<'a> {
    fn plan(&self) -> io::Result<Plan<'a>> {
        let sides = self.base.into_iter().chain([self.new]);
        let mut plan = Plan::default();
        // A directory comes before what it contains.
        for path in BTreeSet::from_iter(sides.flat_map(|side| side.hashes.keys())) {
            let old = self.base.map(|base| base.hashes.get(path).copied());
            let wanted = self.new.hashes.get(path).copied();
            // A link on the way could lead out of the volume.
            let gap = parents(path).into_iter().find(|it| !is_directory(&below(self.member, it)));
            if old == Some(wanted) {
                plan.unedited.extend(gap.is_none().then_some(path.as_path()));
                continue;
            }
            let live = below(self.member, path);
            let found = match gap {
                None => hash(&live)?,
                Some(gap) if plan.edits.contains_key(gap) || !self.is_obstacle(gap)? => None,
                Some(_) => {
                    plan.conflicts.push(path.clone());
                    continue;
                }
            };
            if found == wanted {
                continue;
            }
            // An interrupted change between a file and a directory leaves neither.
            let is_vacant = found.is_none() && [old.flatten(), wanted].contains(&Some(DIRECTORY));
            let is_file = |hash: Option<Hash>| hash.is_some_and(|hash| hash != DIRECTORY);
            let has_own_data =
                (found == Some(DIRECTORY) && is_file(wanted) && self.has_own_entries(path)?)
                    || ((is_file(found) || is_file(wanted))
                        && !self.is_unwritten
                        && is_or_has_journal(&live));
            if (old == Some(found) || is_vacant) && !has_own_data {
                plan.edits.insert(path, found);
            } else {
                plan.conflicts.push(path.clone());
            }
        }
        Ok(plan)
    }

    /// Whether the member has something here that the bundle does not.
    fn is_obstacle(&self, path: &Path) -> io::Result<bool> {
        let found = hash(&below(self.member, path))?;
        Ok(found.is_some() && found.as_ref() != self.new.hashes.get(path))
    }

    /// Whether a service has created anything below this directory.
    fn has_own_entries(&self, directory: &Path) -> io::Result<bool> {
        for entry in fs::read_dir(below(self.member, directory))? {
            let entry = entry?;
            let path = directory.join(entry.file_name());
            if self.base.is_none_or(|base| !base.hashes.contains_key(&path))
                || (entry.file_type()?.is_dir() && self.has_own_entries(&path)?)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Plan<'_> {
    fn apply(&self, content: &Path, member: &Path, new: &Files) -> io::Result<()> {
        for path in &self.unedited {
            make_executable_like(&below(member, path), &below(content, path))?;
        }
        for (path, found) in self.edits.iter().rev() {
            let (target, wanted) = (below(member, path), new.hashes.get(*path));
            match found {
                Some(found) if *found == DIRECTORY => match fs::remove_dir(target) {
                    // It stays for a service's files.
                    Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
                    removed => removed?,
                },
                Some(_) if wanted.is_none_or(|hash| *hash == DIRECTORY) => fs::remove_file(target)?,
                _ => {}
            }
        }
        let mut wanted = self.edits.keys().filter(|path| new.hashes.contains_key(**path));
        wanted.try_for_each(|path| install(content, member, path))
    }
}

/// Gives a bundle's content the directories that services have created in the member, which hold no files.
fn copy_own_directories(member: &Path, base: &Files, content: &Path) -> io::Result<()> {
    bundle::walk(member, &mut |_, name, found| {
        let path: PathBuf = name.iter().skip(1).collect();
        if found.is_dir() && !base.hashes.contains_key(&path) {
            create_directories(member, content, &path)?;
        }
        Ok(())
    })
}

/// Creates a directory and those that lead to it, each like its counterpart below `model`.
fn create_directories(model: &Path, root: &Path, path: &Path) -> io::Result<()> {
    for path in parents(path).into_iter().chain([path]) {
        let directory = below(root, path);
        if !is_directory(&directory) {
            fs::create_dir(&directory)?;
            make_like(&directory, &below(model, path))?;
        }
    }
    Ok(())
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

/// Moves one file from the bundle's content to the member, or creates one of its directories there.
fn install(content: &Path, member: &Path, path: &Path) -> io::Result<()> {
    let (source, target) = (below(content, path), below(member, path));
    if is_directory(&source) {
        return create_directories(content, member, path);
    }
    if let Some(parent) = path.parent() {
        create_directories(content, member, parent)?;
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

    use super::super::make_group;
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
    fn empty_directories_come_and_go_but_one_with_a_services_file_stays() {
        let bench = Bench::new();
        let all = ["local/empty", "local/used"].map(|it| bench.path(it));
        all.iter().for_each(|it| fs::create_dir(it).unwrap());
        assert_eq!(bench.deploy(None), Vec::<PathBuf>::new());
        assert!(bench.path("root/conf/empty").is_dir());
        bench.write("root/conf/used/own", "service");
        all.iter().for_each(|it| fs::remove_dir(it).unwrap());
        assert_eq!(bench.deploy(None), Vec::<PathBuf>::new());
        assert!(!bench.path("root/conf/empty").exists());
        assert_eq!(bench.live(["used/own"]), ["service"]);
    }

    /// The user makes a directory of `a`, and a file of `deep`.
    fn swap_kinds(bench: &Bench) {
        fs::remove_file(bench.path("local/a")).unwrap();
        fs::remove_dir_all(bench.path("local/deep")).unwrap();
        ["local/a/inner", "local/deep"].iter().for_each(|path| bench.write(path, "2"));
    }

    #[test]
    fn a_file_and_a_directory_replace_each_other_also_after_an_interruption() {
        let interruptions: [fn(&Bench); 3] = [
            |_| {},
            |bench| {
                fs::remove_file(bench.path("root/conf/a")).unwrap();
                fs::remove_dir_all(bench.path("root/conf/deep")).unwrap();
            },
            |bench| {
                fs::remove_dir_all(bench.path("root/conf/deep")).unwrap();
                bench.write("root/conf/deep", "2");
            },
        ];
        for interrupt in interruptions {
            let bench = Bench::new();
            swap_kinds(&bench);
            interrupt(&bench);
            assert_eq!(bench.deploy(None), Vec::<PathBuf>::new());
            assert_eq!(bench.live(["a/inner", "deep", "own"]), ["2", "2", "service"]);
        }
    }

    #[test]
    fn a_change_of_kind_never_takes_what_a_service_has_written() {
        for (written, expected) in [("a", &["a", "a/inner"][..]), ("deep/own", &["deep"])] {
            let bench = Bench::new();
            bench.write(&format!("root/conf/{written}"), "service");
            swap_kinds(&bench);
            assert_eq!(bench.deploy(None), Vec::from_iter(expected.iter().map(Path::new)));
            assert_eq!(bench.live([written, "deep/c"]), ["service", "1"]);
        }
    }

    #[test]
    fn the_empty_directories_of_a_service_stay_although_it_has_written_no_file() {
        let bench = Bench::new();
        fs::remove_file(bench.path("root/conf/own")).unwrap();
        let uploads = bench.path("root/conf/deep/spool/uploads");
        fs::create_dir_all(&uploads).unwrap();
        fs::set_permissions(&uploads, fs::Permissions::from_mode(0o710)).unwrap();
        bench.write("local/a", "2");
        bench.pack("next").populate(&bench.path("next")).unwrap();
        assert_eq!(bench.live(["a"]), ["2"]);
        assert_eq!(fs::metadata(&uploads).unwrap().mode() & 0o777, 0o710);

        bench.write("local/deep/spool", "3");
        let conflicts = bench.pack("next").merge(&bench.path("next"), None).unwrap();
        assert_eq!(conflicts, [Path::new("deep/spool")]);
        assert!(uploads.is_dir());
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
