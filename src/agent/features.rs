//! The contexts of all features, for the code that dispatches to them.

use std::ops::Deref;
use std::sync::{Arc, Mutex};

use flocker_agent::context::Context;
use flocker_agent::node::program::Programs;
use flocker_backup::context::{BackupContext, BackupState};
use flocker_floating::context::FloatingContext;
use flocker_moves::context::MoveContext;
use flocker_releases::context::ReleaseContext;
use flocker_routes::context::RouteContext;
use flocker_routes::state::Ingress;
use flocker_snapshots::context::SnapshotContext;
use flocker_transfers::context::TransferContext;

use super::platform::Platform;
use super::state::AccessState;
use super::state::usage::History;

/// It dereferences to the contexts that build on one another: those of backups, transfers, releases and
/// snapshots, and the shared [`Context`].
pub(crate) struct Features {
    backups: Arc<BackupContext>,
    pub(crate) access: AccessState,
    pub(crate) floating: Arc<FloatingContext>,
    pub(crate) moves: Arc<MoveContext>,
    pub(crate) routing: Arc<RouteContext>,
    pub(crate) usage: Mutex<History>,
}

impl Features {
    /// `ingress` must be what the context has as its routes.
    pub(crate) fn new(
        cx: Arc<Context>,
        ingress: Arc<Ingress>,
        platform: &Platform,
    ) -> std::io::Result<Arc<Self>> {
        let programs = || Programs(platform.programs.clone());
        let floating = FloatingContext::new(Arc::clone(&cx), programs());
        let moves = MoveContext::new(Arc::clone(&cx), Arc::clone(&floating));
        let routing = RouteContext::new(Arc::clone(&cx), ingress, programs());
        let state =
            Arc::new(BackupState::new(&cx.node.state_directory, platform.backup_store.clone())?);
        let access = AccessState::open(&cx.node.state_directory, cx.me, cx.clock.wall());
        let releases = ReleaseContext::new(SnapshotContext::new(cx));
        let backups = BackupContext::new(TransferContext::new(releases, state.clone()), state);
        Ok(Arc::new(Self { backups, access, floating, moves, routing, usage: Mutex::default() }))
    }

    /// The context that all features share.
    pub(crate) fn shared(&self) -> Arc<Context> {
        Arc::clone(self)
    }
}

impl Deref for Features {
    type Target = Arc<BackupContext>;

    fn deref(&self) -> &Self::Target {
        &self.backups
    }
}

impl std::fmt::Debug for Features {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.shared().fmt(f)
    }
}
