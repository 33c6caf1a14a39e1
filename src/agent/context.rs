//! The handles and shared state that several layers of the agent need, with the queries over them.
//! State that only one task uses belongs to that task instead.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{
    BootTime, Clock, ClusterId, Epoch, Incarnation, Name, ServiceId, StoreId, VolumeId,
};
use flocker_gossip::control::Wire;
use flocker_gossip::lease::{LeaseView, Leases};
use flocker_gossip::map::{Map, MapView};
use flocker_gossip::membership::{Liveness, View};
use flocker_gossip::model::{Placement, ServiceSpec};
use flocker_proxy::{Place, Proxy};
use flocker_quic::Peers;
use flocker_replicate::{Backend, Guid, Replicator};
use rand::Rng as _;
use rand::rngs::StdRng;
use tokio::sync::watch;

pub(crate) mod barrier;
pub(crate) mod capabilities;
pub(crate) mod colocation;
pub(crate) mod error;
mod groups;
pub(crate) mod images;
pub(crate) mod lookup;
pub(crate) mod nodes;
pub(crate) mod operation;
pub(crate) mod placement;
pub(crate) mod primaries;
pub(crate) mod replicas;
pub(crate) mod rpc_client;
pub(crate) mod sessions;
pub(crate) mod succession;
pub(crate) mod takeover;

use crate::agent::node::bundle_store::BundleStore;
use crate::agent::node::certificate::Certificate;
use crate::agent::node::data_dialer::DataDialer;
use crate::agent::node::docker::DockerStatus;
use crate::agent::node::image_store::ImageStore;
use crate::agent::node::program::Programs;
use crate::agent::node::removed::RemovedFlag;
use crate::agent::routing::networks::Networks;
use crate::agent::routing::sites::Sites;
use crate::agent::routing::{Known, Serving, route_table};
use crate::agent::state::backups::BackupState;
use crate::agent::state::balance::BalanceState;
use crate::agent::state::docker_volumes::DockerVolumes;
use crate::agent::state::elections::ElectionHints;
use crate::agent::state::events::EventLog;
use crate::agent::state::gate::engine::GatedEngine;
use crate::agent::state::health::NodeHealth;
use crate::agent::state::ingress::IngressState;
use crate::agent::state::layout_gate::LayoutGate;
use crate::agent::state::lifecycle::{Phase, Runs};
use crate::agent::state::locks::VolumeLocks;
use crate::agent::state::masters::Masters;
use crate::agent::state::mounts::SnapshotMounts;
use crate::agent::state::network::NetworkState;
use crate::agent::state::operation_records::own::OwnOperations;
use crate::agent::state::operations::{Moves, OperationLog};
use crate::agent::state::promoted::Promoted;
use crate::agent::state::quiesce::Snapshotting;
use crate::agent::state::readiness::{self, Admitted, Readiness};
use crate::agent::state::restore_points::local::PointState;
use crate::agent::state::stateless::StatelessState;
use crate::agent::state::turns::Turns;
use crate::agent::state::updates::UpdateFailures;
use crate::agent::state::verification::VerificationState;
use crate::agent::state::wakeups::Wake;
use crate::api::VolumeChanged;
use crate::engine::Instance;
use crate::names::Names;

/// How long a change made elsewhere may take to reach this node's map before nobody waits for it.
const MAP_SYNC_TIMEOUT: Duration = Duration::from_secs(2);

