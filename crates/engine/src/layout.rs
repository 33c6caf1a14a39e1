//! The files of a volume that holds a group: an entry for each member, and one private directory.
//!
//! ```text
//!   photos/  index/  local-app-conf      the members; containers mount these, never the root
//!   .flocker-group/                      marks the layout, and remembers how members were populated
//! ```
//!
//! Every change can be interrupted and repeated. Only [`remove_member`] removes what a service wrote.

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use flocker_base::{Name, durable};
use flocker_model::BundleId;
use rustix::fs::{Mode, OFlags};

use crate::bundle;

mod merge;

/// The directory that marks a volume as a group.
pub const PRIVATE: &str = ".flocker-group";
/// Holds a plain volume's data while that becomes a member.
const CONVERTING: &str = ".flocker-converting";

/// Whether this volume has a directory for each member.
#[must_use]
pub fn is_group(root: &Path) -> bool {
    is_directory(&root.join(PRIVATE))
}

/// Whether [`make_group`] has nothing left to do.
#[must_use]
pub fn is_complete(root: &Path) -> bool {
    is_group(root) && !is_directory(&root.join(CONVERTING))
}

/// Not a link to one, which a service could have made.
fn is_directory(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|found| found.is_dir())
}

/// Gives a volume the layout of a group. Data in its root becomes the member `root_member`. No service
/// may have the root mounted.
///
/// # Errors
/// If the root holds data and there is no member for it, or the file system fails.
pub fn make_group(root: &Path, root_member: Option<&Name>) -> io::Result<()> {
    let converting = root.join(CONVERTING);
    if !is_group(root) {
        let names = fs::read_dir(root)?.map(|entry| Ok(entry?.file_name()));
        let names = names.collect::<io::Result<Vec<_>>>()?;
        if root_member.is_some() {
            if !is_directory(&converting) {
                fs::create_dir(&converting)?;
            }
            make_like(&converting, root)?;
            for name in names.iter().filter(|name| *name != CONVERTING) {
                fs::rename(root.join(name), converting.join(name))?;
            }
            rustix::fs::syncfs(File::open(root)?)?;
        } else if !names.is_empty() {
            return Err(io::Error::other("it contains data that belongs to none of its members"));
        }
        fs::create_dir(root.join(PRIVATE))?;
    }
    if let Some(member) = root_member.filter(|_| is_directory(&converting)) {
        fs::rename(converting, root.join(member.as_str()))?;
    }
    File::open(root)?.sync_all()
}

/// Deletes a member's files, and the record of how it was populated. No container may have it
/// mounted. The member that was the volume's root stays as an empty directory: it identifies the group.
///
/// # Errors
/// If the file system fails.
pub fn remove_member(root: &Path, member: &Name, was_root: bool) -> io::Result<()> {
    let prefix = format!("{member}.");
    for entry in fs::read_dir(root.join(PRIVATE))? {
        let entry = entry?;
        if entry.file_name().as_bytes().starts_with(prefix.as_bytes()) {
            remove_entry(&entry.path())?;
        }
    }
    let path = root.join(member.as_str());
    discard(root, &path)?;
    if was_root {
        fs::create_dir(&path)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    }
    File::open(root)?.sync_all()
}

/// Deletes an entry of a group's root, if it exists. It never remains there half deleted.
///
/// # Errors
/// If the file system fails.
pub fn discard(root: &Path, entry: &Path) -> io::Result<()> {
    let doomed = root.join(PRIVATE).join(".discarded");
    remove_entry(&doomed)?;
    match fs::rename(entry, &doomed) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        renamed => renamed.and_then(|()| remove_entry(&doomed)),
    }
}

fn remove_entry(path: &Path) -> io::Result<()> {
    match if is_directory(path) { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Opens a directory, but not a link that a running service has put in its place.
pub(crate) fn open_directory(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::open(path, flags, Mode::empty())?.into())
}

/// Gives a directory the owner and mode of another.
pub(crate) fn make_like(directory: &Path, other: &Path) -> io::Result<()> {
    let (directory, other) = (open_directory(directory)?, fs::metadata(other)?);
    std::os::unix::fs::fchown(&directory, Some(other.uid()), Some(other.gid()))?;
    directory.set_permissions(other.permissions())
}

/// The file that says that a service has populated a member from its image.
pub(crate) fn populated_marker(root: &Path, member: &Name, service: &Name) -> PathBuf {
    root.join(PRIVATE).join(format!("{member}.populated.{service}"))
}

/// How a member relates to the bundle that is deployed for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Seed {
    /// The member does not exist yet.
    Missing,
    /// This bundle was applied or declined before.
    Current,
    /// The member holds exactly what another bundle put there, or nothing.
    Outdated,
    /// A service has written to the member, so the bundle must not replace it: see [`Seeded::merge`].
    Modified,
}

