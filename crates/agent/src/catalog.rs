//! Read-only access to snapshots anywhere in the mesh: which exist, which one a name refers to, and
//! what they contain.

use flocker_base::StoreId;
use flocker_replicate::tree;

pub mod browse;
pub mod grouped;
pub mod inventory;
pub mod selector;

/// Unmounts all snapshots that this node has mounted, even in an earlier run, without waiting for readers. Blocks.
pub fn unmount_snapshots(me: StoreId) {
    match tree::sweep(&me.to_string()) {
        Ok(at) if at.is_empty() => {}
        Ok(at) => tracing::info!(?at, "unmounted leftover snapshots"),
        Err(error) => tracing::warn!(%error, "cannot unmount a leftover snapshot"),
    }
}
