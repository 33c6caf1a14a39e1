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
use flocker_engine::Instance;
use flocker_gossip::control::Wire;
use flocker_gossip::lease::{LeaseView, Leases};
use flocker_gossip::map::{Map, MapView};
use flocker_gossip::membership::{Liveness, View};
use flocker_gossip::model::{Placement, ServiceSpec};
use flocker_proxy::Proxy;
use flocker_quic::Peers;
use flocker_records::lost_copies::{self, LostCopy};
use flocker_records::spec_hash;
use flocker_releases_core::restore_points::pins::Pins;
use flocker_replicate::{Backend, Guid, Replicator};
use rand::Rng as _;
use rand::rngs::StdRng;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

pub mod barrier;
pub mod capabilities;
pub mod colocation;
pub mod edits;
pub mod error;
mod groups;
pub mod host_paths;
pub mod images;
pub mod lookup;
pub mod master_loss;
pub mod nodes;
pub mod operation;
pub mod placement;
pub mod primaries;
pub mod progress;
pub mod replicas;
pub mod routes;
pub mod rpc_client;
pub mod sessions;
pub(crate) mod succession;
pub mod takeover;
pub mod trials;
mod waiting;

use crate::context::routes::{Routes, Serving};
use crate::names::Names;
use crate::node::bundle_store::BundleStore;
use crate::node::certificate::Certificate;
use crate::node::data_dialer::DataDialer;
use crate::node::docker::DockerStatus;
use crate::node::host_paths::HostPaths;
use crate::node::image_store::ImageStore;
use crate::node::removed::RemovedFlag;
use crate::state::docker_volumes::DockerVolumes;
use crate::state::elections::ElectionHints;
use crate::state::events::EventLog;
use crate::state::gate::engine::GatedEngine;
use crate::state::health::NodeHealth;
use crate::state::layout_gate::LayoutGate;
use crate::state::locks::VolumeLocks;
use crate::state::masters::Masters;
use crate::state::network::NetworkState;
use crate::state::operation_records::own::OwnOperations;
use crate::state::presence::Presence;
use crate::state::promoted::Promoted;
use crate::state::quiesce::Snapshotting;
use crate::state::readiness::{Admitted, Readiness};
use crate::state::replacement::Replacement;
use crate::state::runs::Runs;
use crate::state::stateless::StatelessState;
use crate::state::trials::Trials;
use crate::state::turns::Turns;
use crate::state::update_failures::UpdateFailures;
use crate::state::verification::VerificationState;
use crate::state::wakeups::Wake;

/// What the controllers and all features share. A feature keeps its own state in its own crate.
pub struct Context {
    pub me: StoreId,
    pub name: Name,
    pub node: LocalNode,
    pub clock: Arc<dyn Clock>,
    pub random: Mutex<StdRng>,
    /// What happened, for people.
    pub events: EventLog,
    pub certificate: Arc<Certificate>,
    pub map: Map,
    pub leases: Leases,
    pub members: watch::Receiver<Arc<View>>,
    pub wire: Arc<dyn Wire>,
    pub control_peers: Peers,
    /// Opens streams to other nodes: to look into snapshots that they hold, for logs and commands.
    pub dialer: DataDialer,
    pub backend: Arc<dyn Backend>,
    pub replicator: Replicator,
    pub engine: GatedEngine,
    pub docker: Arc<DockerStatus>,
    /// What Docker has of its volumes.
    pub docker_volumes: DockerVolumes,
    pub images: Arc<ImageStore>,
    pub bundles: Arc<BundleStore>,
    pub proxy: Proxy,
    pub routes: Arc<dyn Routes>,
    pub network: Arc<NetworkState>,
    /// Whether this node is fit to lead volumes.
    pub health: NodeHealth,
    pub volumes: VolumeState,
    pub services: ServiceState,
    pub placement_cache: PlacementCache,
    pub operations: Arc<OwnOperations>,
    /// Runs work that must outlive the request that began it.
    pub tasks: TaskTracker,
    /// Whether this agent is about to end: it takes nothing over any more.
    pub shutting_down: AtomicBool,
    /// Whether this node was removed from the cluster and has heard of it.
    pub removed: RemovedFlag,
    /// Wakes the reconcile loop.
    pub wake: Arc<Wake>,
    /// Counts the passes of the reconcile loop. Wait for them with [`Self::local_changes`].
    pub reconciled: watch::Sender<u64>,
}

/// The facts about this node that stay the same while its agent runs.
pub struct LocalNode {
    pub cluster: ClusterId,
    pub region: Name,
    pub zone: Option<Name>,
    /// The kind of storage that volumes here are on.
    pub storage: Name,
    /// The address that services listen on.
    pub host: IpAddr,
    /// When this agent started.
    pub started: BootTime,
    /// The length of its leases.
    pub lease: Duration,
    pub state_directory: PathBuf,
    pub host_paths: HostPaths,
}

