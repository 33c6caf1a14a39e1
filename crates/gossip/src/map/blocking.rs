//! Keeps a wait for the disk from holding up the other tasks of the caller's runtime.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `work` on this thread. A worker of a multi-threaded runtime first hands its tasks to another.
pub(super) fn run<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
