//! Copies and empties whole directories.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::error::{BackendError, Result};

/// Copies a directory with its holes, links and attributes, and shares the content where that is possible.
pub(crate) fn archive(from: &Path, into: &Path) -> Result<()> {
    let copied = Command::new("cp")
        .args(["--archive", "--reflink=auto", "--no-target-directory", "--"])
        .args([from, into])
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .output()
        .map_err(|e| BackendError::io("run 'cp' for", into, e))?;
    if copied.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&copied.stderr).lines().next().unwrap_or("").to_owned();
    Err(BackendError::io("write", into, std::io::Error::other(said)))
}

/// Removes everything in a directory.
pub(crate) fn clear(directory: &Path) -> Result<()> {
    let remove = |entry: std::io::Result<fs::DirEntry>| {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())
        } else {
            fs::remove_file(entry.path())
        }
    };
    let removed = fs::read_dir(directory).and_then(|mut entries| entries.try_for_each(remove));
    removed.map_err(|error| BackendError::io("empty", directory, error))
}