/// The volume controller's state.
pub struct VolumeState {
    pub locks: VolumeLocks,
    pub masters: Arc<Masters>,
    pub elections: Mutex<ElectionHints>,
    pub promoted: Arc<Promoted>,
    pub presence: Presence,
    pub admitted: Admitted,
    pub layout_gate: Arc<LayoutGate>,
    /// The services that are frozen for a snapshot at this moment.
    pub snapshotting: Snapshotting,
    pub verification: VerificationState,
    /// The snapshots that are kept from being thinned out.
    pub pins: Mutex<Pins>,
    /// The replica that repair is to move off a nearly full disk.
    pub replacement: Mutex<Option<Replacement>>,
}

/// What runs on this node, and how far it has come.
pub struct ServiceState {
    /// What runs here with volumes.
    pub instances: Mutex<Vec<Instance>>,
    /// What runs without volumes, here and elsewhere.
    pub stateless: StatelessState,
    pub readiness: Readiness,
    pub runs: Runs,
    pub trials: Trials,
    pub turns: Turns,
    pub update_failures: UpdateFailures,
    /// Until when a service's idle writable layers are kept, wherever it runs.
    pub kept_layers: Mutex<BTreeMap<ServiceId, BootTime>>,
}

/// Results of placement that are costly to compute again.
#[derive(Default)]
pub struct PlacementCache {
    colocations: colocation::Cache,
    successions: succession::Plans,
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
    pub fn takeover_journals(&self) -> PathBuf {
        self.node.state_directory.join("takeovers")
    }

    /// Has the copies of the paths that `compose run -v` mounts from another machine.
    pub(crate) fn temporary_mounts(&self) -> PathBuf {
        self.node.state_directory.join("run-mounts")
    }

