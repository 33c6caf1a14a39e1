//! Subvolumes that a service makes within its volume. No snapshot has them, and so no copy: a live folder with
//! some in it is never removed when the service goes, but kept under another name until a person removes it.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::subvolume;
use super::volume::Volume;
use crate::error::{BackendError, Result};

/// How the name of such a folder begins. The subvolume's number follows, which the file system gives once.
const LEFT: &str = "left-";

impl Volume {
    /// Removes the live folder, or keeps it apart if there are subvolumes in it.
    pub(super) fn clear_live(&self) -> Result<()> {
        let live = self.path("live");
        if !subvolume::exists(&live)? || !subvolume::has_inner(&live)? {
            return subvolume::destroy(&live);
        }
        let left = self.path(&format!("{LEFT}{}", subvolume::info(&live)?.id));
        subvolume::rename(&live, &left)?;
        tracing::warn!(
            volume = %self.id, folder = %left.display(),
            "a service created subvolumes in its volume, which are not replicated: keeping the \
             directory"
        );
        Ok(())
    }
}

/// What was kept apart in a volume's folder.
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
            "btrfs subvolumes that services created in their volumes are not replicated and were \
             left in {}: copy out what you need, then remove them",
            folders.join(", ")
        )
    })
}
