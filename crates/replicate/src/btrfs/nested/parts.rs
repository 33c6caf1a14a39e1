//! Snapshots of nested subvolumes, and the copies of their files that take their places in a volume's snapshot.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ioctl_getflags};

use super::{Captured, Nested, find};
use crate::btrfs::census::{BEYOND, Described, FIRST};
use crate::btrfs::{ioctl, subvolume};
use crate::error::{BackendError, Result};
use crate::fs::beneath::{Root, descriptor_path};
use crate::fs::mirror::clone;
use crate::fs::{flags, path};
use crate::model::Guid;

/// How many inode numbers each attempt at a copy leaves to the service. See [`Parts::copy_into`].
const GAPS: [u32; 3] = [256, 4096, 65_536];

/// A read-only snapshot of each nested subvolume, the outer ones first. They are removed with this value.
#[derive(Debug, Default)]
pub(in crate::btrfs) struct Parts(Vec<Part>);

#[derive(Debug)]
struct Part {
    of: Nested,
    snapshot: PathBuf,
    taken_in: u64,
}

impl Parts {
    /// Takes them into the directory of snapshots, where those that a crash leaves are removed as strays.
    pub(in crate::btrfs) fn take(source: &Path, snapshots: &Path) -> Result<Self> {
        let mut parts = Self::default();
        for nested in find(source)? {
            let snapshot = snapshots.join(format!("nested-{}", nested.id));
            subvolume::destroy(&snapshot)?;
            let opened = nested.open(source)?;
            subvolume::snapshot(&descriptor_path(&opened), &snapshot, true)?;
            let taken_in = subvolume::info(&snapshot)?.made_in;
            parts.0.push(Part { of: nested, snapshot, taken_in });
        }
        Ok(parts)
    }

    /// Whether they hold anything that this snapshot lacks.
    pub(in crate::btrfs) fn differ(&self, captured: &Captured, base: &Guid) -> Result<bool> {
        for part in &self.0 {
            let Some(since) = captured.transaction(Some(base), part.of.id) else { return Ok(true) };
            if subvolume::changed(&part.snapshot, since)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Notes that this snapshot has their files.
    pub(in crate::btrfs) fn captured_in(&self, snapshot: Guid) -> Captured {
        let taken_in = self.0.iter().map(|part| (part.of.id, part.taken_in)).collect();
        Captured { snapshot, taken_in }
    }

    /// Copies their files into `staged`, a writable snapshot of `source`.
    ///
    /// Both subvolumes number their new files from the same point on. A stream takes two files with the same number
    /// and the same creating transaction for one file, so the next snapshot could not be sent on top of this one.
    /// The copies therefore begin after a gap, and are made again if the service has caught up with them.
    pub(in crate::btrfs) fn copy_into(&self, staged: &Path, source: &Path) -> Result<()> {
        if self.0.is_empty() {
            return Ok(());
        }
        let failed = |error| BackendError::io("copy nested subvolumes to", staged, error);
        let top = Root::open(staged).map_err(failed)?;
        let since = subvolume::info(staged)?.made_in;
        for gap in GAPS {
            skip_inodes(&top, gap).map_err(failed)?;
            self.0.iter().try_for_each(|part| part.copy_into(&top))?;
            // This ends the transaction, so that no later file of the service is created in it.
            subvolume::flush(staged)?;
            let copies = created_after(staged, since).map_err(failed)?;
            if copies.is_disjoint(&created_after(source, since).map_err(failed)?) {
                return Ok(());
            }
        }
        let why = "its service creates files faster than they can be copied";
        Err(failed(io::Error::new(io::ErrorKind::ResourceBusy, why)))
    }
}

impl Drop for Parts {
    fn drop(&mut self) {
        for part in &self.0 {
            if let Err(error) = subvolume::destroy(&part.snapshot) {
                tracing::debug!(%error, "cannot remove the snapshot of a nested subvolume yet");
            }
        }
    }
}

impl Part {
    /// Replaces what is at its path, and leaves the directory above as it was.
    fn copy_into(&self, top: &Root) -> Result<()> {
        let at = &self.of.path;
        let failed = |error| BackendError::io("copy a nested subvolume to", top.display(at), error);
        let source = Root::open(&self.snapshot).map_err(failed)?;
        let above = path::split(at).map_or(b"".as_slice(), |(above, _)| above);
        let parent = File::from(top.folder(above).map_err(failed)?);
        let modified = parent.metadata().and_then(|parent| parent.modified()).map_err(failed)?;
        let locks = ioctl_getflags(&parent).map_err(|errno| failed(errno.into()))?;
        flags::unlock(&parent);
        clone::replace(&source, top, at)?;
        parent.set_modified(modified).map_err(failed)?;
        flags::set(&parent, flags::LOCKS, locks).map_err(failed)
    }
}

/// Each file without a name takes a number, and is gone once it is closed.
fn skip_inodes(top: &Root, count: u32) -> io::Result<()> {
    let directory = top.folder(b"")?;
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    for _ in 0..count {
        rustix::fs::openat(&directory, ".", flags, Mode::empty())?;
    }
    Ok(())
}

/// The number and the creating transaction of each file that was created after this transaction.
fn created_after(subvolume: &Path, since: u64) -> io::Result<BTreeSet<(u64, u64)>> {
    let subvolume = File::open(subvolume)?;
    let mut found = BTreeSet::new();
    let mut next = Some(FIRST);
    while let Some(first) = next.filter(|first| *first < BEYOND) {
        next = ioctl::items(&subvolume, first, since + 1, &mut |item| {
            let file = Described::read(&item).filter(|file| file.created_in > since);
            found.extend(file.map(|file| (item.object, file.created_in)));
        })?;
    }
    Ok(found)
}
