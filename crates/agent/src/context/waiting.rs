//! The sources of change that a task can wait for, and the waits that several features share.

use std::sync::Arc;
use std::time::Duration;

use flocker_base::{Epoch, StoreId, VolumeId};
use flocker_gossip::map::MapView;

use super::Context;
use crate::state::changes::Changes;

/// How long a wait lasts for a change that was made elsewhere to reach this node's map.
const MAP_SYNC_TIMEOUT: Duration = Duration::from_secs(2);

impl Context {
    /// Changes of the map, which includes this node's pending edits.
    pub fn map_changes(&self) -> Changes {
        Changes::of(self.map.watch())
    }

    /// Changes of the map and of the membership.
    pub fn cluster_changes(&self) -> Changes {
        self.map_changes().and(self.members.clone())
    }

    /// The passes of the reconcile loop. One follows each change of the map, or of a volume's lease, lock, step,
    /// instances or readiness.
    ///
    /// The loop also passes four times a second, which covers what nothing announces: the expiry of a lease, and the
    /// flags `removed` and `shutting_down`. So this is for work in progress, and an idle task must not wait on it.
    pub fn local_changes(&self) -> Changes {
        Changes::of(self.reconciled.subscribe())
    }

    /// [`Changes::next_round`] for a task that gets its work from the map. Apart from the map, `has_work` may
    /// depend only on what the task itself changes. Cancel safe.
    pub async fn next_round(&self, pause: Duration, has_work: impl Fn(&MapView) -> bool) {
        self.map_changes().next_round(pause, || has_work(&self.map_view())).await;
    }

    /// Waits until the map has other nodes, and then briefly until it equals that of a peer.
    pub async fn until_synchronised(&self) {
        self.map_changes().wait_for(|| (self.map_view().nodes().count() > 1).then_some(())).await;
        let equals_a_peer = || {
            let root = Some(self.map_view().root());
            let members = Arc::clone(&self.members.borrow());
            let mut peers = members.nodes.iter().filter(|(store, _)| **store != self.me);
            peers.any(|(_, peer)| peer.map_root == root).then_some(())
        };
        self.cluster_changes().until(MAP_SYNC_TIMEOUT, equals_a_peer).await;
    }

    /// Waits briefly until this node's map shows a change that another node has made, because the user's next
    /// command may come here. The change is made even if the wait times out.
    pub async fn until_map(&self, holds: impl Fn(&MapView) -> bool) {
        let is_shown = move || holds(&self.map_view()).then_some(());
        self.map_changes().until(MAP_SYNC_TIMEOUT, is_shown).await;
    }

    /// Waits until no step of the reconcile loop is under way for the volume. Unless the volume is paused, another
    /// may follow.
    pub async fn settled(&self, volume: VolumeId) {
        self.local_changes()
            .wait_for(|| (!self.volumes.locks.has_step(volume)).then_some(()))
            .await;
    }

    /// Waits until a volume's services are served, here or by another master. Returns that node.
    pub async fn until_served(&self, volume: VolumeId, deadline: Duration) -> Option<StoreId> {
        let server = || {
            if self.serves(volume).is_some() {
                return Some(self.me);
            }
            let (_, master) = self.volumes.masters.of(volume)?;
            (master != self.me).then_some(master)
        };
        self.local_changes().until(deadline, server).await
    }

    /// Waits until this node serves the volume's services under a lease. Returns its epoch.
    pub async fn until_serving_here(&self, volume: VolumeId, deadline: Duration) -> Option<Epoch> {
        self.local_changes().until(deadline, || self.serves(volume)).await
    }
}
