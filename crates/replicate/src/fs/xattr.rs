//! Reads and sets extended attributes, including access control lists.
//!
//! Attributes that belong to a machine's own policy (SELinux, integrity measurement) are never read
//! or set.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use rustix::fs::{
    XattrFlags, fgetxattr, flistxattr, flistxattr_query, fremovexattr, fsetxattr, lgetxattr,
    llistxattr, lremovexattr, lsetxattr,
};
use rustix::io::Errno;

/// Largest value, and largest list of names: what the kernel takes.
const VALUE_MAX: usize = 64 * 1024;
/// Most bytes of all attributes of one file.
const ALL_MAX: usize = 1024 * 1024;
/// Longest name.
const NAME_MAX: usize = 255;

/// The attributes that hold access control lists: a file's own, and the one that a folder passes on to what is made in it.
pub(crate) const LISTS: [&[u8]; 2] = [b"system.posix_acl_access", b"system.posix_acl_default"];

/// An attribute that was not there, or can't be, is as good as removed.
pub(crate) fn removed(outcome: rustix::io::Result<()>) -> rustix::io::Result<()> {
    outcome
        .or_else(|error| matches!(error, Errno::NODATA | Errno::NOTSUP).then_some(()).ok_or(error))
}

pub(crate) fn is_kept(name: &[u8]) -> bool {
    name.starts_with(b"user.") || is_privileged(name) || LISTS.contains(&name)
}

/// Whether only root may set it.
fn is_privileged(name: &[u8]) -> bool {
    name.starts_with(b"trusted.") || name == b"security.capability"
}

/// The attributes of an open file or folder, in the order of their names.
pub(crate) fn read(file: impl AsFd) -> io::Result<Vec<Attribute>> {
    match flistxattr_query(&file) {
        Ok(0) | Err(Errno::NOTSUP) => return Ok(Vec::new()),
        Ok(_) => {}
        Err(error) => return Err(error.into()),
    }
    let mut names = vec![0; VALUE_MAX];
    let len = flistxattr(&file, names.as_mut_slice())?;
    values(&names[..len], |name, value| fgetxattr(&file, name, value))
}

/// The path of a name in an open directory. A special file cannot be opened for its attributes.
fn path_at(folder: &OwnedFd, name: &[u8]) -> Vec<u8> {
    [format!("/proc/self/fd/{}/", folder.as_raw_fd()).as_bytes(), name].concat()
}

/// The attributes of a name in a directory. A symbolic link is not followed.
pub(crate) fn read_at(folder: &OwnedFd, name: &[u8]) -> io::Result<Vec<Attribute>> {
    if cfg!(target_os = "macos") {
        // It has no /proc, and its special files have no attributes.
        return Ok(Vec::new());
    }
    let (path, mut names) = (path_at(folder, name), vec![0; VALUE_MAX]);
    match llistxattr(path.as_slice(), names.as_mut_slice()) {
        Err(Errno::NOTSUP) => Ok(Vec::new()),
        len => values(&names[..len?], |name, value| lgetxattr(path.as_slice(), name, value)),
    }
}

/// Sets the attributes of a new special file. Returns whether all could be set.
pub(crate) fn init_at(folder: &OwnedFd, name: &[u8], wanted: &[Attribute]) -> io::Result<bool> {
    let path = path_at(folder, name);
    // It may have inherited a list from its directory.
    removed(lremovexattr(path.as_slice(), LISTS[0]))?;
    let mut whole = true;
    for (name, value) in wanted {
        match lsetxattr(path.as_slice(), name.as_slice(), value, XattrFlags::empty()) {
            Err(Errno::NOTSUP | Errno::PERM | Errno::ACCESS) => whole = false,
            other => other?,
        }
    }
    Ok(whole)
}

/// Reads the attributes with these names, each of which ends in a zero byte.
fn values(
    names: &[u8],
    get: impl Fn(&[u8], &mut [u8]) -> rustix::io::Result<usize>,
) -> io::Result<Vec<Attribute>> {
    let mut all = Vec::new();
    for name in names.split(|byte| *byte == 0).filter(|name| is_kept(name)) {
        let mut value = vec![0; VALUE_MAX];
        match get(name, value.as_mut_slice()) {
            Ok(len) => value.truncate(len),
            // It was removed meanwhile.
            Err(Errno::NODATA) => continue,
            Err(error) => return Err(error.into()),
        }
        all.push((name.to_vec(), value));
    }
    all.sort_unstable();
    check(&all).map_err(io::Error::other)?;
    Ok(all)
}

/// Gives an open file or folder just these attributes, as far as this process and the file system
/// may. Answers whether all of them are there.
pub(crate) fn write(file: impl AsFd, wanted: &[Attribute], superuser: bool) -> io::Result<bool> {
    let known = read(&file)?;
    let may = |name: &[u8]| superuser || !is_privileged(name);
    let mut whole = true;
    for (name, _) in known.iter().filter(|(name, _)| may(name)) {
        if !wanted.iter().any(|(other, _)| other == name) {
            fremovexattr(&file, name.as_slice())?;
        }
    }
    for attribute in wanted.iter().filter(|attribute| !known.contains(attribute)) {
        let (name, value) = attribute;
        if !may(name) {
            whole = false;
            continue;
        }
        match fsetxattr(&file, name.as_slice(), value, XattrFlags::empty()) {
            Ok(()) => {}
            Err(Errno::NOTSUP | Errno::PERM) => whole = false,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(whole)
}

/// Checks what a stream says.
pub(crate) fn check(all: &[Attribute]) -> Result<(), &'static str> {
    if !all.is_sorted_by(|(a, _), (b, _)| a < b) {
        return Err("attributes are out of order");
    }
    if all.iter().any(|(name, _)| name.len() > NAME_MAX || name.contains(&0) || !is_kept(name)) {
        return Err("an attribute has an unsupported name");
    }
    if all.iter().any(|(_, value)| value.len() > VALUE_MAX) || weight(all) > ALL_MAX {
        return Err("a file's attributes are larger than the limit");
    }
    Ok(())
}

/// How many bytes they take.
pub(crate) fn weight(all: &[Attribute]) -> usize {
    all.iter().map(|(name, value)| name.len() + value.len() + 4).sum()
}

/// An extended attribute: its name and its value.
pub type Attribute = (Vec<u8>, Vec<u8>);
