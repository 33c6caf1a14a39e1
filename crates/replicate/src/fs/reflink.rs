//! Copy-on-write file clones (`FICLONE`) on btrfs, XFS and some other file systems. Elsewhere the
//! caller copies.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{CWD, Mode, OFlags, openat};

/// Makes an empty file the same as another, at once and without room of its own. `false` if that cannot
/// be done here; the file is empty then.
pub(crate) fn share(from: impl AsFd, to: impl AsFd) -> bool {
    rustix::fs::ioctl_ficlone(&to, &from).is_ok()
}

/// A file of no name in this folder that is the same as this one; `None` where there are none such.
pub(crate) fn aside(from: impl AsFd, folder: &Path) -> Option<File> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let to = File::from(openat(CWD, folder, flags, Mode::RUSR | Mode::WUSR).ok()?);
    share(from, &to).then_some(to)
}
