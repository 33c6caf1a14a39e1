//! Holds the backend at an operation, so that a test can act at exactly that step.

use flocker_base::sync::locked;
use tokio::sync::{mpsc, oneshot};

use super::{MemoryBackend, Operation};

/// An operation that has not begun. It goes on when this is dropped.
#[derive(Debug)]
pub struct Held {
    _release: oneshot::Sender<()>,
}

impl MemoryBackend {
    /// Holds each attempt at the operation, until the receiver is dropped.
    pub fn hold(&self, operation: Operation) -> mpsc::Receiver<Held> {
        let (gate, attempts) = mpsc::channel(1);
        locked(&self.gates).insert(operation, gate);
        attempts
    }

    pub(super) fn pass_gate(&self, operation: Operation) {
        let gate = locked(&self.gates).get(&operation).cloned();
        let Some(gate) = gate.filter(|gate| !gate.is_closed()) else { return };
        let (release, released) = oneshot::channel();
        if gate.blocking_send(Held { _release: release }).is_ok() {
            released.blocking_recv().ok();
        }
    }
}
