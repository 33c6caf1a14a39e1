//! Repeats a layer's changes in a standby container. Its overlay is mounted already, so the layer cannot become its
//! upper directory.
//!
//! Only what is quick and plain is repeated. After an error the container must be discarded: an ordinary start then
//! gets the layer itself. No program may run in the container meanwhile, and nothing is written to its mounts.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, llistxattr, utimensat};

use super::{Layer, Size, unless_gone, walk};

/// Copying more would take longer than an ordinary start.
const LIMIT: Size = Size { bytes: 32 << 20, entries: 2000 };
/// Marks a directory that replaces the image's, and is not merged with it.
const OPAQUE: &[u8] = b"trusted.overlay.opaque";

/// `root` is the container's root directory, and `mount_points` are the absolute paths of its mounts. Blocks.
pub(crate) fn replay(
    layer: &Layer,
    root: &Path,
    mount_points: &BTreeSet<PathBuf>,
) -> io::Result<()> {
    let from = layer.path();
    let mounts = mount_points.iter().filter_map(|path| path.strip_prefix("/").ok());
    let mounts: Vec<&Path> = mounts.filter(|path| *path != Path::new("")).collect();
    if layer.survey(LIMIT)?.size.exceeds(LIMIT) {
        return Err(io::Error::other("it is too large"));
    }
    let mut directories = vec![(root.join("."), from.metadata()?)];
    walk(&from, &mut |path, metadata| {
        if mounts.iter().any(|mount| path.starts_with(mount)) {
            return Ok(true);
        }
        let source = from.join(path);
        let target = root.join(path);
        let present = unless_gone(target.symlink_metadata())?;
        let is_opaque = is_opaque(&source)?;
        let is_merged =
            metadata.is_dir() && !is_opaque && present.as_ref().is_some_and(Metadata::is_dir);
        if !is_merged {
            if mounts.iter().any(|mount| mount.starts_with(path)) {
                return Err(io::Error::other("it replaces a directory that has a mount"));
            }
            match present {
                Some(present) if present.is_dir() => fs::remove_dir_all(&target)?,
                Some(_) => fs::remove_file(&target)?,
                None => {}
            }
            create(&source, &target, metadata)?;
        }
        directories.extend(metadata.is_dir().then(|| (target, metadata.clone())));
        Ok(true)
    })?;
    // Creating an entry changes its directory's time.
    directories.iter().try_for_each(|(target, metadata)| set_metadata(target, metadata))
}

/// Fails for an entry with any other attribute that a transfer keeps.
fn is_opaque(path: &Path) -> io::Result<bool> {
    let mut names = [0; 1024];
    let length = llistxattr(path, &mut names[..])?;
    let mut is_opaque = false;
    for name in names[..length].split(|byte| *byte == 0) {
        match name {
            OPAQUE => is_opaque = true,
            b"" | b"security.selinux" => {}
            _ => return Err(io::Error::other("it has extended attributes")),
        }
    }
    Ok(is_opaque)
}

fn create(source: &Path, target: &Path, metadata: &Metadata) -> io::Result<()> {
    if metadata.is_dir() {
        return fs::create_dir(target);
    }
    let is_whiteout = metadata.file_type().is_char_device() && metadata.rdev() == 0;
    if is_whiteout {
        return Ok(());
    }
    if metadata.is_symlink() {
        symlink(fs::read_link(source)?, target)?;
    } else if metadata.is_file() && metadata.nlink() == 1 && metadata.len() <= LIMIT.bytes {
        io::copy(&mut File::open(source)?, &mut File::create_new(target)?)?;
    } else {
        return Err(io::Error::other("it has a hard link, a sparse file or a special file"));
    }
    set_metadata(target, metadata)
}

/// The owner comes first, because changing it clears set-id bits.
fn set_metadata(target: &Path, metadata: &Metadata) -> io::Result<()> {
    lchown(target, Some(metadata.uid()), Some(metadata.gid()))?;
    if !metadata.is_symlink() {
        fs::set_permissions(target, metadata.permissions())?;
    }
    let modified = Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() };
    let times = Timestamps { last_access: modified, last_modification: modified };
    Ok(utimensat(CWD, target, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
