//! Copies a directory that does not change, within one file system. Unlike a mirror, the copy shares the content of
//! its files, and keeps hard links and file flags. Sockets are left out.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::File;
use std::io;

use rustix::fs::{AtFlags, IFlags, Mode, OFlags, ioctl_getflags, linkat};

use super::{entry, open};
use crate::error::{BackendError, Result};
use crate::fs::beneath::Root;
use crate::fs::scan::{self, Seen, SeenKind};
use crate::fs::{flags, reflink};

/// The flags that a file accepts at any time. Those that lock it must come last.
const LATE_FLAGS: IFlags = flags::LOCKS
    .union(IFlags::SYNC)
    .union(IFlags::NODUMP)
    .union(IFlags::NOATIME)
    .union(IFlags::DIRSYNC);
/// The inode of the empty directory that stands for a nested subvolume in a btrfs snapshot. It has no attributes.
const STUB: u64 = 2;

/// Replaces whatever `top` has at this path with a copy of `source`.
pub(crate) fn replace(source: &Root, top: &Root, path: &[u8]) -> Result<()> {
    let failed = |error| BackendError::io("replace", top.display(path), error);
    let open_target = || top.folder(path).map(|fd| Root::new(fd, top.display(path)));
    open_target().iter().for_each(scan::unlock_all);
    entry::remove(top, path).map_err(failed)?;
    entry::create_directory(top, path).map_err(failed)?;
    let target = open_target().map_err(failed)?;

    let failed =
        |seen: &Seen, error| BackendError::io("copy a file to", target.display(&seen.path), error);
    let all = scan::walk(source)?;
    let mut first_names: HashMap<u64, Vec<u8>> = HashMap::new();
    for seen in &all {
        let created = match seen.kind {
            SeenKind::Folder => entry::create_directory(&target, &seen.path),
            _ => match first_names.entry(seen.signature.ino) {
                Entry::Occupied(first) => link(&target, first.get(), &seen.path),
                Entry::Vacant(first) => {
                    first.insert(seen.path.clone());
                    create(source, &target, seen)
                }
            },
        };
        created.map_err(|error| failed(seen, error))?;
    }
    // A directory's time is set after its entries are made.
    for seen in all.iter().rev().filter(|seen| seen.signature.ino != STUB) {
        finish(source, &target, seen).map_err(|error| failed(seen, error))?;
    }
    Ok(())
}

fn link(root: &Root, existing: &[u8], new: &[u8]) -> io::Result<()> {
    let (old_parent, old_name) = entry::parent(root, existing)?;
    let (new_parent, new_name) = entry::parent(root, new)?;
    Ok(linkat(old_parent, old_name, new_parent, new_name, AtFlags::empty())?)
}

fn create(source: &Root, target: &Root, seen: &Seen) -> io::Result<()> {
    if seen.kind != SeenKind::File {
        return entry::copy_special(source, target, seen);
    }
    let mut from = open(source, &seen.path)?;
    let creation = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
    let mut to = File::from(target.file(&seen.path, creation, Mode::RUSR | Mode::WUSR)?);
    // Only an empty file accepts this flag, and files share their content only if they agree in it.
    flags::set(&to, IFlags::NOCOW, ioctl_getflags(&from)?)?;
    if !reflink::share(&from, &to) {
        io::copy(&mut from, &mut to)?;
    }
    entry::copy_metadata(&from, &seen.signature, &to)
}

fn finish(source: &Root, target: &Root, seen: &Seen) -> io::Result<()> {
    let mask = match seen.kind {
        SeenKind::File => LATE_FLAGS,
        SeenKind::Folder => {
            entry::finish_directory(source, target, seen)?;
            LATE_FLAGS | IFlags::NOCOW
        }
        _ => return Ok(()),
    };
    flags::set(open(target, &seen.path)?, mask, ioctl_getflags(open(source, &seen.path)?)?)
}
