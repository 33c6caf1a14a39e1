//! Acts on the removal of a node. Other nodes close their connections to it and forget its
//! addresses. The removed node stops its services and releases its leases; it keeps its data and
//! its local API.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::node::removed::Refused;
use flocker_base::StoreId;
use flocker_gossip::addresses::AddressBookStore;
use flocker_gossip::map::{Edit, MapView, NodeChange};
use flocker_gossip::model::Removal;
use flocker_moves::context::MoveContext;
use flocker_moves::migration::evacuate;
use flocker_quic::Peers;
use flocker_records::nodes::is_removed;
use tokio_util::sync::CancellationToken;

/// The longest time between two checks once a node has been removed: gossip may bring its addresses back.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Time for a lease to be given back. Its voters refuse this node, so none may answer.
const GIVE_BACK: Duration = Duration::from_secs(2);

/// What the task works on.
pub(crate) struct NodeRemoval {
    pub(crate) cx: Arc<MoveContext>,
    pub(crate) data_peers: Peers,
    pub(crate) book: AddressBookStore,
    pub(crate) refused: Refused,
}

/// Keeps a node that knows of its removal from starting anything. Call it before the controllers run.
pub(crate) fn restore_flag(cx: &Context) {
    if is_removed(&cx.map_view(), cx.me) {
        cx.removed.set();
    }
}

/// Heeds removals until told to stop.
pub(crate) async fn run(this: Arc<NodeRemoval>, stop: CancellationToken) -> anyhow::Result<()> {
    let cx = &this.cx;
    let mut map = cx.map.watch();
    let mut wound_down = false;
    let mut told = removed(&map.borrow());
    loop {
        let view = Arc::clone(&map.borrow_and_update());
        tell(cx, &view, &mut told);
        let is_recorded = is_removed(&view, cx.me);
        let refused_by = this.refused.by_member(|peer| !is_removed(&view, peer));
        if let Some(by) = refused_by.filter(|_| !is_recorded) {
            cx.removed.set();
            // The record lasts through a restart. A node that cannot write it must still stop.
            let removal = Removal { at: cx.clock.wall(), by };
            if let Err(error) = cx.map.edit([Edit::ChangeNode(cx.me, NodeChange::Remove(removal))])
                && !wound_down
            {
                tracing::warn!(%error, "cannot record this node's removal; will retry");
            }
        }
        if (is_recorded || cx.removed.is_set()) && !wound_down {
            wound_down = true;
            wind_down(cx).await;
        }
        this.drop_removed(&view)?;
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            changed = map.changed() => changed?,
            () = this.refused.heard.notified() => {}
            () = tokio::time::sleep(LOOK_EVERY), if wound_down || !told.is_empty() => {}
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
async fn wind_down(cx: &Arc<MoveContext>) {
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