/// A member that is populated from deployed files.
#[derive(Clone, Debug)]
pub struct Seeded {
    /// The volume's root.
    pub root: PathBuf,
    /// The member.
    pub member: Name,
    /// The files.
    pub bundle: BundleId,
}

impl Seeded {
    fn private(&self, suffix: &str) -> PathBuf {
        self.root.join(PRIVATE).join(format!("{}.{suffix}", self.member))
    }

    /// Only a regular file is read: a service of a plain volume could have forged the private directory.
    fn read_private(&self, suffix: &str) -> Option<Vec<u8>> {
        let path = self.private(suffix);
        fs::symlink_metadata(&path).ok().filter(fs::Metadata::is_file)?;
        fs::read(path).ok()
    }

    /// The last bundle, and the fingerprint of the member when it was last populated.
    fn marker(&self) -> (String, String) {
        let text = self.read_private("seed").and_then(|bytes| String::from_utf8(bytes).ok());
        let text = text.unwrap_or_default();
        let empty = || blake3::Hasher::new().finalize().to_string();
        text.split_once(' ').map_or_else(|| (String::new(), empty()), |(a, b)| (a.into(), b.into()))
    }

    fn mark(&self, fingerprint: &str) -> io::Result<()> {
        let text = format!("{} {fingerprint}", self.bundle);
        durable::write_plain(&self.private("seed"), text.as_bytes(), 0o600)
            .map_err(io::Error::other)
    }

    /// Compares the member with the bundle. It reads the member's files only if the bundle is new.
    ///
    /// # Errors
    /// If the member is a link, or it cannot be told whether it exists.
    pub fn state(&self) -> io::Result<Seed> {
        let (member, (last, then)) = (self.root.join(self.member.as_str()), self.marker());
        if member.is_symlink() {
            return Err(io::Error::other(format!("{} is a symbolic link", member.display())));
        }
        Ok(if !fs::exists(&member)? {
            Seed::Missing
        } else if last == self.bundle.to_string() {
            Seed::Current
        } else if fingerprint(&member).is_ok_and(|now| now == then) {
            Seed::Outdated
        } else {
            Seed::Modified
        })
    }

    /// Remembers that the bundle is not applied.
    ///
    /// # Errors
    /// If that cannot be written.
    pub fn decline(&self) -> io::Result<()> {
        self.mark(&self.marker().1)
    }

    /// Unpacks an archive beside the member.
    fn unpack(&self, archive: &Path) -> io::Result<PathBuf> {
        let staging = self.private("staging");
        remove_entry(&staging)?;
        bundle::unpack(archive, &staging)?;
        Ok(staging)
    }

    /// Populates the member from the bundle's archive if it is missing or outdated. No container may have
    /// it mounted. Only [`Self::merge`] tells of a directory that a service has put in a new file's place.
    ///
    /// # Errors
    /// If the file system fails. The member is then as it was, or missing.
    pub fn populate(&self, archive: &Path) -> io::Result<()> {
        match self.state()? {
            Seed::Current | Seed::Modified => return Ok(()),
            Seed::Outdated => return self.merge(archive, None).map(drop),
            Seed::Missing => {}
        }
        let staging = self.unpack(archive)?;
        let content = bundle::content(&staging);
        self.mark_applied(&merge::Files::read(&content)?)?;
        fs::rename(content, self.root.join(self.member.as_str()))?;
        fs::remove_dir_all(staging)
    }
}

