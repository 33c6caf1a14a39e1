//! The files of a volume while it is imported into. All calls block.
//!
//! ```text
//!   .flocker-incomplete              while this exists, no service starts on the volume
//!   .flocker-filling-import/content  what is going to replace the volume's files, or a member
//! ```

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use flocker_base::{Name, WallTime, durable};
use flocker_engine::layout;
use flocker_replicate::transfer::{Scanner, unpack};

pub const INCOMPLETE: &str = ".flocker-incomplete";
/// With this prefix, the engine takes a volume that has nothing else for a new one.
pub const STAGING: &str = ".flocker-filling-import";
/// Where a replacement is unpacked, relative to the volume.
pub const CONTENT: &str = ".flocker-filling-import/content";

pub fn is_incomplete(root: &Path) -> bool {
    root.join(INCOMPLETE).symlink_metadata().is_ok()
}

fn names(directory: &Path) -> io::Result<Vec<OsString>> {
    fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name())).collect()
}

/// Whether this is anything but an empty directory.
fn has_content(path: &Path) -> io::Result<bool> {
    match path.symlink_metadata() {
        Ok(found) => Ok(!found.is_dir() || fs::read_dir(path)?.next().is_some()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Whether a volume, or one of its members, has files. Those of an unfinished import do not count.
pub fn has_data(root: &Path, member: Option<&Name>) -> io::Result<bool> {
    if is_incomplete(root) {
        return Ok(false);
    }
    let is_group = layout::is_group(root);
    if let Some(member) = member.filter(|_| is_group) {
        return has_content(&root.join(member.as_str()));
    }
    for name in names(root)?.iter().filter(|name| *name != STAGING && *name != ".flocker-group") {
        if !is_group || has_content(&root.join(name))? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn remove(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => fs::remove_dir_all(path),
        Ok(_) => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}

fn mark(root: &Path) -> io::Result<()> {
    durable::write_plain(&root.join(INCOMPLETE), b"", 0o600).map_err(io::Error::other)
}

/// Runs a change that must not show in the directory's modification time, and syncs the file system.
fn keeping_time(
    root: &Path,
    like: &Path,
    change: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let modified = like.metadata()?.modified()?;
    change()?;
    let root = File::open(root)?;
    root.set_modified(modified)?;
    Ok(rustix::fs::syncfs(root)?)
}

/// Removes everything from a volume that has no data. The marker goes last.
pub fn clear(root: &Path) -> io::Result<()> {
    for name in names(root)?.iter().filter(|name| *name != INCOMPLETE) {
        remove(&root.join(name))?;
    }
    remove(&root.join(INCOMPLETE))
}

/// Prepares a volume that has no data for being written in place.
pub fn begin_fill(root: &Path, is_group: bool, root_member: Option<&Name>) -> io::Result<()> {
    clear(root)?;
    if is_group {
        layout::make_group(root, root_member)?;
    }
    mark(root)
}

pub fn finish_fill(root: &Path) -> io::Result<()> {
    keeping_time(root, root, || remove(&root.join(INCOMPLETE)))
}

/// Creates [`CONTENT`] with the owner and mode of what it replaces, which an archive need not state.
pub fn begin_replacement(root: &Path, member: Option<&Name>) -> io::Result<()> {
    discard_replacement(root)?;
    let content = root.join(CONTENT);
    fs::create_dir_all(&content)?;
    let replaced = member.map_or_else(|| root.to_owned(), |member| root.join(member.as_str()));
    let Some(like) = replaced.symlink_metadata().ok().filter(fs::Metadata::is_dir) else {
        return fs::set_permissions(content, std::os::unix::fs::PermissionsExt::from_mode(0o755));
    };
    std::os::unix::fs::chown(&content, Some(like.uid()), Some(like.gid()))?;
    fs::set_permissions(content, like.permissions())
}

/// Makes a file or directory below [`STAGING`] the replacement.
pub fn set_replacement(root: &Path, content: &Path) -> io::Result<()> {
    fs::remove_dir(root.join(CONTENT))?;
    fs::rename(content, root.join(CONTENT))
}

pub fn discard_replacement(root: &Path) -> io::Result<()> {
    remove(&root.join(STAGING))
}

/// Why the staged files cannot take the place of a whole volume, if they cannot.
pub fn misfit(root: &Path) -> Option<&'static str> {
    let content = root.join(CONTENT);
    if !content.is_dir() {
        Some("the source is a single file")
    } else if layout::is_group(root) == layout::is_group(&content) {
        None
    } else if layout::is_group(root) {
        Some("it is a group of volumes, and the source is not")
    } else {
        has_data(root, None)
            .unwrap_or(true)
            .then_some("the source is a group of volumes, and it is not")
    }
}

/// What takes the place of a member. A single file arrives in a directory, and nothing else can replace one.
pub fn replacement(root: &Path, member: &Name) -> io::Result<Option<PathBuf>> {
    let is_file = |path: &Path| path.symlink_metadata().is_ok_and(|found| found.is_file());
    let content = root.join(CONTENT);
    if !is_file(&root.join(member.as_str())) || is_file(&content) {
        return Ok(Some(content));
    }
    Ok(match &names(&content)?[..] {
        [only] => Some(content.join(only)).filter(|path| is_file(path)),
        _ => None,
    })
}

/// Puts the staged files in place, and removes those that they replace.
pub fn replace(root: &Path, member: Option<&Name>) -> io::Result<()> {
    let content = member.map(|member| replacement(root, member)).transpose()?.flatten();
    let content = content.unwrap_or_else(|| root.join(CONTENT));
    let replaced = root.join(STAGING).join("replaced");
    let is_ours = |name: &OsStr| name == STAGING || name == INCOMPLETE;
    keeping_time(root, if member.is_some() { root } else { &content }, || {
        rustix::fs::syncfs(File::open(root)?)?;
        fs::create_dir(&replaced)?;
        mark(root)?;
        for name in names(root)?.iter().filter(|name| !is_ours(name)) {
            if member.is_none_or(|member| name == member.as_str()) {
                fs::rename(root.join(name), replaced.join(name))?;
            }
        }
        match member {
            Some(member) => fs::rename(&content, root.join(member.as_str()))?,
            None => {
                for name in names(&content)? {
                    let (from, to) = (content.join(&name), root.join(&name));
                    if is_ours(&name) { remove(&from) } else { fs::rename(from, to) }?;
                }
                copy_metadata(&content, root).map_err(io::Error::other)?;
            }
        }
        discard_replacement(root)?;
        rustix::fs::syncfs(File::open(root)?)?;
        remove(&root.join(INCOMPLETE))
    })
}

/// Gives a directory the owner, mode and attributes of an empty one.
fn copy_metadata(from: &Path, to: &Path) -> Result<(), flocker_replicate::transfer::TransferError> {
    let mut stream = Vec::new();
    Scanner::new(from.to_owned()).send(&mut stream, WallTime::default(), true)?;
    unpack(&mut stream.as_slice(), to, "", &mut |_| Ok(())).map(drop)
}
