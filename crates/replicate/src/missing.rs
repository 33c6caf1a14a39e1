//! Stands in for a pool that is gone, so that its node can still vote, forward requests and say what is wrong.
//!
//! It lists no volumes, but never says that a volume does not exist: the pool may come back.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use flocker_base::{Epoch, Head, VolumeId, WallTime};

use crate::backend::Backend;
use crate::backend::history::Destination;
use crate::error::{BackendError, Result};
use crate::file_tree::Tree;
use crate::fs::remains::lost;
use crate::hooks::Quiesce;
use crate::model::{Ancestor, BranchInfo, Destroy, Guid, Keep, SnapshotInfo, StreamHeader, Usage};
use crate::retention::Retention;

/// A backend whose every operation fails.
#[derive(Debug)]
pub struct MissingBackend {
    name: &'static str,
    place: PathBuf,
}

impl MissingBackend {
    /// For the backend of this name, which was at this place.
    #[must_use]
    pub const fn new(name: &'static str, place: PathBuf) -> Self {
        Self { name, place }
    }
}

/// Implements each of these methods by failing.
macro_rules! fail {
    ($(fn $method:ident($($argument:ty),*) -> $output:ty;)*) => {$(
        fn $method(&self, $(_: $argument),*) -> Result<$output> {
            Err(BackendError::io("use", &self.place, io::Error::other("the pool is missing")))
        }
    )*};
}

impl Backend for MissingBackend {
    fn name(&self) -> &'static str {
        self.name
    }

    fn volumes(&self) -> Result<Vec<VolumeId>> {
        Ok(Vec::new())
    }

    fn check_presence(&self, _volume: VolumeId) -> Result<Option<Head>> {
        Err(lost(&self.place, "it is missing"))
    }

    fail! {
        fn create(VolumeId) -> ();
        fn exists(VolumeId) -> bool;
        fn snapshot(VolumeId, Epoch, WallTime, Guid, &dyn Quiesce) -> Option<SnapshotInfo>;
        fn list(VolumeId) -> Vec<SnapshotInfo>;
        fn lineage(VolumeId) -> Vec<Ancestor>;
        fn plan(VolumeId, Option<Guid>, Guid) -> StreamHeader;
        fn send(&StreamHeader, u64, &mut dyn Write) -> ();
        fn partial(VolumeId) -> Option<StreamHeader>;
        fn received(&StreamHeader) -> u64;
        fn receive(&StreamHeader, u64, &mut dyn Read) -> SnapshotInfo;
        fn plan_history(VolumeId, &[Guid], Guid) -> StreamHeader;
        fn receive_history(&StreamHeader, &Destination, &mut dyn Read) -> ();
        fn settle(VolumeId) -> ();
        fn promote(VolumeId) -> PathBuf;
        fn live(VolumeId) -> Option<PathBuf>;
        fn demote(VolumeId, &Keep) -> Option<BranchInfo>;
        fn branch(VolumeId, &Keep) -> Option<BranchInfo>;
        fn branches(VolumeId) -> Vec<BranchInfo>;
        fn drop_branch(VolumeId, &str) -> ();
        fn rollback(VolumeId, Guid, Guid, &Keep) -> SnapshotInfo;
        fn clone_volume(VolumeId, Guid, VolumeId, WallTime, Guid) -> SnapshotInfo;
        fn export(VolumeId, Guid, &Path) -> ();
        fn open(VolumeId, Guid) -> Box<dyn Tree>;
        fn prune(VolumeId, &Retention) -> usize;
        fn destroy(VolumeId, &Destroy) -> ();
        fn usage(VolumeId) -> Usage;
        fn limit(VolumeId, Option<u64>) -> ();
        fn reset_lost_live(VolumeId, &Keep) -> ();
        fn probe() -> ();
    }
}
