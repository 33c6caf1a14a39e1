//! File flags, as `chattr` sets them.

use std::io;
use std::os::fd::AsFd;

use rustix::fs::{IFlags, ioctl_getflags, ioctl_setflags};

/// The flags that forbid changes, even by root.
pub(crate) const LOCKS: IFlags = IFlags::IMMUTABLE.union(IFlags::APPEND);

/// Sets the flags in `mask` as they are in `wanted`, on an open file or directory.
pub(crate) fn set(file: impl AsFd, mask: IFlags, wanted: IFlags) -> io::Result<()> {
    let old = ioctl_getflags(&file)?;
    let new = old.difference(mask).union(wanted.intersection(mask));
    if new != old {
        ioctl_setflags(&file, new)?;
    }
    Ok(())
}

/// Allows changes to an open file or directory. If that fails, so does the change that follows.
pub(crate) fn unlock(file: impl AsFd) {
    if let Err(error) = set(file, LOCKS, IFlags::empty()) {
        tracing::debug!(%error, "cannot clear the immutable and append-only flags");
    }
}