/// What the agent's tasks and request handlers share.
pub(crate) struct Context {
    pub(crate) me: StoreId,
    pub(crate) name: Name,
    pub(crate) region: Name,
    pub(crate) zone: Option<Name>,
    /// The kind of storage that volumes here are on.
    pub(crate) storage: Name,
    pub(crate) cluster: ClusterId,
    /// The address that services listen on.
    pub(crate) host: IpAddr,
    pub(crate) clock: Arc<dyn Clock>,
    /// When this agent started.
    pub(crate) started: BootTime,
    /// What happened, for people.
    pub(crate) events: EventLog,
    pub(crate) certificate: Arc<Certificate>,
    pub(crate) map: Map,
    pub(crate) leases: Leases,
    pub(crate) members: watch::Receiver<Arc<View>>,
    pub(crate) wire: Arc<dyn Wire>,
    pub(crate) control_peers: Peers,
    pub(crate) backend: Arc<dyn Backend>,
    /// Whether this node is fit to lead volumes.
    pub(crate) health: NodeHealth,
    /// Opens streams to other nodes: to look into snapshots that they hold, for logs and commands.
    pub(crate) dialer: DataDialer,
    pub(crate) images: Arc<ImageStore>,
    pub(crate) bundles: Arc<BundleStore>,
    pub(crate) replicator: Replicator,
    pub(crate) proxy: Proxy,
    pub(crate) engine: GatedEngine,
    pub(crate) admitted: Admitted,
    pub(crate) promoted: Arc<Promoted>,
    /// What Docker has of its volumes.
    pub(crate) docker_volumes: DockerVolumes,
    pub(crate) verification: VerificationState,
    pub(crate) masters: Arc<Masters>,
    pub(crate) elections: Mutex<ElectionHints>,
    pub(crate) locks: VolumeLocks,
    pub(crate) moves: Arc<Moves>,
    pub(crate) balance: Mutex<BalanceState>,
    pub(crate) colocations: colocation::Cache,
    pub(crate) successions: succession::Plans,
    /// The snapshots that are shown as folders here.
    pub(crate) snapshot_mounts: SnapshotMounts,
    /// What is done here with snapshots.
    pub(crate) snapshot_operations: Arc<OperationLog<VolumeChanged>>,
    pub(crate) operations: Arc<OwnOperations>,
    pub(crate) fetches: Arc<crate::agent::state::fetches::Fetches>,
    pub(crate) state_directory: PathBuf,
    pub(crate) backups: BackupState,
    pub(crate) programs: Programs,
    pub(crate) restore_points: PointState,
    pub(crate) readiness: Readiness,
    pub(crate) runs: Runs,
    pub(crate) turns: Turns,
    pub(crate) update_failures: UpdateFailures,
    pub(crate) layout_gate: Arc<LayoutGate>,
    /// What runs here with volumes.
    pub(crate) instances: Mutex<Vec<Instance>>,
    /// What runs without volumes, here and elsewhere.
    pub(crate) stateless: StatelessState,
    pub(crate) ingress: IngressState,
    pub(crate) network: Arc<NetworkState>,
    pub(crate) docker: Arc<DockerStatus>,
    /// Whether this agent is about to end: it takes nothing over any more.
    pub(crate) shutting_down: AtomicBool,
    /// Whether this node was removed from the cluster and has heard of it.
    pub(crate) removed: RemovedFlag,
    /// The services that are frozen for a snapshot at this moment.
    pub(crate) snapshotting: Snapshotting,
    /// Wakes the reconcile loop.
    pub(crate) wake: Arc<Wake>,
    /// Told after each pass of the reconcile loop, for those who wait for what it brings about.
    pub(crate) reconciled: watch::Sender<u64>,
    pub(crate) random: Mutex<StdRng>,
}

impl std::fmt::Debug for Context {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context")
            .field("me", &self.me)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl Context {
    /// The directory that records the Compose projects which are stopped for a takeover.
    pub(crate) fn takeover_journals(&self) -> PathBuf {
        self.state_directory.join("takeovers")
    }

    /// Has the copies of the paths that `compose run -v` mounts from another machine.
    pub(crate) fn temporary_mounts(&self) -> PathBuf {
        self.state_directory.join("run-mounts")
    }

    pub(crate) fn elections(&self) -> MutexGuard<'_, ElectionHints> {
        locked(&self.elections)
    }

    pub(crate) fn map_view(&self) -> Arc<MapView> {
        self.map.view()
    }

    /// A node's name; of a node that is in no list, its short id.
    pub(crate) fn name_of(&self, store: StoreId) -> Name {
        if store == self.me {
            return self.name.clone();
        }
        let listed = self.map_view().node(&store).map(|n| n.spec.name.clone());
        listed.or_else(|| Name::new(store.short()).ok()).unwrap_or_else(|| self.name.clone())
    }

    /// The text with names in place of the ids of nodes, volumes and services.
    pub(crate) fn with_names(&self, text: &str) -> String {
        Names::of(&self.map).resolve(text)
    }

    pub(crate) fn region_of(&self, store: StoreId) -> Option<Name> {
        if store == self.me {
            return Some(self.region.clone());
        }
        self.map_view().node(&store).map(|n| n.spec.region.clone())
    }

    /// A node's zone within its region, if it names one.
    pub(crate) fn zone_of(&self, store: StoreId) -> Option<Name> {
        if store == self.me {
            return self.zone.clone();
        }
        self.members.borrow().nodes.get(&store).and_then(|m| m.facts.zone.clone())
    }

    pub(crate) fn is_live(&self, store: StoreId) -> bool {
        let view = self.members.borrow();
        store == self.me || view.nodes.get(&store).is_some_and(|m| m.liveness == Liveness::Live)
    }

    /// The count of starts of a node that lives.
    pub(crate) fn incarnation_of(&self, store: StoreId) -> Option<Incarnation> {
        let view = self.members.borrow();
        let member = view.nodes.get(&store).filter(|m| m.liveness == Liveness::Live)?;
        Some(member.incarnation)
    }

