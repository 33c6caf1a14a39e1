//! Acts on the removal of a node. Other nodes close their connections to it and forget its
//! addresses. The removed node erases its keys, stops its services, releases its leases, and restarts
//! its agent, which erases the rest. It keeps its data and its local API.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flocker_agent::context::Context;
use flocker_agent::node::erasure::FormerCluster;
use flocker_agent::node::removed::{Erasure, Refused};
use flocker_agent::node::state_dir::StateDir;
use flocker_agent::state::events::About;
use flocker_agent::volume::executor::keep_all_unreplicated;
use flocker_base::{Clock, StoreId};
use flocker_gossip::addresses::AddressBookStore;
use flocker_gossip::map::{Edit, MapView, NodeChange};
use flocker_gossip::model::Removal;
use flocker_moves::context::MoveContext;
use flocker_moves::migration::evacuate;
use flocker_quic::Peers;
use flocker_records::nodes::is_removed;
use flocker_tasks::spawn_blocking;
use tokio_util::sync::CancellationToken;

use super::erasure;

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
    pub(crate) standing: Standing,
}

/// What the node was when its agent started.
#[derive(Clone, Debug)]
pub(crate) enum Standing {
    /// It had the keys of this cluster.
    Member(FormerCluster),
    /// It had erased them. The result is that of erasing its state directory.
    Removed(Result<(), String>),
}

impl Standing {
    /// Erases the state of a removed node. If that fails, the agent still starts, so that its volumes can be read.
    pub(crate) fn at_start(state_dir: &StateDir, clock: &Arc<dyn Clock>) -> Self {
        if state_dir.former.is_some() {
            let erased = erasure::erase_state(state_dir, clock);
            return Self::Removed(erased.map_err(|why| format!("{why:#}: restart the agent")));
        }
        Self::Member(FormerCluster {
            cluster: state_dir.identity.cluster(),
            authority: state_dir.identity.authority().fingerprint(),
        })
    }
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
        // The keys go before the services, which may take long to stop. Only a durable record justifies it.
        let is_due = is_recorded
            && matches!(*cx.removed.erasure.borrow(), Erasure::Pending | Erasure::Failed(_));
        let erasure = if is_due { Some(this.erase().await?) } else { None };
        if (is_recorded || cx.removed.is_set()) && !wound_down {
            wound_down = true;
            wind_down(cx).await;
        }
        if let Some(erasure) = erasure {
            // Only then is it certain that nothing writes to a volume.
            if erasure == Erasure::Done {
                Box::pin(keep_all_unreplicated(cx)).await;
            }
            report(cx, erasure);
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
    /// Erases what this process can.
    async fn erase(&self) -> anyhow::Result<Erasure> {
        self.cx.removed.set();
        Ok(match &self.standing {
            Standing::Member(former) => {
                let former = *former;
                let folder = self.cx.node.state_directory.clone();
                match spawn_blocking(move || former.leave(&folder)).await? {
                    Ok(()) => Erasure::NeedsRestart,
                    Err(why) => Erasure::Failed(format!("{why:#}")),
                }
            }
            Standing::Removed(state) => match self.cx.engine.erase().await.and(state.clone()) {
                Ok(()) => Erasure::Done,
                Err(why) => Erasure::Failed(why),
            },
        })
    }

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

/// Shows the erasure's state in the status, and logs each change.
fn report(cx: &Context, erasure: Erasure) {
    if *cx.removed.erasure.borrow() == erasure {
        return;
    }
    match &erasure {
        Erasure::Failed(why) => tracing::warn!(why, "the cluster's secrets are not all erased"),
        Erasure::Done => tracing::info!("erased the cluster's keys, secrets and variables"),
        Erasure::Pending | Erasure::NeedsRestart => {}
    }
    cx.removed.erasure.send_replace(erasure);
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
        cx.events.add(cx.clock.wall(), "node.removed", About::Cluster(name.as_str()), text);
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
