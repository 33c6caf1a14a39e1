//! The parts of a running agent, held together for those who use several of them. Composing them
//! is [`super`]'s affair; deciding is [`super::reconcile`]'s.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use flocker_base::{
    BootTime, Clock, ClusterId, Epoch, Incarnation, Name, ServiceId, StoreId, VolumeId,
};
use flocker_gossip::control::Wire;
use flocker_gossip::join::{BlockedTokens, Redemptions};
use flocker_gossip::lease::{LeaseView, Leases};
use flocker_gossip::map::{Map, MapView};
use flocker_gossip::membership::{Liveness, View};
use flocker_gossip::model::{Placement, ServiceSpec};
use flocker_proxy::Proxy;
use flocker_quic::Peers;
use flocker_replicate::{Backend, Guid, Replicator};
use rand::Rng as _;
use rand::rngs::StdRng;
use tokio::sync::watch;

use super::answers::Moves;
use super::certificate::Certificate;
use super::checks::Checks;
use super::containers::Containers;
use super::data_port::DataDialer;
use super::events::EventLog;
use super::guarding::Admitted;
use super::hands::Hands;
use super::history::mounts::Mounts;
use super::hooks::Readied;
use super::images::Images;
use super::masters::Masters;
use super::plugin::Plugin;
use super::ports::Routing;
use super::promoted::Promoted;
use super::ready::{self, Ready};
use super::revocation::RemovedFlag;
use super::routing::{Known, Serving, route_table};
use super::running::Running;
use super::signals::Board;
use super::spread::Spread;
use super::stillness::Snapshotting;
use super::upkeep::Fitness;
use super::wake::Wake;
use crate::api::VolumeChanged;
use crate::engine::{Engine, Instance};
use crate::guard::Guard;

/// How long a change made elsewhere may take to reach this node's map before nobody waits for it.
const MAP_WITHIN: Duration = Duration::from_secs(2);

/// The parts.
pub(super) struct Parts {
    pub(super) me: StoreId,
    pub(super) name: Name,
    pub(super) region: Name,
    pub(super) zone: Option<Name>,
    /// The kind of storage that volumes here are on.
    pub(super) storage: Name,
    pub(super) cluster: ClusterId,
    /// The address that services listen on.
    pub(super) host: IpAddr,
    /// What a join line names first: this node's own control address.
    pub(super) seeds: Vec<String>,
    pub(super) clock: Arc<dyn Clock>,
    /// When this agent started.
    pub(super) started: BootTime,
    /// How long a node may be away before its copies are made again elsewhere.
    pub(super) replace_after: Duration,
    /// What happened, for people.
    pub(super) events: EventLog,
    pub(super) certificate: Arc<Certificate>,
    pub(super) map: Map,
    pub(super) leases: Leases,
    pub(super) members: watch::Receiver<Arc<View>>,
    pub(super) wire: Arc<dyn Wire>,
    pub(super) control_peers: Peers,
    pub(super) redemptions: Redemptions,
    pub(super) blocked: BlockedTokens,
    pub(super) backend: Arc<dyn Backend>,
    /// Whether this node is fit to lead volumes.
    pub(super) fitness: Fitness,
    /// Opens streams to other nodes: to look into snapshots that they hold, for logs and commands.
    pub(super) streams: DataDialer,
    pub(super) images: Arc<Images>,
    pub(super) replicator: Replicator,
    pub(super) proxy: Proxy,
    pub(super) engine: Arc<dyn Engine>,
    pub(super) guard: Guard,
    pub(super) admitted: Admitted,
    pub(super) promoted: Arc<Promoted>,
    /// What Docker has of its volumes.
    pub(super) plugin: Plugin,
    pub(super) readied: Readied,
    pub(super) checks: Checks,
    pub(super) masters: Arc<Masters>,
    pub(super) board: Mutex<Board>,
    pub(super) hands: Hands,
    pub(super) moves: Arc<Moves>,
    /// The snapshots that are shown as folders here.
    pub(super) mounts: Mounts,
    /// What is done here with snapshots.
    pub(super) orders: Arc<Running<VolumeChanged>>,
    pub(super) ready: Ready,
    /// What runs here with volumes.
    pub(super) instances: Mutex<Vec<Instance>>,
    /// What runs without volumes, here and elsewhere.
    pub(super) spread: Spread,
    pub(super) routing: Routing,
    pub(super) containers: Arc<Containers>,
    /// The volumes for which a step of the reconcile loop is under way, or which someone has alone.
    pub(super) busy: Mutex<HashSet<VolumeId>>,
    /// Whether this agent is about to end: it takes nothing over any more.
    pub(super) leaving: AtomicBool,
    /// Whether this node was removed from the cluster and has heard of it.
    pub(super) removed: RemovedFlag,
    /// The services that are frozen for a snapshot at this moment.
    pub(super) snapshotting: Snapshotting,
    /// Wakes the reconcile loop.
    pub(super) wake: Arc<Wake>,
    /// Told after each pass of the reconcile loop, for those who wait for what it brings about.
    pub(super) passed: watch::Sender<u64>,
    pub(super) random: Mutex<StdRng>,
}