    /// Whether it is suspected to be dead; one that nobody has heard of yet is not.
    pub(crate) fn is_suspected(&self, store: StoreId) -> bool {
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
    pub(crate) fn live_peers(&self) -> Vec<StoreId> {
        let view = self.members.borrow();
        let live = |member: &flocker_gossip::membership::Member| member.liveness == Liveness::Live;
        view.nodes.iter().filter(|(s, m)| **s != self.me && live(m)).map(|(s, _)| *s).collect()
    }

    /// Ten random bytes, for an id.
    pub(crate) fn random10(&self) -> [u8; 10] {
        let mut bytes = [0; 10];
        locked(&self.random).fill_bytes(&mut bytes);
        bytes
    }

    /// A new identity for a snapshot.
    pub(crate) fn guid(&self) -> Guid {
        let mut bytes = [0; 16];
        locked(&self.random).fill_bytes(&mut bytes);
        bytes
    }

    /// A secret.
    pub(crate) fn random32(&self) -> [u8; 32] {
        let mut bytes = [0; 32];
        locked(&self.random).fill_bytes(&mut bytes);
        bytes
    }

    /// The round trip to a peer on the control port, if there is a connection.
    pub(crate) fn control_rtt(&self, store: StoreId) -> Option<Duration> {
        self.control_peers.existing(store).map(|c| c.rtt())
    }

    /// The epoch that this node holds the volume under at this instant.
    pub(crate) fn holds(&self, volume: VolumeId) -> Option<Epoch> {
        self.leases.held(volume, self.clock.boot())
    }

    /// The same, if this node has also made the volume writable under it.
    pub(crate) fn writable_epoch(&self, volume: VolumeId) -> Option<Epoch> {
        self.holds(volume).filter(|epoch| self.promoted.is_writable(volume, *epoch))
    }

    pub(crate) fn lease(&self, volume: VolumeId) -> Option<LeaseView> {
        self.leases.view(volume)
    }

    pub(crate) fn placement(&self, volume: VolumeId) -> Option<Placement> {
        self.map_view().placement(&volume).map(|p| Placement::clone(p))
    }

    /// One of the services of a volume.
    pub(crate) fn service_of(&self, volume: VolumeId) -> Option<ServiceSpec> {
        self.map_view().service_with(&volume).map(|s| s.spec.clone())
    }

    /// One of the instances that run here with a volume.
    pub(crate) fn instance_of(&self, volume: VolumeId) -> Option<Instance> {
        locked(&self.instances).iter().find(|i| i.volume == volume).cloned()
    }

    /// Whether the volume's member may have been replaced while this agent was down. No voter would say so.
    pub(crate) fn may_be_replaced(&self, volume: VolumeId) -> bool {
        !self.masters.has_caught_up.load(std::sync::atomic::Ordering::Relaxed)
            && super::state::ensembles::votes_alone(&self.map_view(), volume)
    }

    /// The ready instances under leases that hold.
    fn serving(&self) -> HashMap<ServiceId, Serving> {
        locked(&self.instances)
            .iter()
            .filter(|i| self.readiness.has(i.service, i.epoch))
            .filter(|i| self.holds(i.volume) == Some(i.epoch) && !self.may_be_replaced(i.volume))
            .map(|i| (i.service, Serving { address: i.address, epoch: i.epoch }))
            .collect()
    }

    /// The ports of the nodes' HTTP listeners.
    pub(crate) fn http_ports(&self) -> Vec<u16> {
        self.members
            .borrow()
            .nodes
            .values()
            .filter_map(|node| Some(node.facts.http?.port()))
            .collect()
    }

    /// Gives the proxy the routes as they are now.
    pub(crate) fn refresh_routes(&self) {
        let mut certificates = locked(&self.ingress.certificates);
        let view = self.map_view();
        let known = Known {
            serving: &self.serving(),
            shared: self.stateless.places(|store| self.incarnation_of(store)),
            silent: self.silent(),
            certificates: certificates.of(&view, || self.certificate.sealing_key()),
        };
        let mut sites = Sites::of(&view);
        let unshared = sites.drop_unshared();
        let mut table = route_table(
            self.me,
            view.routes().map(|r| &r.spec).filter(|route| !unshared.contains_key(&route.key)),
            view.services().map(|s| &s.spec),
            known,
            |volume| self.masters.of(volume),
        );
        for record in view.progress_records().filter(|it| it.spec.exited.is_some()) {
            let service = view.service(&record.spec.service).map(|it| &it.spec);
            if service.is_some_and(|it| matches!(self.phase(it), Phase::Exited(_))) {
                table.shared.remove(&record.spec.service);
                table.services.insert(record.spec.service, Place::Stopped);
            }
        }
        let mut acme = locked(&self.ingress.acme);
        acme.refresh(&view, || self.certificate.sealing_key());
        let acme_hosts = acme.apply(&mut table);
        let mut routes = self.ingress.apply_rules(&view, (&sites, &unshared), &mut table, &|| {
            self.certificate.sealing_key()
        });
        locked(&self.network.primaries).iter().for_each(|it| it.apply(&mut table, &mut routes));
        let elsewhere = view.nodes().filter(|it| it.region != self.region).map(|it| it.store);
        self.proxy.set_distant(elsewhere.chain(table.silent.iter().copied()));
        let http = self.http_ports();
        let publishers = Networks::of(&view).publishers(&locked(&self.network.primaries), &http);
        self.proxy.set_publishers(publishers);
        self.proxy.set_routes_with(&table, &routes);
        self.proxy.set_acme_hosts(acme_hosts);
        self.network.wake();
    }

    /// Whether the service was started as it is now wanted, with the secrets that there are now.
    pub(crate) fn is_current(&self, service: &ServiceSpec) -> bool {
        self.readiness.is_current(service.id, &readiness::spec_hash(&self.map_view(), service))
    }

    /// Reads again what runs here.
    pub(crate) async fn refresh_instances(&self) {
        let mut fresh = self.engine.instances().await;
        fresh.retain(|instance| instance.one_of.is_none());
        for (instance, wanted) in fresh.iter().filter_map(|it| Some((it, it.wanted_as.as_ref()?))) {
            self.readiness.adopt(instance.service, wanted);
        }
        *locked(&self.instances) = fresh;
    }

    /// This node's release of the volume was not taken up: it may claim it again.
    pub(crate) fn reopen(&self, volume: VolumeId) {
        self.elections().reopened(volume);
        self.wake.for_volume(volume);
    }

    /// Waits until the map has other nodes, and then a moment until it equals that of a peer.
    pub(crate) async fn until_synchronised(&self) {
        self.map.watch().wait_for(|view| view.nodes().count() > 1).await.map(drop).ok();
        let is_equal = |view: &Arc<View>| {
            let root = Some(self.map_view().root());
            view.nodes.iter().any(|(store, peer)| *store != self.me && peer.map_root == root)
        };
        let mut members = self.members.clone();
        let equal = async { members.wait_for(is_equal).await.map(drop) };
        let _in_time = tokio::time::timeout(MAP_SYNC_TIMEOUT, equal).await;
    }

    /// Waits a moment for this node's map to say what someone is about to be told of another node's
    /// doing: their next command may come here.
    pub(crate) async fn until_map(&self, holds: impl Fn(&MapView) -> bool) {
        let mut map = self.map.watch();
        let known = async { map.wait_for(|view| holds(view)).await.map(drop) };
        // If it takes longer, it is true all the same.
        let _in_time = tokio::time::timeout(MAP_SYNC_TIMEOUT, known).await;
    }

    /// Waits until no step of the reconcile loop is under way for the volume. The volume has to be
    /// paused, or a next one follows.
    pub(crate) async fn settled(&self, volume: VolumeId) {
        let mut passed = self.reconciled.subscribe();
        while self.locks.has_step(volume) {
            if passed.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits until a volume's services are served, here or by another master; answers where.
    pub(crate) async fn until_served(
        &self,
        volume: VolumeId,
        deadline: Duration,
    ) -> Option<StoreId> {
        let served = async {
            let mut passed = self.reconciled.subscribe();
            loop {
                if self.serves(volume).is_some() {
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
    pub(crate) async fn until_serving_here(
        &self,
        volume: VolumeId,
        deadline: Duration,
    ) -> Option<Epoch> {
        let serving = async {
            let mut passed = self.reconciled.subscribe();
            loop {
                if let Some(epoch) = self.serves(volume) {
                    return Some(epoch);
                }
                passed.changed().await.ok()?;
            }
        };
        tokio::time::timeout(deadline, serving).await.ok().flatten()
    }

    /// The epoch under which this node is a working master: every service that is to run answers, jobs apart.
    pub(crate) fn serves(&self, volume: VolumeId) -> Option<Epoch> {
        let epoch = self.writable_epoch(volume)?;
        let (serving, services) = (self.serving(), self.active_with(volume));
        let serves = |it: &ServiceSpec| serving.get(&it.id).is_some_and(|it| it.epoch == epoch);
        services.iter().all(|it| it.options().job || serves(it)).then_some(epoch)
    }

    /// How many volumes each node is master of.
    pub(crate) fn loads(&self) -> BTreeMap<StoreId, usize> {
        let view = self.map_view();
        let mut loads = BTreeMap::new();
        for placement in view.placements() {
            *loads.entry(placement.holder).or_default() += 1;
        }
        for volume in view.volumes().filter(|volume| view.placement(&volume.id).is_none()) {
            *loads.entry(volume.birth.master).or_default() += 1;
        }
        loads
    }

    pub(crate) fn now(&self) -> BootTime {
        self.clock.boot()
    }
}
