//! What the moves of one node share.

use std::ops::Deref;
use std::sync::{Arc, Mutex};

use flocker_agent::context::Context;
use flocker_agent::state::operations::OperationLog;
use flocker_api::MoveReport;
use flocker_floating::context::FloatingContext;

use crate::balance::BalanceState;

/// The state that only this crate uses. It dereferences to the context of the crates below.
pub struct MoveContext {
    cx: Arc<Context>,
    /// The moves that this node has started, with their progress.
    pub moves: Arc<OperationLog<MoveReport>>,
    pub balance: Mutex<BalanceState>,
    /// Addresses leave a node before its services do.
    pub floating: Arc<FloatingContext>,
}

impl MoveContext {
    pub fn new(cx: Arc<Context>, floating: Arc<FloatingContext>) -> Arc<Self> {
        Arc::new(Self { cx, moves: Arc::default(), balance: Mutex::default(), floating })
    }
}

impl Deref for MoveContext {
    type Target = Arc<Context>;

    fn deref(&self) -> &Self::Target {
        &self.cx
    }
}
