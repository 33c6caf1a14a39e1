//! What is left of damaged volumes. It stays in a backend's directory `damaged` until a person removes it.

use std::fs;
use std::path::Path;

use flocker_base::{VolumeId, durable};

use crate::error::{BackendError, Result};
use crate::model::{Keep, short_guid};

const DIRECTORY: &str = "damaged";

/// The name under which a volume's remains are kept.
pub(crate) fn name(volume: VolumeId, keep: &Keep) -> String {
    format!("{volume}-{}", short_guid(&keep.guid))
}

/// Moves `path` there, durably.
pub(crate) fn keep(backend: &Path, path: &Path, volume: VolumeId, keep: &Keep) -> Result<()> {
    let directory = backend.join(DIRECTORY);
    fs::create_dir_all(&directory).map_err(|e| BackendError::io("create", &directory, e))?;
    let target = directory.join(name(volume, keep));
    fs::rename(path, &target).map_err(|e| BackendError::io("set aside", path, e))?;
    durable::sync_parent(&target)?;
    Ok(durable::sync_parent(path)?)
}

/// What to tell a person, if there are any.
pub(crate) fn complaint(backend: &Path) -> Option<String> {
    let directory = backend.join(DIRECTORY);
    let has_any = fs::read_dir(&directory).ok()?.next().is_some();
    has_any.then(|| describe(&directory.display().to_string()))
}

pub(crate) fn describe(place: &str) -> String {
    format!(
        "what was left of a damaged volume is in {place}, and may hold writes that were never \
         replicated: copy out what you need, then remove it"
    )
}

/// The error for a part of a volume that is gone.
pub(crate) fn lost(path: &Path, reason: &str) -> BackendError {
    BackendError::Damaged { path: path.to_owned(), reason: reason.to_owned() }
}
