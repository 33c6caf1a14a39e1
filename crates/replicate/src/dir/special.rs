//! The hard links and extended attributes of symbolic links, FIFOs and devices.
//!
//! Every name of such a file has a complete entry. A further name also has a private attribute
//! with the path of the first. Release 0.1 rejects these entries if they have any attribute, so they
//! are recorded only after [`crate::Backend::enable_current_format`].

use std::io;
use std::os::fd::OwnedFd;

use super::capture::Cached;
use super::tree::{Entry, Kind};
use crate::fs::beneath::Root;
use crate::fs::path::split;
use crate::fs::xattr::{self, Attribute};

/// The private attribute. It is never set on a file.
const LINK: &[u8] = b"trusted.flocker.link";

pub(super) const fn is_special(kind: &Kind) -> bool {
    matches!(kind, Kind::Symlink(_) | Kind::Fifo | Kind::Device { .. })
}

/// Reads the attributes of a special file without opening it.
pub(super) fn read_attributes(root: &Root, path: &[u8]) -> io::Result<Vec<Attribute>> {
    let (parent, name) = split(path).unwrap_or((b"", b"."));
    let mut attributes = xattr::read_at(&root.folder(parent)?, name)?;
    attributes.retain(|(name, _)| name != LINK);
    Ok(attributes)
}

/// Sets the attributes of a new special file. Returns whether all could be set.
pub(super) fn write_attributes(folder: &OwnedFd, name: &[u8], entry: &Entry) -> io::Result<bool> {
    let mut wanted = entry.attributes.clone();
    wanted.retain(|(name, _)| name != LINK);
    xattr::init_at(folder, name, &wanted)
}

/// The first name of the file, if this entry is a further one.
pub(super) fn first_name(entry: &Entry) -> Option<&[u8]> {
    let link = entry.attributes.iter().find(|(name, _)| name == LINK);
    link.filter(|_| is_special(&entry.kind)).map(|(_, path)| path.as_slice())
}

/// Marks the further names of special files, and only those.
pub(super) fn mark_links(all: &mut [Cached]) {
    let mut firsts = std::collections::HashMap::new();
    for Cached { entry, signature, .. } in all.iter_mut().filter(|it| is_special(&it.entry.kind)) {
        entry.attributes.retain(|(name, _)| name != LINK);
        if signature.links < 2 {
            continue;
        }
        let first = firsts.entry((signature.dev, signature.ino)).or_insert_with(|| entry.clone());
        if first.path != entry.path {
            // All names agree, so a change to one makes the receiver recreate all.
            *entry = Entry { path: std::mem::take(&mut entry.path), ..first.clone() };
            entry.attributes.push((LINK.to_vec(), first.path.clone()));
            entry.attributes.sort_unstable();
        }
    }
}
