//! What the backups of one node share.

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use flocker_protocol::backup::{BackupCommand, BackupRequest};
use flocker_protocol::link::Link;
use flocker_protocol::reply::Outcome;
use flocker_restic::BackupStore;
use flocker_snapshots::import::Session;
use flocker_transfers::context::{BackupHandler, TransferContext};
use tokio::sync::Mutex;

use crate::endpoint;
use crate::requests::Coordinator;

/// The state that only this crate uses. It dereferences to the context of the crates below.
pub struct BackupContext {
    cx: Arc<TransferContext>,
    pub backups: Arc<BackupState>,
}

impl BackupContext {
    pub fn new(cx: Arc<TransferContext>, backups: Arc<BackupState>) -> Arc<Self> {
        Arc::new(Self { cx, backups })
    }
}

impl Deref for BackupContext {
    type Target = Arc<TransferContext>;

    fn deref(&self) -> &Self::Target {
        &self.cx
    }
}

/// A node writes to one volume's repository at a time. The definitions do not wait for that.
pub struct BackupState {
    pub directory: PathBuf,
    pub store: Option<Arc<dyn BackupStore>>,
    turns: [Mutex<()>; 2],
    /// Held while a snapshot is mounted, which outlasts a cancelled job.
    pub mount: Mutex<()>,
}

impl BackupState {
    pub fn new(state_dir: &Path, store: Option<Arc<dyn BackupStore>>) -> std::io::Result<Self> {
        Ok(Self {
            directory: std::path::absolute(state_dir)?.join("backup"),
            store,
            turns: Default::default(),
            mount: Mutex::default(),
        })
    }

    pub(crate) fn turn(&self, is_volume: bool) -> &Mutex<()> {
        &self.turns[usize::from(is_volume)]
    }
}

#[async_trait]
impl BackupHandler for BackupState {
    async fn coordinate(
        self: Arc<Self>,
        transfer: &mut flocker_transfers::Coordinator,
        request: BackupRequest,
    ) -> Outcome {
        let cx = BackupContext::new(Arc::clone(&transfer.cx), self);
        Coordinator::new(cx, transfer).backup(request).await
    }

    async fn run(
        self: Arc<Self>,
        cx: &Arc<TransferContext>,
        link: &mut Link,
        import: Option<&mut Session>,
        command: BackupCommand,
    ) -> Outcome {
        endpoint::run(&BackupContext::new(Arc::clone(cx), self), link, import, command).await
    }
}
