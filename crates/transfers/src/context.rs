//! What both ends of a transfer need on one node.

use std::ops::Deref;
use std::sync::Arc;

use async_trait::async_trait;
use flocker_protocol::backup::{BackupCommand, BackupRequest};
use flocker_protocol::link::Link;
use flocker_protocol::reply::Outcome;
use flocker_releases::context::ReleaseContext;
use flocker_snapshots::import::Session;

use crate::Coordinator;

/// The state that only this crate uses. It dereferences to the context of the crates below.
pub struct TransferContext {
    cx: Arc<ReleaseContext>,
    pub backups: Arc<dyn BackupHandler>,
}

impl TransferContext {
    pub fn new(cx: Arc<ReleaseContext>, backups: Arc<dyn BackupHandler>) -> Arc<Self> {
        Arc::new(Self { cx, backups })
    }
}

impl Deref for TransferContext {
    type Target = Arc<ReleaseContext>;

    fn deref(&self) -> &Self::Target {
        &self.cx
    }
}

/// Serves the messages of `flocker backup`, which travel on the same links.
#[async_trait]
pub trait BackupHandler: Send + Sync {
    /// Carries out a request of the command line.
    async fn coordinate(
        self: Arc<Self>,
        coordinator: &mut Coordinator,
        request: BackupRequest,
    ) -> Outcome;

    /// Runs a command of a coordinator. A restore writes into the link's open `import`.
    async fn run(
        self: Arc<Self>,
        cx: &Arc<TransferContext>,
        link: &mut Link,
        import: Option<&mut Session>,
        command: BackupCommand,
    ) -> Outcome;
}
