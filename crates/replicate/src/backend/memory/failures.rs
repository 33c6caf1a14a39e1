//! Lets operations fail when a test asks for it.

use std::task::Waker;

use flocker_base::VolumeId;
use flocker_base::sync::locked;

use super::MemoryBackend;
use crate::error::{BackendError, Result};

/// The operations that a test can hold, or let fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// Taking a snapshot.
    Snapshot,
    /// Sending a stream.
    Send,
    /// Completing the receipt of a stream.
    Receive,
    /// Bringing a live folder up to date.
    Settle,
    /// Rolling back, which also makes a branch.
    Rollback,
    /// Pruning.
    Prune,
    /// Writing to see whether the disk still takes anything.
    Probe,
}

impl MemoryBackend {
    /// Lets the next so many attempts at the operation fail with a full disk; those to write to it at all
    /// with a broken one.
    pub fn fail(&self, operation: Operation, times: u32) {
        locked(&self.failures).insert(operation, times);
    }

    /// Reports a write to a live folder, as the kernel does for other backends.
    pub fn report_write(&self, volume: VolumeId) {
        let waker = locked(&self.wakers).remove(&volume);
        waker.into_iter().for_each(Waker::wake);
    }

    /// How many of the failures asked for are still to come.
    pub fn failures_left(&self, operation: Operation) -> u32 {
        locked(&self.failures).get(&operation).copied().unwrap_or(0)
    }

    pub(super) fn may(&self, operation: Operation) -> Result<()> {
        self.pass_gate(operation);
        match locked(&self.failures).get_mut(&operation) {
            Some(left) if *left > 0 => {
                *left -= 1;
                Err(BackendError::Full { action: "write", path: "memory".into() })
            }
            _ => Ok(()),
        }
    }
}