/// A hash of the files and links in a tree. Directories do not count: Docker creates mount points.
fn fingerprint(root: &Path) -> io::Result<String> {
    let mut hasher = blake3::Hasher::new();
    bundle::walk(root, &mut |path, name, found| {
        if !found.is_dir() {
            hasher.update(name.as_os_str().as_bytes()).update(&[0, u8::from(found.is_file())]);
            hasher.update(&found.len().to_le_bytes());
        }
        if found.is_file() {
            hasher.update_reader(File::open(path)?)?;
        } else if found.is_symlink() {
            hasher.update(fs::read_link(path)?.as_os_str().as_bytes());
        }
        Ok(())
    })?;
    Ok(hasher.finalize().to_string())
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests write a service's files")]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        Name::new(text).expect("a name")
    }

    #[test]
    fn a_plain_volume_becomes_a_member_wherever_that_was_interrupted() {
        for steps in 0..5 {
            let root = tempfile::tempdir().expect("a directory");
            let (root, member) = (root.path(), name("data"));
            fs::set_permissions(root, fs::Permissions::from_mode(0o710)).expect("sets");
            let converting = root.join(CONVERTING);
            // One of its files has the member's name.
            ["data", "log"].iter().for_each(|it| fs::write(root.join(it), it).expect("writes"));
            let earlier: [&dyn Fn() -> io::Result<()>; 4] = [
                &|| fs::create_dir(&converting).and_then(|()| make_like(&converting, root)),
                &|| fs::rename(root.join("log"), converting.join("log")),
                &|| fs::rename(root.join("data"), converting.join("data")),
                &|| fs::create_dir(root.join(PRIVATE)),
            ];
            earlier[..steps].iter().for_each(|step| step().expect("an earlier step"));
            assert!(!is_complete(root));
            for _ in 0..2 {
                make_group(root, Some(&member)).expect("converts");
                for file in ["data", "log"] {
                    assert_eq!(fs::read_to_string(root.join("data").join(file)).expect(file), file);
                }
                assert!(is_complete(root));
                assert_eq!(fs::metadata(root.join("data")).expect("exists").mode() & 0o777, 0o710);
            }
        }
    }

    #[test]
    fn no_link_of_a_forged_group_is_followed() {
        let temporary = tempfile::tempdir().expect("a directory");
        let [root, node] = ["root", "node"].map(|it| temporary.path().join(it));
        [&root.join(PRIVATE), &node].iter().for_each(|it| fs::create_dir_all(it).expect("creates"));
        let key = node.join("key");
        fs::write(&key, "secret words").expect("writes");
        let bundle = BundleId::from_hash(&[1; 32]);
        let seeded = Seeded { root: root.clone(), member: name("local"), bundle };
        let link = |target: &Path, path| std::os::unix::fs::symlink(target, path).expect("links");
        link(&key, seeded.private("seed"));
        link(&key, seeded.private("seed.new"));
        link(&node, root.join("local"));

        seeded.decline().expect("remembers");
        assert_eq!(fs::read_to_string(&key).expect("reads"), "secret words");
        assert!(!seeded.marker().1.contains("words"));
        assert!(seeded.state().is_err());
        assert!(make_like(&root.join("local"), &root).is_err());
    }

    #[test]
    fn data_of_no_member_is_never_hidden() {
        let root = tempfile::tempdir().expect("a directory");
        fs::write(root.path().join("table"), "rows").expect("writes");
        assert!(make_group(root.path(), None).is_err());
        assert!(!is_group(root.path()));
    }

    #[test]
    fn a_member_follows_the_deployed_files_until_a_service_writes_to_it() {
        let temporary = tempfile::tempdir().expect("a directory");
        let [root, local, archive] = ["root", "local", "tar"].map(|it| temporary.path().join(it));
        [&root, &local].iter().for_each(|it| fs::create_dir(it).expect("creates"));
        make_group(&root, None).expect("a group");
        let deploy = |text: &str| {
            fs::write(local.join("conf"), text).expect("writes");
            let mut bytes = Vec::new();
            bundle::pack(&local, bundle::Ownership::default(), &mut bytes).expect("packs");
            fs::write(&archive, &bytes).expect("writes");
            let bundle = bundle::identify(&bytes[..]).expect("a bundle");
            let seeded = Seeded { root: root.clone(), member: name("local"), bundle };
            let before = seeded.state().expect("compares");
            seeded.populate(&archive).expect("populates");
            (before, fs::read_to_string(root.join("local/conf")).expect("reads"), seeded)
        };
        assert!(matches!(deploy("one"), (Seed::Missing, text, _) if text == "one"));
        assert!(matches!(deploy("one"), (Seed::Current, ..)));
        fs::create_dir(root.join("local/mount-point")).expect("creates");
        assert!(matches!(deploy("two"), (Seed::Outdated, text, _) if text == "two"));

        fs::write(root.join("local/written"), "").expect("writes");
        let (state, text, seeded) = deploy("three");
        assert_eq!((state, text.as_str()), (Seed::Modified, "two"));
        seeded.decline().expect("remembers");
        assert_eq!(seeded.state().expect("compares"), Seed::Current);
        assert!(matches!(deploy("four"), (Seed::Modified, text, _) if text == "two"));
        assert!(root.join("local/written").exists());
    }
}