    pub fn elections(&self) -> MutexGuard<'_, ElectionHints> {
        locked(&self.volumes.elections)
    }

    pub fn map_view(&self) -> Arc<MapView> {
        self.map.view()
    }

    /// A node's name; of a node that is in no list, its short id.
    pub fn name_of(&self, store: StoreId) -> Name {
        if store == self.me {
            return self.name.clone();
        }
        let listed = self.map_view().node(&store).map(|n| n.spec.name.clone());
        listed.or_else(|| Name::new(store.short()).ok()).unwrap_or_else(|| self.name.clone())
    }

    /// The text with names in place of the ids of nodes, volumes and services.
    pub fn with_names(&self, text: &str) -> String {
        Names::of(&self.map).resolve(text)
    }

    pub fn region_of(&self, store: StoreId) -> Option<Name> {
        if store == self.me {
            return Some(self.node.region.clone());
        }
        self.map_view().node(&store).map(|n| n.spec.region.clone())
    }

    /// A node's zone within its region, if it names one.
    pub(crate) fn zone_of(&self, store: StoreId) -> Option<Name> {
        if store == self.me {
            return self.node.zone.clone();
        }
        self.members.borrow().nodes.get(&store).and_then(|m| m.facts.zone.clone())
    }

    pub fn is_live(&self, store: StoreId) -> bool {
        let view = self.members.borrow();
        store == self.me || view.nodes.get(&store).is_some_and(|m| m.liveness == Liveness::Live)
    }

    /// The count of starts of a node that lives.
    pub fn incarnation_of(&self, store: StoreId) -> Option<Incarnation> {
        let view = self.members.borrow();
        let member = view.nodes.get(&store).filter(|m| m.liveness == Liveness::Live)?;
        Some(member.incarnation)
    }

    /// Whether it is suspected to be dead; one that nobody has heard of yet is not.
    pub fn is_suspected(&self, store: StoreId) -> bool {
        let view = self.members.borrow();
        view.nodes.get(&store).is_some_and(|m| m.liveness == Liveness::Suspected)
    }

    /// The nodes that are suspected to be dead.
    pub fn silent(&self) -> HashSet<StoreId> {
        let view = self.members.borrow();
        let silent = view.nodes.iter().filter(|(_, m)| m.liveness == Liveness::Suspected);
        silent.map(|(store, _)| *store).collect()
    }

    /// The other nodes that live.
    pub fn live_peers(&self) -> Vec<StoreId> {
        let view = self.members.borrow();
        let live = |member: &flocker_gossip::membership::Member| member.liveness == Liveness::Live;
        view.nodes.iter().filter(|(s, m)| **s != self.me && live(m)).map(|(s, _)| *s).collect()
    }

    /// Ten random bytes, for an id.
    pub fn random10(&self) -> [u8; 10] {
        let mut bytes = [0; 10];
        locked(&self.random).fill_bytes(&mut bytes);
        bytes
    }

    /// A new identity for a snapshot.
    pub fn guid(&self) -> Guid {
        let mut bytes = [0; 16];
        locked(&self.random).fill_bytes(&mut bytes);
        bytes
    }

    /// A secret.
    pub fn random32(&self) -> [u8; 32] {
        let mut bytes = [0; 32];
        locked(&self.random).fill_bytes(&mut bytes);
        bytes
    }

    /// The round trip to a peer on the control port, if there is a connection.
    pub fn control_rtt(&self, store: StoreId) -> Option<Duration> {
        self.control_peers.existing(store).map(|c| c.rtt())
    }

    /// The epoch that this node holds the volume under at this instant.
    pub fn holds(&self, volume: VolumeId) -> Option<Epoch> {
        self.leases.held(volume, self.clock.boot())
    }

    /// The same, if this node has also made the volume writable under it.
    pub fn writable_epoch(&self, volume: VolumeId) -> Option<Epoch> {
        self.holds(volume).filter(|epoch| self.volumes.promoted.is_writable(volume, *epoch))
    }

    pub fn lease(&self, volume: VolumeId) -> Option<LeaseView> {
        self.leases.view(volume)
    }

    pub fn placement(&self, volume: VolumeId) -> Option<Placement> {
        self.map_view().placement(&volume).map(|p| Placement::clone(p))
    }

    /// The volume's last master, if that has lost its copy.
    pub fn lost_copy(&self, volume: VolumeId) -> Option<(StoreId, LostCopy)> {
        let newest = self.volumes.masters.of(volume).map(|(epoch, _)| epoch);
        lost_copies::of(&self.map_view(), volume, newest.unwrap_or_default())
    }

    /// One of the services of a volume.
    pub fn service_of(&self, volume: VolumeId) -> Option<ServiceSpec> {
        self.map_view().service_with(&volume).map(|s| s.spec.clone())
    }

    /// One of the instances that run here with a volume.
    pub fn instance_of(&self, volume: VolumeId) -> Option<Instance> {
        locked(&self.services.instances).iter().find(|i| i.volume == volume).cloned()
    }

    /// Whether the volume's member may have been replaced while this agent was down. No voter would say so.
    pub(crate) fn may_be_replaced(&self, volume: VolumeId) -> bool {
        !self.volumes.masters.has_caught_up.load(std::sync::atomic::Ordering::Relaxed)
            && flocker_records::ensembles::votes_alone(&self.map_view(), volume)
    }

    /// The ready instances under leases that hold.
    pub fn serving(&self) -> HashMap<ServiceId, Serving> {
        locked(&self.services.instances)
            .iter()
            .filter(|i| self.services.readiness.has(i.service, i.epoch))
            .filter(|i| self.holds(i.volume) == Some(i.epoch) && !self.may_be_replaced(i.volume))
            .map(|i| (i.service, Serving { address: i.address, epoch: i.epoch }))
            .collect()
    }

    /// The ports of the nodes' HTTP listeners.
    pub fn http_ports(&self) -> Vec<u16> {
        self.members
            .borrow()
            .nodes
            .values()
            .filter_map(|node| Some(node.facts.http?.port()))
            .collect()
    }

    /// Gives the proxy the routes as they are now.
    pub fn refresh_routes(&self) {
        self.routes.refresh(self);
    }

    /// Whether the service was started as it is now wanted, with the secrets that there are now.
    pub fn is_current(&self, service: &ServiceSpec) -> bool {
        self.services
            .readiness
            .is_current(service.id, &spec_hash::spec_hash(&self.map_view(), service))
    }

    /// Reads again what runs here.
    pub async fn refresh_instances(&self) {
        let mut fresh = self.engine.instances().await;
        fresh.retain(|instance| instance.one_of.is_none());
        for (instance, wanted) in fresh.iter().filter_map(|it| Some((it, it.wanted_as.as_ref()?))) {
            self.services.readiness.adopt(instance.service, wanted);
        }
        *locked(&self.services.instances) = fresh;
    }

    /// This node's release of the volume was not taken up: it may claim it again.
    pub fn reopen(&self, volume: VolumeId) {
        self.elections().reopened(volume);
        self.wake.for_volume(volume);
    }

    /// The epoch under which this node is a working master: every service that is to run answers, jobs apart.
    pub fn serves(&self, volume: VolumeId) -> Option<Epoch> {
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

    pub fn now(&self) -> BootTime {
        self.clock.boot()
    }
}
