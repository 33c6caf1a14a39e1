//! A container's writable layer: what it has created, changed or deleted outside its mounts.
//!
//! A layer is an overlay's upper directory, in which a deletion is a *whiteout* (a character device 0/0). See the
//! kernel's `Documentation/filesystems/overlayfs.rst`. Nothing here follows a symbolic link inside a layer.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use flocker_base::ServiceId;

#[cfg(any(test, feature = "testing"))]
pub mod fake;
pub(crate) mod replay;
#[cfg(test)]
mod tests;

/// What these hold means something only to the running process, such as its pid and its locks.
const RUNTIME_DIRECTORIES: [&str; 3] = ["/run", "/var/run", "/var/lock"];
const PYTHON_CACHE: &str = "__pycache__";
/// What overlayfs notes about the inodes of one machine.
const LOCAL_ATTRIBUTES: [&[u8]; 5] = [b"origin", b"impure", b"nlink", b"upper", b"uuid"];

/// The layers on one node. A *key* is the value of [`crate::docker::label::LAYER`]: a container starts on the newest
/// idle layer of its service that has its key.
#[async_trait]
pub trait Layers: Send + Sync {
    /// A service's layers with this key. The idle ones come last, from the oldest to the newest.
    async fn list(&self, service: ServiceId, key: &str) -> io::Result<Vec<Layer>>;

    /// The services that have an idle layer. Blocks.
    fn services_with_idle(&self) -> BTreeSet<ServiceId>;

    /// Creates an empty directory in which another node's layer for this image is assembled.
    async fn stage(&self, image: &str) -> io::Result<PathBuf>;

    /// Makes a staged directory the service's newest idle layer.
    async fn adopt(&self, service: ServiceId, key: &str, staged: &Path) -> io::Result<()>;

    /// No container gets this idle layer from now on.
    async fn discard(&self, service: ServiceId, layer: &Layer) -> io::Result<()>;

    /// Deletes idle layers, except those whose key is listed for their service. `None` stands for a service that was
    /// removed. Blocks.
    fn retain(&self, wanted: &dyn Fn(ServiceId) -> Option<Vec<String>>);
}

/// An open layer. It stays valid while its directory is passed from one container to the next.
#[derive(Clone, Debug)]
pub struct Layer {
    /// The instance that used it when it was opened. `None` if it was idle.
    pub instance: Option<ServiceId>,
    directory: Arc<File>,
    /// Its device and inode.
    identity: (u64, u64),
    /// The runtime has created these, and not the container's programs.
    pub(crate) mount_points: BTreeSet<PathBuf>,
}

/// How much a layer holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// The content of its files, without holes.
    pub bytes: u64,
    /// Its files, directories, links and deletions.
    pub entries: u64,
}

impl Size {
    /// Whether either measure is above the limit's.
    #[must_use]
    pub const fn exceeds(self, limit: Self) -> bool {
        self.bytes > limit.bytes || self.entries > limit.entries
    }
}

/// What [`Layer::survey`] has found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    /// Counting ends once this exceeds the limit.
    pub size: Size,
    /// Whether it has a file or a deletion, apart from run-time files and Python's cache.
    pub has_data: bool,
}

impl Layer {
    /// Opens the layer in this directory.
    pub fn open(directory: &Path, instance: Option<ServiceId>) -> io::Result<Self> {
        let directory = File::open(directory)?;
        let metadata = directory.metadata()?;
        Ok(Self {
            instance,
            directory: Arc::new(directory),
            identity: (metadata.dev(), metadata.ino()),
            mount_points: BTreeSet::new(),
        })
    }

