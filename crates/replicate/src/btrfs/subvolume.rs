//! Subvolumes by their paths: what `ioctl` does with open files, with errors that name the path.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use super::{census, ioctl};
use crate::error::{BackendError, Result};
use crate::fs::failpoint;
use crate::fs::flags::unlock;

/// The number of a subvolume's own folder in it; no other folder has it.
const TOP: u64 = 256;

fn failed<'a>(action: &'static str, path: &'a Path) -> impl Fn(io::Error) -> BackendError + 'a {
    move |error| BackendError::io(action, path, error)
}

/// The folder that holds this path, opened, and the path's last part.
fn place(path: &Path) -> io::Result<(File, &str)> {
    let name = path.file_name().and_then(|name| name.to_str());
    match (path.parent(), name) {
        (Some(folder), Some(name)) => Ok((File::open(folder)?, name)),
        _ => Err(io::Error::new(io::ErrorKind::InvalidInput, "invalid subvolume path")),
    }
}

/// Whether a subvolume begins at this path.
pub(super) fn is_subvolume(path: &Path) -> Result<bool> {
    match fs::symlink_metadata(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        found => Ok(found.map_err(failed("inspect", path))?.ino() == TOP),
    }
}

/// Makes an empty one, durably.
pub(super) fn create(path: &Path) -> Result<()> {
    failpoint::point("create a subvolume")
        .and_then(|()| place(path))
        .and_then(|(folder, name)| ioctl::create(folder, name))
        .map_err(failed("create the subvolume", path))
}

/// Makes a snapshot of `from`, durably.
pub(super) fn snapshot(from: &Path, to: &Path, read_only: bool) -> Result<()> {
    let source = File::open(from).map_err(failed("open", from))?;
    // A read-only snapshot with these flags at its top could never be removed.
    unlock(&source);
    failpoint::point("take a snapshot")
        .and_then(|()| place(to))
        .and_then(|(folder, name)| ioctl::snapshot(source, folder, name, read_only))
        .map_err(failed("take the snapshot", to))
}

/// Removes one with all that it holds, also subvolumes that a service made in it. Nothing is wrong
/// if there is none.
pub(super) fn destroy(path: &Path) -> Result<()> {
    let remove = || -> io::Result<()> {
        failpoint::point("remove a subvolume")?;
        let (folder, name) = place(path)?;
        let number =
            File::open(path).inspect(|top| unlock(top)).and_then(ioctl::info).map(|info| info.id);
        match ioctl::destroy(&folder, name) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {
                destroy_within(path)?;
                ioctl::destroy(&folder, name)
            }
            other => other,
        }?;
        // There is one only where sizes are limited; a kernel that ends it by itself refuses.
        drop(number.and_then(|number| ioctl::end_account(&folder, number)));
        Ok(())
    };
    match remove() {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(failed("remove the subvolume", path)(error))
        }
        _ => Ok(()),
    }
}

fn destroy_within(folder: &Path) -> io::Result<()> {
    // A subvolume cannot be removed if it, or the directory that has it, is immutable.
    File::open(folder).into_iter().for_each(unlock);
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        if !entry.file_type()?.is_dir() {
            continue;
        }
        destroy_within(&entry.path())?;
        if entry.metadata()?.ino() == TOP {
            let (folder, name) = (File::open(folder)?, entry.file_name());
            ioctl::destroy(folder, &name.to_string_lossy())?;
        }
    }
    Ok(())
}

/// Whether there are subvolumes in it.
pub(super) fn has_inner(path: &Path) -> Result<bool> {
    File::open(path).and_then(ioctl::has_inner).map_err(failed("look for subvolumes in", path))
}

/// What the file system knows of it.
pub(super) fn info(path: &Path) -> Result<ioctl::Info> {
    File::open(path).and_then(ioctl::info).map_err(failed("inspect the subvolume", path))
}

/// The same, with all that has been written to its files up to now. Costs the file system no commit, and others
/// nothing.
pub(super) fn info_by_now(path: &Path) -> Result<ioctl::Info> {
    info_of_nested_by_now(&File::open(path).map_err(failed("open", path))?, path)
}

/// The same for an open subvolume that is the one at this path, or is nested in it.
pub(super) fn info_of_nested_by_now(file: &File, path: &Path) -> Result<ioctl::Info> {
    place(path)
        .and_then(|(folder, name)| ioctl::write_out(file, folder, name))
        .map_err(failed("flush", path))?;
    ioctl::info(file).map_err(failed("inspect the subvolume", path))
}

/// Whether anything in it changed after this transaction, what was written just now included. Costs a commit
/// only if something was.
pub(super) fn changed_by_now(path: &Path, since: u64) -> Result<bool> {
    let found = info_by_now(path)?;
    if found.touched_in > found.generation {
        flush(path)?;
    }
    changed(path, since)
}

/// Whether anything in it changed after this transaction, as far as it has been committed.
pub(super) fn changed(path: &Path, since: u64) -> Result<bool> {
    let file = File::open(path).map_err(failed("open", path))?;
    let known = ioctl::info(&file).map_err(failed("inspect the subvolume", path))?;
    Ok(known.generation > since && census::changed(file, since).map_err(failed("scan", path))?)
}

/// Writes out all that the file system of this path has not written yet, so that it shows in what
/// the file system says of its subvolumes.
pub(super) fn flush(path: &Path) -> Result<()> {
    File::open(path)
        .and_then(|file| Ok(rustix::fs::syncfs(file)?))
        .map_err(failed("flush the file system of", path))
}

/// How many files it holds, and their size in bytes.
pub(super) fn count(path: &Path) -> Result<(u64, u64)> {
    failpoint::point("count a subvolume's files")
        .and_then(|()| File::open(path))
        .and_then(census::count)
        .map_err(failed("scan", path))
}

/// Limits what its files may take together: whoever writes beyond that is told that the quota is
/// exceeded.
pub(super) fn limit(path: &Path, bytes: Option<u64>) -> Result<()> {
    File::open(path)
        .and_then(|file| ioctl::limit(&file, ioctl::info(&file)?.id, bytes))
        .map_err(failed("limit", path))
}

/// Whether there is something at the path.
pub(super) fn exists(path: &Path) -> Result<bool> {
    failpoint::point("look at a subvolume")
        .and_then(|()| path.try_exists())
        .map_err(failed("inspect", path))
}

/// Renames one. Durable with the next commit.
pub(super) fn rename(from: &Path, to: &Path) -> Result<()> {
    File::open(from).into_iter().for_each(unlock);
    failpoint::point("rename a subvolume")
        .and_then(|()| fs::rename(from, to))
        .map_err(failed("rename", from))
}
