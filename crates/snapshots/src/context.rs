//! What the snapshot operations of one node share.

use std::ops::Deref;
use std::sync::Arc;

use flocker_agent::context::Context;
use flocker_agent::state::operations::OperationLog;
use flocker_api::VolumeChanged;

use crate::mounts::SnapshotMounts;

/// The state that only this crate uses. It dereferences to the context of the crates below.
pub struct SnapshotContext {
    cx: Arc<Context>,
    /// The operations that this node has started, with their progress.
    pub snapshot_operations: Arc<OperationLog<VolumeChanged>>,
    pub(crate) snapshot_mounts: SnapshotMounts,
}

impl SnapshotContext {
    pub fn new(cx: Arc<Context>) -> Arc<Self> {
        let snapshot_mounts = SnapshotMounts::none(cx.me);
        Arc::new(Self { cx, snapshot_operations: Arc::default(), snapshot_mounts })
    }
}

impl Deref for SnapshotContext {
    type Target = Arc<Context>;

    fn deref(&self) -> &Self::Target {
        &self.cx
    }
}
