//! Tracks whether this node has been removed from the cluster, and filters removed nodes out of the
//! member list.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use flocker_base::StoreId;
use flocker_base::sync::locked;
use flocker_gossip::map::{Map, MapView};
use flocker_gossip::membership::View;
use flocker_records::nodes::is_removed;
use tokio::sync::{Notify, watch};

/// The peers that refused this node as removed. A clone is the same.
#[derive(Clone, Debug, Default)]
pub struct Refused {
    by: Arc<Mutex<BTreeSet<StoreId>>>,
    pub heard: Arc<Notify>,
}

impl Refused {
    /// A peer has refused this node.
    pub(crate) fn hear(&self, by: StoreId) {
        if locked(&self.by).insert(by) {
            tracing::error!(
                peer = %by,
                "a peer refused this node: it was removed from the cluster; move its state \
                 directory away and join as a new node"
            );
            self.heard.notify_one();
        }
    }

    /// A member that has refused this node. One is enough, because a removal is never undone. A node
    /// that was removed itself does not count: it must not be able to stop the cluster.
    pub fn by_member(&self, is_member: impl Fn(StoreId) -> bool) -> Option<StoreId> {
        locked(&self.by).iter().copied().find(|peer| is_member(*peer))
    }
}

/// Whether this node was removed.
#[derive(Debug, Default)]
pub struct RemovedFlag {
    is_set: AtomicBool,
    pub erasure: watch::Sender<Erasure>,
}

/// How far a removed node has come in erasing the cluster's keys, secrets and variables.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Erasure {
    #[default]
    Pending,
    /// The keys are erased and the services stopped. A new process does the rest.
    NeedsRestart,
    Failed(String),
    Done,
}

impl RemovedFlag {
    pub fn set(&self) {
        self.is_set.store(true, Ordering::Release);
    }

    pub fn is_set(&self) -> bool {
        self.is_set.load(Ordering::Acquire)
    }

    /// Waits until the erasure needs a new process. Cancel safe.
    pub async fn until_restart(&self) {
        let mut erasure = self.erasure.subscribe();
        erasure.wait_for(|erasure| *erasure == Erasure::NeedsRestart).await.ok();
    }
}

/// The members without those that were removed, as both change.
pub(crate) fn without_removed(
    me: StoreId,
    members: watch::Receiver<Arc<View>>,
    map: &Map,
) -> (watch::Receiver<Arc<View>>, impl Future<Output = anyhow::Result<()>> + use<>) {
    let mut removals = map.watch();
    let mut members = members;
    let first = filtered(me, &members.borrow_and_update(), &removals.borrow_and_update());
    let (shown, seen) = watch::channel(first);
    let follow = async move {
        loop {
            tokio::select! {
                // Membership or the map has ended, and with it the control plane.
                changed = members.changed() => if changed.is_err() { return Ok(()) },
                changed = removals.changed() => if changed.is_err() { return Ok(()) },
            }
            let next = filtered(me, &members.borrow_and_update(), &removals.borrow_and_update());
            shown.send_if_modified(|present| {
                let differs = **present != *next;
                *present = next;
                differs
            });
        }
    };
    (seen, follow)
}

fn filtered(me: StoreId, members: &Arc<View>, map: &MapView) -> Arc<View> {
    let gone = |store: &StoreId| *store != me && is_removed(map, *store);
    if !members.nodes.keys().any(gone) {
        return Arc::clone(members);
    }
    let mut view = View::clone(members);
    view.nodes.retain(|store, _| !gone(store));
    Arc::new(view)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_refusal_counts_unless_its_sender_was_removed() {
        let [removed, member] = [1, 2].map(|id| StoreId::from_bytes([id; 16]));
        let refused = Refused::default();
        refused.hear(removed);
        assert_eq!(refused.by_member(|peer| peer != removed), None);
        refused.hear(member);
        assert_eq!(refused.by_member(|peer| peer != removed), Some(member));
    }
}
