//! What the deployments and restore points of one node share.

use std::ops::Deref;
use std::sync::Arc;

use flocker_snapshots::context::SnapshotContext;

use crate::deployment::fetches::Fetches;
use crate::restore_point::local::PointState;

/// The state that only this crate uses. It dereferences to the context of the crates below.
pub struct ReleaseContext {
    cx: Arc<SnapshotContext>,
    pub fetches: Arc<Fetches>,
    pub restore_points: PointState,
}

impl ReleaseContext {
    pub fn new(cx: Arc<SnapshotContext>) -> Arc<Self> {
        Arc::new(Self { cx, fetches: Arc::default(), restore_points: PointState::default() })
    }
}

impl Deref for ReleaseContext {
    type Target = Arc<SnapshotContext>;

    fn deref(&self) -> &Self::Target {
        &self.cx
    }
}
