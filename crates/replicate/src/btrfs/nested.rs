//! Subvolumes within a volume. Any process that can write to a directory can create one, and a btrfs snapshot has
//! an empty directory in its place. So each is snapshotted too, and its files are copied into the volume's snapshot
//! (`parts`). Replicas, branches and backups have an ordinary directory there.
//!
//! Releases up to 0.5 left them out, and kept a live subvolume that had some as `left-*`. Only a person removes that.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use super::flags::path_of;
use super::volume::{STAGED, Volume, Work};
use super::{ioctl, subvolume};
use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::model::Guid;

mod parts;

pub(super) use parts::Parts;

/// How the name of such a folder begins.
const LEFT: &str = "left-";
/// A running service is frozen for one commit of the file system for each, and so for no more than these.
const MAX_WHILE_FROZEN: usize = 64;
const MAX_NESTED: usize = 10_000;

/// A subvolume at any depth within another.
#[derive(Debug)]
struct Nested {
    id: u64,
    /// Relative to the outermost one.
    path: Vec<u8>,
}

impl Nested {
    fn open(&self, top: &Path) -> Result<OwnedFd> {
        let root = Root::open(top).map_err(|error| BackendError::io("open", top, error))?;
        let opened = root.folder(&self.path).and_then(|directory| {
            if ioctl::info(&directory)?.id == self.id {
                Ok(directory)
            } else {
                Err(io::Error::other("it was renamed, or something is mounted on it"))
            }
        });
        opened.map_err(|error| {
            BackendError::io("open the subvolume", root.display(&self.path), error)
        })
    }

    /// The last transaction that has changed it, with all that has been written up to now.
    fn changed_in(&self, top: &Path) -> Result<u64> {
        let info = subvolume::info_of_nested_by_now(&self.open(top)?.into(), top)?;
        Ok(info.generation.max(info.touched_in))
    }
}

/// The outer ones come first.
fn find(top: &Path) -> Result<Vec<Nested>> {
    let failed = |error| BackendError::io("look for subvolumes in", top, error);
    let mut all = children(&File::open(top).map_err(failed)?, b"").map_err(failed)?;
    let mut searched = 0;
    while let Some(nested) = all.get(searched) {
        if all.len() > MAX_NESTED {
            return Err(failed(io::Error::other(format!("it has more than {MAX_NESTED}"))));
        }
        let inner = children(&nested.open(top)?.into(), &nested.path).map_err(failed)?;
        all.extend(inner);
        searched += 1;
    }
    Ok(all)
}

fn children(subvolume: &File, at: &[u8]) -> io::Result<Vec<Nested>> {
    let mut found = Vec::new();
    for child in ioctl::children(subvolume)? {
        let directory = path_of(subvolume, child.directory)?.ok_or(ErrorKind::InvalidFilename)?;
        let mut parts = vec![at, &directory, &child.name];
        parts.retain(|part| !part.is_empty());
        found.push(Nested { id: child.id, path: parts.join(&b'/') });
    }
    Ok(found)
}

/// Does what can be done for [`Parts::take`] before the writers are frozen. If there are too many subvolumes for a
/// freeze, it takes the parts now, each of its own instant: a snapshot that fails would protect nothing.
pub(super) fn prepare(live: &Path, snapshots: &Path) -> Result<Option<Parts>> {
    let all = find(live)?;
    if all.len() > MAX_WHILE_FROZEN {
        return Parts::take(live, snapshots).map(Some);
    }
    all.iter().try_for_each(|nested| nested.changed_in(live).map(drop))?;
    Ok(None)
}

/// Which state of the nested subvolumes a snapshot has. A new process knows of none, and takes another snapshot.
#[derive(Debug, Default)]
pub(super) struct Captured {
    snapshot: Guid,
    /// A transaction for each subvolume's id.
    taken_in: BTreeMap<u64, u64>,
}

impl Captured {
    fn transaction(&self, snapshot: Option<&Guid>, id: u64) -> Option<u64> {
        self.taken_in.get(&id).copied().filter(|_| snapshot == Some(&self.snapshot))
    }
}

impl Volume {
    /// Whether a nested subvolume may hold something that this snapshot lacks. The removal of one changes the
    /// directory that had it.
    pub(super) fn nested_may_have_changed(&self, work: &Work, base: Option<&Guid>) -> Result<bool> {
        let live = self.path("live");
        if !subvolume::has_inner(&live)? {
            return Ok(false);
        }
        for nested in find(&live)? {
            if work.nested.transaction(base, nested.id) < Some(nested.changed_in(&live)?) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Removes the live subvolume with those in it. A snapshot or a branch must have their files.
    pub(super) fn clear_live(&self) -> Result<()> {
        subvolume::destroy(&self.path("live"))?;
        subvolume::destroy(&self.path(STAGED))
    }
}

/// What an earlier release kept apart in a volume's folder.
pub(super) fn left(folder: &Path) -> Result<Vec<PathBuf>> {
    let io = |e| BackendError::io("list", folder, e);
    let entries = match fs::read_dir(folder) {
        // The volume was removed meanwhile.
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(io)?,
    };
    let mut left = Vec::new();
    for entry in entries {
        let entry = entry.map_err(io)?;
        if entry.file_name().to_str().is_some_and(|name| name.starts_with(LEFT)) {
            left.push(entry.path());
        }
    }
    Ok(left)
}

/// What to tell a person of it.
pub(super) fn complaint(left: &[PathBuf]) -> Option<String> {
    let folders: Vec<String> = left.iter().map(|path| path.display().to_string()).collect();
    (!folders.is_empty()).then(|| {
        format!(
            "btrfs subvolumes that services created in their volumes were not replicated, and were \
             left in {}: copy out what you need, then remove them",
            folders.join(", ")
        )
    })
}
