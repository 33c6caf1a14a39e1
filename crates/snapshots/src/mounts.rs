//! The snapshots that are mounted on this node, by mount point.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use flocker_agent::catalog::unmount_snapshots;
use flocker_api::{ApiError, ErrorCode};
use flocker_base::sync::locked;
use flocker_base::{Name, StoreId};
use flocker_replicate::Guid;
use flocker_replicate::tree::Mounted;

/// Most at a time: each has threads of its own.
const MAX_MOUNTS: usize = 64;

/// What is mounted here, by folder.
#[derive(Debug, Default)]
pub(crate) struct SnapshotMounts(pub(crate) Mutex<BTreeMap<PathBuf, MountEntry>>);

#[derive(Debug)]
pub(crate) struct MountEntry {
    pub(crate) volume: Name,
    pub(crate) snapshot: Guid,
    /// Nothing while it is being mounted.
    pub(crate) mounted: Option<Mounted>,
}

impl MountEntry {
    /// Whether it has to be counted: someone may have unmounted it by the system's own means.
    fn lasts(&self) -> bool {
        self.mounted.as_ref().is_none_or(|mounted| !mounted.is_over())
    }
}

impl SnapshotMounts {
    /// None yet: what an agent of this node left that is gone is taken away.
    pub(crate) fn none(me: StoreId) -> Self {
        unmount_snapshots(me);
        Self::default()
    }

    /// Takes the folder for a snapshot, for as long as it is not taken back.
    pub(crate) fn take(&self, at: &Path, volume: &Name, snapshot: Guid) -> Result<(), ApiError> {
        let mut shown = locked(&self.0);
        shown.retain(|_, it| it.lasts());
        if shown.contains_key(at) {
            let text = format!("a snapshot is already mounted at {}", at.display());
            return Err(ApiError::new(ErrorCode::Usage, text).hint("choose another directory"));
        }
        if shown.len() >= MAX_MOUNTS {
            let text = format!("{MAX_MOUNTS} snapshots are already mounted on this node");
            return Err(ApiError::new(ErrorCode::Busy, text)
                .hint("unmount one: flocker snapshot unmount DIR; 'findmnt -t fuse' lists them"));
        }
        shown.insert(at.to_owned(), MountEntry { volume: volume.clone(), snapshot, mounted: None });
        Ok(())
    }

    /// An error if the snapshot is mounted here, so that it must not go.
    pub(crate) fn check_unused(&self, snapshot: Guid) -> Result<(), ApiError> {
        let mut shown = locked(&self.0);
        shown.retain(|_, it| it.lasts());
        match shown.iter().find(|(_, it)| it.snapshot == snapshot) {
            None => Ok(()),
            Some((at, _)) => {
                let at = at.display();
                Err(ApiError::new(ErrorCode::Busy, format!("it is mounted at {at}"))
                    .hint(format!("unmount it first: flocker snapshot unmount {at}")))
            }
        }
    }
}
