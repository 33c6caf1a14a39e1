//! Shows a snapshot to restic at a fixed path: by a bind mount if the backend has a directory for it,
//! and otherwise through FUSE.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use flocker_base::VolumeId;
use flocker_replicate::{BackendError, Guid, Mounted, Tree};
use rustix::mount::{UnmountFlags, mount_bind, unmount};

use crate::context::BackupContext;
use crate::layout::DATA;

pub(crate) fn parent(cx: &BackupContext) -> PathBuf {
    cx.backups.directory.join("source")
}

/// Removes what is mounted there, also by an agent that has crashed.
pub(crate) fn detach(parent: &Path) {
    while unmount(parent.join(DATA), UnmountFlags::DETACH).is_ok() {}
}

/// Runs `work` while the snapshot is mounted. Blocks.
pub(crate) fn while_mounted(
    cx: &BackupContext,
    (volume, snapshot): (VolumeId, Guid),
    tree: &dyn Tree,
    work: impl FnOnce(),
) -> Result<(), BackendError> {
    let (parent, backend) = (parent(cx), Arc::clone(&cx.backend));
    let at = parent.join(DATA);
    if cx.backups.store.is_some() {
        // A simulation cannot mount anything.
        drop(std::fs::remove_dir_all(&at));
        return backend.export(volume, snapshot, &at).map(|()| work());
    }
    let is_bound = tree.directory().is_some_and(|directory| mount_bind(directory, &at).is_ok());
    let open = Box::new(move || backend.open(volume, snapshot));
    let fuse =
        (!is_bound).then(|| Mounted::new(open, &at, &cx.me.to_string(), "backup")).transpose()?;
    work();
    if let Some(Err(error)) = fuse.map(Mounted::unmount) {
        tracing::warn!(%error, "cannot unmount a snapshot after its backup");
    }
    detach(&parent);
    Ok(())
}