impl std::fmt::Debug for Parts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Parts")
            .field("me", &self.me)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// Keeps the reconcile loop from a volume for as long as it lives.
pub(super) struct Alone<'a>(&'a Parts, VolumeId);

impl Drop for Alone<'_> {
    fn drop(&mut self) {
        locked(&self.0.busy).remove(&self.1);
        self.0.wake.for_volume(self.1);
    }
}

impl Parts {
    pub(super) fn board(&self) -> MutexGuard<'_, Board> {
        locked(&self.board)
    }

    pub(super) fn map_view(&self) -> Arc<MapView> {
        self.map.view()
    }

    /// A node's name; of a node that is in no list, its short id.
    pub(super) fn name_of(&self, store: StoreId) -> Name {
        if store == self.me {
            return self.name.clone();
        }
        let listed = self.map_view().node(&store).map(|n| n.spec.name.clone());
        listed.or_else(|| Name::new(store.short()).ok()).unwrap_or_else(|| self.name.clone())
    }

    pub(super) fn region_of(&self, store: StoreId) -> Option<Name> {
        if store == self.me {
            return Some(self.region.clone());
        }
        self.map_view().node(&store).map(|n| n.spec.region.clone())
    }

    /// A node's zone within its region, if it names one.
    pub(super) fn zone_of(&self, store: StoreId) -> Option<Name> {
        if store == self.me {
            return self.zone.clone();
        }
        self.members.borrow().nodes.get(&store).and_then(|m| m.facts.zone.clone())
    }

    pub(super) fn lives(&self, store: StoreId) -> bool {
        let view = self.members.borrow();
        store == self.me || view.nodes.get(&store).is_some_and(|m| m.liveness == Liveness::Live)
    }

    /// The count of starts of a node that lives.
    pub(super) fn incarnation_of(&self, store: StoreId) -> Option<Incarnation> {
        let view = self.members.borrow();
        let member = view.nodes.get(&store).filter(|m| m.liveness == Liveness::Live)?;
        Some(member.incarnation)
    }

    /// Whether it is suspected to be dead; one that nobody has heard of yet is not.
    pub(super) fn is_suspected(&self, store: StoreId) -> bool {
        let view = self.members.borrow();
        view.nodes.get(&store).is_some_and(|m| m.liveness == Liveness::Suspected)
    }

    /// The nodes that are suspected to be dead.
    fn silent(&self) -> HashSet<StoreId> {
        let view = self.members.borrow();
        let silent = view.nodes.iter().filter(|(_, m)| m.liveness == Liveness::Suspected);
        silent.map(|(store, _)| *store).collect()
    }

    /// The other nodes that live.
    pub(super) fn live_peers(&self) -> Vec<StoreId> {
        let view = self.members.borrow();
        let live = |member: &flocker_gossip::membership::Member| member.liveness == Liveness::Live;
        view.nodes.iter().filter(|(s, m)| **s != self.me && live(m)).map(|(s, _)| *s).collect()
    }

    /// Ten random bytes, for an id.
    pub(super) fn random10(&self) -> [u8; 10] {
        let mut bytes = [0; 10];
        locked(&self.random).fill_bytes(&mut bytes);
        bytes
    }

    /// A new identity for a snapshot.
    pub(super) fn guid(&self) -> Guid {
        let mut bytes = [0; 16];
        locked(&self.random).fill_bytes(&mut bytes);
        bytes
    }

    /// A secret.
    pub(super) fn random32(&self) -> [u8; 32] {
        let mut bytes = [0; 32];
        locked(&self.random).fill_bytes(&mut bytes);
        bytes
    }

    /// The round trip to a peer on the control port, if there is a connection.
    pub(super) fn control_rtt(&self, store: StoreId) -> Option<Duration> {
        self.control_peers.existing(store).map(|c| c.rtt())
    }

    /// The epoch that this node holds the volume under at this instant.
    pub(super) fn holds(&self, volume: VolumeId) -> Option<Epoch> {
        self.leases.held(volume, self.clock.boot())
    }

    pub(super) fn lease(&self, volume: VolumeId) -> Option<LeaseView> {
        self.leases.view(volume)
    }

    pub(super) fn placement(&self, volume: VolumeId) -> Option<Placement> {
        self.map_view().placement(&volume).map(|p| Placement::clone(p))
    }

    pub(super) fn service_of(&self, volume: VolumeId) -> Option<ServiceSpec> {
        self.map_view().service_with(&volume).map(|s| s.spec.clone())
    }

    /// The same, unless it is stopped: what is to run with the volume.
    pub(super) fn wanted_with(&self, volume: VolumeId) -> Option<ServiceSpec> {
        self.service_of(volume).filter(|service| !service.stopped)
    }

    pub(super) fn instance_of(&self, volume: VolumeId) -> Option<Instance> {
        locked(&self.instances).iter().find(|i| i.volume == volume).cloned()
    }

    /// The ready instances under leases that hold.
    fn serving(&self) -> HashMap<ServiceId, Serving> {
        locked(&self.instances)
            .iter()
            .filter(|i| self.ready.has(i.service, i.epoch))
            .filter(|i| self.holds(i.volume) == Some(i.epoch))
            .map(|i| (i.service, Serving { address: i.address, epoch: i.epoch }))
            .collect()
    }

    /// Gives the proxy the routes as they are now.
    pub(super) fn refresh_routes(&self) {
        let mut certificates = locked(&self.routing.certificates);
        let view = self.map_view();
        let known = Known {
            serving: &self.serving(),
            shared: self.spread.places(|store| self.incarnation_of(store)),
            silent: self.silent(),
            certificates: certificates.of(&view, || self.certificate.sealing_key()),
        };
        let table = route_table(
            self.me,
            view.routes().map(|r| &r.spec),
            view.services().map(|s| &s.spec),
            known,
            |volume| self.masters.of(volume),
        );
        self.proxy.set_routes(&table);
    }

    /// Whether the service was started as it is now wanted, with the secrets that there are now.
    pub(super) fn is_current(&self, service: &ServiceSpec) -> bool {
        self.ready.is_current(service.id, &ready::wanted_as(&self.map_view(), service))
    }

    /// Reads again what runs here.
    pub(super) async fn refresh_instances(&self) {
        let mut fresh = self.engine.instances().await;
        fresh.retain(|instance| instance.one_of.is_none());
        for (instance, wanted) in fresh.iter().filter_map(|it| Some((it, it.wanted_as.as_ref()?))) {
            self.ready.adopt(instance.service, wanted);
        }
        *locked(&self.instances) = fresh;
    }

    /// This node's release of the volume was not taken up: it may claim it again.
    pub(super) fn reopen(&self, volume: VolumeId) {
        self.board().reopened(volume);
        self.wake.for_volume(volume);
    }

    /// Waits a moment for this node's map to say what someone is about to be told of another node's
    /// doing: their next command may come here.
    pub(super) async fn until_map(&self, holds: impl Fn(&MapView) -> bool) {
        let mut map = self.map.watch();
        let known = async { map.wait_for(|view| holds(view)).await.map(drop) };
        // If it takes longer, it is true all the same.
        let _in_time = tokio::time::timeout(MAP_WITHIN, known).await;
    }

    /// Has the volume for the caller alone; `None` while a step is under way for it.
    pub(super) fn alone(&self, volume: VolumeId) -> Option<Alone<'_>> {
        let free = locked(&self.busy).insert(volume);
        // Made only then: its end would free what is another's.
        if free { Some(Alone(self, volume)) } else { None }
    }

    /// Waits until no step of the reconcile loop is under way for the volume. The volume has to be
    /// gripped, or a next one follows.
    pub(super) async fn settled(&self, volume: VolumeId) {
        let mut passed = self.passed.subscribe();
        while locked(&self.busy).contains(&volume) {
            if passed.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits until the service is served, here or by another master; answers where.
    pub(super) async fn until_served(
        &self,
        service: ServiceId,
        volume: VolumeId,
        deadline: Duration,
    ) -> Option<StoreId> {
        let served = async {
            let mut passed = self.passed.subscribe();
            loop {
                if self.serving().contains_key(&service) {
                    return Some(self.me);
                }
                let elsewhere = self.masters.of(volume).filter(|(_, store)| *store != self.me);
                if let Some((_, store)) = elsewhere {
                    return Some(store);
                }
                passed.changed().await.ok()?;
            }
        };
        tokio::time::timeout(deadline, served).await.ok().flatten()
    }

    /// Waits until this node serves what runs with the volume, under a lease; answers the epoch.
    pub(super) async fn until_serving_here(
        &self,
        volume: VolumeId,
        deadline: Duration,
    ) -> Option<Epoch> {
        let serving = async {
            let mut passed = self.passed.subscribe();
            loop {
                if let Some(epoch) = self.serves(volume) {
                    return Some(epoch);
                }
                passed.changed().await.ok()?;
            }
        };
        tokio::time::timeout(deadline, serving).await.ok().flatten()
    }

    /// The epoch under which this node is a working master: the service, if there is one, answers.
    pub(super) fn serves(&self, volume: VolumeId) -> Option<Epoch> {
        let epoch = self.holds(volume)?;
        if self.promoted.epoch(volume) != Some(epoch) {
            return None;
        }
        match self.wanted_with(volume) {
            None => Some(epoch),
            Some(service) => {
                self.serving().get(&service.id).filter(|s| s.epoch == epoch).map(|s| s.epoch)
            }
        }
    }

    /// How many volumes each node is master of.
    pub(super) fn loads(&self) -> BTreeMap<StoreId, usize> {
        let view = self.map_view();
        let mut loads = BTreeMap::new();
        for placement in view.placements() {
            *loads.entry(placement.holder).or_default() += 1;
        }
        loads
    }

    pub(super) fn now(&self) -> BootTime {
        self.clock.boot()
    }
}

pub(super) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
