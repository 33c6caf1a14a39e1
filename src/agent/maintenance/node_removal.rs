//! Acts on the removal of a node. Other nodes close their connections to it and forget its
//! addresses. The removed node stops its services and releases its leases; it keeps its data and
//! its local API.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_base::{BootTime, StoreId};
use flocker_gossip::addresses::AddressBookStore;
use flocker_gossip::map::{Edit, MapView, NodeChange};
use flocker_gossip::model::Removal;
use flocker_quic::Peers;
use tokio_util::sync::CancellationToken;

use crate::agent::context::Context;
use crate::agent::migration::evacuate;
use crate::agent::node::removed::{Refused, is_removed};
use crate::api::{Attention, Liveness, Severity, Status};

/// The longest time between two looks: gossip may bring a removed node's addresses back.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// For how long every peer that is connected must have refused this node, and one at least, before
/// it takes that for its removal: one peer that errs must not stop a node that others work with.
const SURE_AFTER: Duration = Duration::from_secs(5);
/// Time for a lease to be given back. Its voters refuse this node, so none may answer.
const GIVE_BACK: Duration = Duration::from_secs(2);

/// Decides when refusals are this node's removal. Pure.
#[derive(Debug, Default)]
struct RemovalDetector {
    since: Option<BootTime>,
}

impl RemovalDetector {
    /// One of the peers that refuse this node, once no other is connected for long enough.
    fn look(
        &mut self,
        now: BootTime,
        refused_by: &BTreeSet<StoreId>,
        connected: &[StoreId],
    ) -> Option<StoreId> {
        let alone = !connected.iter().any(|peer| !refused_by.contains(peer));
        let Some(by) = refused_by.first().filter(|_| alone) else {
            self.since = None;
            return None;
        };
        let since = *self.since.get_or_insert(now);
        (now.saturating_since(since) >= SURE_AFTER).then_some(*by)
    }
}

/// What the task works on.
pub(crate) struct NodeRemoval {
    pub(crate) cx: Arc<Context>,
    pub(crate) data_peers: Peers,
    pub(crate) book: AddressBookStore,
    pub(crate) refused: Refused,
}

/// Heeds removals until told to stop.
pub(crate) async fn run(this: Arc<NodeRemoval>, stop: CancellationToken) -> anyhow::Result<()> {
    let cx = &this.cx;
    let mut map = cx.map.watch();
    let mut sentence = RemovalDetector::default();
    let mut wound_down = false;
    let mut told = removed(&map.borrow());
    loop {
        let view = Arc::clone(&map.borrow_and_update());
        tell(cx, &view, &mut told);
        this.drop_removed(&view)?;
        if is_removed(&view, cx.me) {
            if !wound_down {
                wound_down = true;
                wind_down(cx).await;
            }
        } else if let Some(by) =
            sentence.look(cx.now(), &this.refused.all(), &cx.control_peers.connected())
        {
            // Its own map never heard of it. Written down, it holds after a restart too.
            let removal = Removal { at: cx.clock.wall(), by };
            cx.map.edit([Edit::ChangeNode(cx.me, NodeChange::Remove(removal))])?;
        }
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = map.changed() => changed?,
            () = this.refused.heard.notified() => {}
            () = tokio::time::sleep(LOOK_EVERY) => {}
        }
    }
}

impl NodeRemoval {
    /// Closes what connects this node to removed ones, and forgets where they are.
    fn drop_removed(&self, view: &MapView) -> anyhow::Result<()> {
        let gone = |store: &StoreId| *store != self.cx.me && is_removed(view, *store);
        for (port, peers) in [("control", &self.cx.control_peers), ("data", &self.data_peers)] {
            for store in peers.connected().into_iter().filter(gone) {
                tracing::warn!(%store, port, "dropped the connections to a removed node");
                peers.drop_peer(store);
            }
        }
        for store in self.book.stores().into_iter().filter(gone) {
            self.book.forget(store)?;
        }
        Ok(())
    }
}

fn removed(view: &MapView) -> BTreeSet<StoreId> {
    view.nodes().filter(|node| node.spec.removed).map(|node| node.spec.store).collect()
}

/// Notes the removals that were not told yet.
fn tell(cx: &Context, view: &MapView, told: &mut BTreeSet<StoreId>) {
    for store in removed(view) {
        let Some(node) = view.node(&store).filter(|_| told.insert(store)) else { continue };
        let (name, region) = (&node.spec.name, &node.spec.region);
        let text = format!("{name} ({region}) was removed from the cluster");
        cx.events.add(cx.clock.wall(), "node.removed", name.as_str(), text);
    }
}

/// This node was removed: it stops its services and gives its leases back. The reconcile loop takes
/// nothing up any more from when the flag is set.
async fn wind_down(cx: &Arc<Context>) {
    cx.removed.set();
    tracing::error!(
        name = %cx.name, store = %cx.me,
        "THIS NODE WAS REMOVED FROM THE CLUSTER: stopping its services and keeping its data; to \
         reuse this machine, move its state directory away and join as a new node"
    );
    let _locks = evacuate::evacuate(cx, false).await;
    for lease in cx.leases.all() {
        cx.leases.stand_down(lease.volume);
        if lease.held.is_some() {
            let given = cx.leases.release(lease.volume, None);
            match tokio::time::timeout(GIVE_BACK, given).await {
                Ok(Ok(epoch)) => {
                    tracing::info!(volume = %lease.volume, %epoch, "released a lease");
                }
                Ok(Err(error)) => {
                    tracing::info!(
                        volume = %lease.volume,
                        %error,
                        "cannot release a lease; it has ended"
                    );
                }
                Err(_elapsed) => {
                    tracing::info!(
                        volume = %lease.volume,
                        "timed out releasing a lease; it will expire"
                    );
                }
            }
        }
    }
    cx.wake.for_all();
}

/// Leaves removed nodes out of the status, and says of this one that it was removed before all else.
pub(crate) fn annotate_status(cx: &Context, status: &mut Status) {
    status.nodes.retain(|n| n.liveness != Liveness::Removed || n.is_self);
    if is_removed(&cx.map_view(), cx.me) {
        let text = format!(
            "this node ({}) was removed from the cluster: its services are stopped and its data \
             is kept; to reuse the machine, move its state directory away and join as a new node",
            cx.name
        );
        status.attention.insert(0, Attention { severity: Severity::Critical, text, command: None });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(id: u8) -> StoreId {
        StoreId::from_bytes([id; 16])
    }

    #[test]
    fn refusals_count_once_no_other_peer_is_connected_for_a_while() {
        let mut sentence = RemovalDetector::default();
        let at = |secs: u64| BootTime::from_millis(secs * 1000);
        let none = BTreeSet::new();
        assert_eq!(sentence.look(at(0), &none, &[]), None, "alone is not removed");
        assert_eq!(sentence.look(at(9), &none, &[]), None);
        let one = BTreeSet::from([store(2)]);
        assert_eq!(sentence.look(at(10), &one, &[store(3)]), None, "another works with it");
        assert_eq!(sentence.look(at(99), &one, &[store(3)]), None, "for as long as it does");
        assert_eq!(sentence.look(at(100), &one, &[]), None);
        assert_eq!(sentence.look(at(104), &one, &[store(3)]), None, "it came back");
        assert_eq!(sentence.look(at(110), &one, &[]), None);
        assert_eq!(sentence.look(at(114), &one, &[store(2)]), None, "who refuses does not count");
        assert_eq!(sentence.look(at(115), &one, &[]), Some(store(2)));
    }
}