    /// A path that leads to it for as long as this value or a clone exists.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}/.", self.directory.as_raw_fd()).into()
    }

    /// Whether both are the same directory.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.identity == other.identity
    }

    /// Measures it, up to a limit. It may be in use. Blocks.
    pub fn survey(&self, limit: Size) -> io::Result<Survey> {
        let mut survey = Survey::default();
        walk(&self.path(), &mut |path, metadata| {
            survey.size.entries += 1;
            if !metadata.is_dir() {
                survey.size.bytes += metadata.len().min(metadata.blocks() * 512);
                survey.has_data |= self.is_data(&Path::new("/").join(path));
            }
            Ok(!survey.size.exceeds(limit))
        })?;
        survey.has_data |= survey.size.exceeds(limit);
        Ok(survey)
    }

    fn is_data(&self, path: &Path) -> bool {
        !self.mount_points.contains(path)
            && !RUNTIME_DIRECTORIES.iter().any(|directory| path.starts_with(directory))
            && !path.iter().any(|name| name == PYTHON_CACHE)
    }

    /// Deletes the run-time files from an idle copy of a running container's layer. Blocks.
    pub fn remove_runtime_files(&self) -> io::Result<()> {
        let is_directory =
            |path: &Path| self.path().join(path).symlink_metadata().is_ok_and(|it| it.is_dir());
        for directory in RUNTIME_DIRECTORIES {
            let directory = Path::new(directory.trim_start_matches('/'));
            if directory.ancestors().all(is_directory) {
                fs::remove_dir_all(self.path().join(directory))?;
            }
        }
        Ok(())
    }

    /// Moves into this layer each entry of `other` at whose path this one has nothing. A directory in which both have
    /// the same file gets no files, because a journal must not come to lie beside another database. Returns those
    /// directories. Both layers must be idle. Blocks.
    pub fn absorb(&self, other: &Self) -> io::Result<BTreeSet<PathBuf>> {
        let mut conflicts = BTreeSet::new();
        let mut shared = vec![PathBuf::new()];
        while let Some(directory) = shared.pop() {
            let seen_as = Path::new("/").join(&directory);
            let mut missing = Vec::new();
            for entry in fs::read_dir(other.path().join(&directory))? {
                let entry = entry?;
                let path = directory.join(entry.file_name());
                let is_directory = entry.file_type()?.is_dir();
                match unless_gone(self.path().join(&path).symlink_metadata())? {
                    None => missing.push((path, is_directory)),
                    Some(own) if own.is_dir() && is_directory => shared.push(path),
                    Some(_) if other.is_data(&seen_as.join(entry.file_name())) => {
                        conflicts.insert(seen_as.clone());
                    }
                    Some(_) => {}
                }
            }
            for (path, is_directory) in missing {
                if is_directory || !conflicts.contains(&seen_as) {
                    fs::rename(other.path().join(&path), self.path().join(&path))?;
                }
            }
        }
        Ok(conflicts)
    }
}

/// Whether an extended attribute in a layer means the same on another machine.
#[must_use]
pub fn is_portable(attribute: &[u8]) -> bool {
    let name = attribute.strip_prefix(b"trusted.overlay.");
    let name = name.or_else(|| attribute.strip_prefix(b"user.overlay."));
    name.is_none_or(|name| !LOCAL_ATTRIBUTES.contains(&name))
}

/// Visits each entry by its relative path, and a directory before its content, until `visit` returns false.
fn walk(
    root: &Path,
    visit: &mut dyn FnMut(&Path, &Metadata) -> io::Result<bool>,
) -> io::Result<()> {
    let mut pending = vec![PathBuf::new()];
    while let Some(directory) = pending.pop() {
        for entry in unless_gone(fs::read_dir(root.join(&directory)))?.into_iter().flatten() {
            let entry = entry?;
            let Some(metadata) = unless_gone(entry.metadata())? else { continue };
            let path = directory.join(entry.file_name());
            if !visit(&path, &metadata)? {
                return Ok(());
            }
            pending.extend(metadata.is_dir().then_some(path));
        }
    }
    Ok(())
}

fn unless_gone<T>(outcome: io::Result<T>) -> io::Result<Option<T>> {
    use io::ErrorKind::{NotADirectory, NotFound};
    match outcome {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
        outcome => outcome.map(Some),
    }
}
