//! A cluster of agents in one process, for unit tests.
//!
//! Each node has a real [`Context`] with the real map, leases and replicator. Services run on a
//! [`FakeEngine`], volumes are in a [`MemoryBackend`], control messages travel over a
//! [`MemoryNet`], and volume data over QUIC on loopback. All nodes are live unless a test says otherwise.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flocker_base::{Clock, ClusterId, Name, StoreId, SystemClock, VolumeId};
use flocker_gossip::addresses::AddressBookStore;
use flocker_gossip::control::{Admission, Kind, MemoryNet};
use flocker_gossip::identity::{Authority, NodeIdentity};
use flocker_gossip::join::{BlockedTokens, Redemptions};
use flocker_gossip::lease::{self, LeaseConfig, LeaseEvent};
use flocker_gossip::map::sync::{self, Peer, PeerView};
use flocker_gossip::map::{Edit, Map, MapConfig, free_space};
use flocker_gossip::membership::{Liveness, Member, View};
use flocker_gossip::model::{NodeFacts, NodeSpec, ServiceSpec, VolumeSpec};
use flocker_gossip::store::StateDb;
use flocker_quic::{Endpoint, EndpointConfig, Peers};
use flocker_replicate::Backend;
use flocker_replicate::backend::memory::MemoryBackend;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tempfile::TempDir;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

mod containers;

use super::build_context;
use crate::agent::api::AgentOperations;
use crate::agent::api::tokens::TokenContext;
use crate::agent::config::UpOptions;
use crate::agent::config::storage::StorageChoice;
use crate::agent::context::Context;
use crate::agent::node::admission::AdmissionState;
use crate::agent::node::control_plane::ControlPlane;
use crate::agent::node::docker::DockerStatus;
use crate::agent::node::removed::Refused;
use crate::agent::node::state_dir::StateDir;
use crate::agent::node::storage::Storage;
use crate::agent::peer::data_port::{self, DataPort};
use crate::agent::peer::rpc_server::RpcServer;
use crate::agent::state::readiness::Admitted;
use crate::agent::volume::controller;
use crate::agent::volume::hooks::HookState;
use crate::engine::fake::FakeEngine;
use crate::engine::{Engine, Instance};
use crate::style::Style;

/// One service `db` with the volume `data`, which has one replica if there is a node for it.
pub(crate) const DATABASE: &str = "\
services:
  db:
    command: [serve]
    volumes: ['data:/data']
volumes:
  data:
    x-flocker: {replicas: 1, remote-replicas: 0}
";

/// Long enough that no lease expires during a test on a busy machine.
const LEASE: Duration = Duration::from_secs(30);
const REPLACE_AFTER: Duration = Duration::from_secs(600);
/// How long [`eventually`] waits before it fails the test.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const LOOPBACK: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

pub(crate) fn name(text: &str) -> Name {
    Name::new(text).expect("a valid name")
}

/// Polls until `probe` returns a value, and fails the test if it never does.
pub(crate) async fn eventually<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
    let polling = async {
        loop {
            if let Some(value) = probe().await {
                return value;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let found = tokio::time::timeout(WAIT_TIMEOUT, polling).await;
    found.unwrap_or_else(|_elapsed| panic!("timed out waiting until {what}"))
}

/// Nodes `node-1`, `node-2` and so on. Dropping it ends their tasks.
pub(crate) struct TestCluster {
    pub(crate) nodes: Vec<TestNode>,
    pub(crate) net: MemoryNet,
    members: watch::Sender<Arc<View>>,
    tasks: JoinSet<()>,
}

/// One agent.
pub(crate) struct TestNode {
    pub(crate) cx: Arc<Context>,
    /// The same engine as in the context, for injecting failures.
    pub(crate) engine: Arc<FakeEngine>,
    /// The API, as the CLI would call it.
    pub(crate) api: AgentOperations,
    /// Where it looks for its peers.
    pub(crate) book: AddressBookStore,
    space: Arc<Space>,
    lease_events: Option<mpsc::Receiver<LeaseEvent>>,
    directory: TempDir,
}

impl TestCluster {
    /// Starts the nodes with their reconcile loops.
    pub(crate) async fn start(size: u8) -> Self {
        Self::without_controllers(size).await.with_controllers()
    }

    fn with_controllers(self) -> Self {
        let mut cluster = self;
        for node in &mut cluster.nodes {
            let hooks = HookState::open(&node.directory.path().join("readied")).expect("opens");
            let (cx, mut events) =
                (Arc::clone(&node.cx), node.lease_events.take().expect("unused"));
            cluster.tasks.spawn(async move {
                let run = controller::run(cx, REPLACE_AFTER, hooks.into(), &mut events, never());
                run.await.expect("the reconcile loop runs");
            });
        }
        cluster
    }

    /// Starts the nodes without their reconcile loops, so that a test can run steps itself.
    pub(crate) async fn without_controllers(size: u8) -> Self {
        Self::create(&vec!["test"; size.into()], false).await
    }

    async fn create(regions: &[&str], docker: bool) -> Self {
        let id = ClusterId::from_bytes([1; 16]);
        let authority = Authority::generate(id, SystemClock.wall()).expect("an authority");
        let disks: Vec<Disk> =
            (1..).zip(regions).map(|it| Disk::create(it, id, &authority)).collect();
        let nodes =
            disks.iter().map(|disk| (disk.store(), Arc::new(disk.member(docker)))).collect();
        let (publisher, members) = watch::channel(Arc::new(View { nodes }));
        let maps = Arc::new(AllMaps(disks.iter().map(|disk| disk.map.clone()).collect()));
        let (net, tasks) = (MemoryNet::new(), JoinSet::new());
        let mut cluster = Self { nodes: Vec::new(), net, members: publisher, tasks };
        let mut addresses = Vec::new();
        for disk in disks {
            if docker {
                cluster
                    .tasks
                    .spawn(containers::fake_docker(&options(disk.directory.path()).docker));
            }
            let plane = cluster.control_plane(&disk, &members, &maps).await;
            let (book, control) = (plane.book.clone(), plane.endpoint.local_addr());
            let store = disk.store();
            addresses.push((book, store, control, Box::pin(cluster.add_node(disk, plane)).await));
        }
        for (book, ..) in &addresses {
            for (_, store, control, data) in &addresses {
                book.learn(*store, &[*control], &[*data]).expect("learns the addresses");
            }
        }
        cluster.converge().await;
        cluster
    }

    /// Deploys a Compose file through the first node, and waits until every map has it.
    pub(crate) async fn deploy(&self, file: &str) {
        self.try_up_as("test", file, |request| request.adopt = Some(true)).await.expect("deploys");
    }

    /// Waits until a node serves the volume and has announced it, and returns that node.
    pub(crate) async fn master_of(&self, volume: VolumeId) -> &TestNode {
        let is_master = |node: &&TestNode| {
            let announced = node.cx.placement(volume).map(|placement| placement.epoch);
            announced.is_some() && node.cx.serves(volume) == announced
        };
        let master =
            eventually("the volume has a master", async || self.nodes.iter().find(is_master)).await;
        self.converge().await;
        master
    }

    /// Changes what membership says of a node, which keeps running.
    pub(crate) fn set_liveness(&self, node: usize, liveness: Liveness) {
        self.change_member(node, |member| member.liveness = liveness);
    }

    /// Changes what all nodes know of one.
    pub(crate) fn change_member(&self, node: usize, change: impl FnOnce(&mut Member)) {
        let (store, mut nodes) = (self.nodes[node].cx.me, self.members.borrow().nodes.clone());
        change(Arc::make_mut(nodes.get_mut(&store).expect("a member")));
        self.members.send_replace(Arc::new(View { nodes }));
    }

    /// Waits until all nodes have the same map.
    pub(crate) async fn converge(&self) {
        let same = || self.nodes.iter().all(|n| n.cx.map.root() == self.nodes[0].cx.map.root());
        eventually("the maps are equal", async || same().then_some(())).await;
    }

    async fn control_plane(
        &mut self,
        disk: &Disk,
        members: &watch::Receiver<Arc<View>>,
        maps: &Arc<AllMaps>,
    ) -> ControlPlane {
        let (store, db) = (disk.store(), &disk.state.db);
        let (wire, seed) = (self.net.node(store), u64::from(disk.number));
        let (map_sync, push, pull) =
            sync::build(disk.map.clone(), Arc::clone(&wire), Arc::<AllMaps>::clone(maps), seed);
        let (leases, driver, votes) =
            lease::start(LeaseConfig::of(LEASE), db, Arc::clone(&wire), clock(), seed)
                .expect("the leases start");
        for (kind, handler) in [(Kind::MapPush, push), (Kind::MapPull, pull), (Kind::Lease, votes)]
        {
            self.net.handle(store, kind, handler);
        }
        self.tasks.spawn(async move { map_sync.run(never()).await.expect("the map syncs") });
        self.tasks.spawn(async move { driver.run(never()).await });

        // It carries no messages: a move watches the connection to notice that its target is gone.
        let (config, identity) = (EndpointConfig::control(LOOPBACK), disk.state.identity.to_quic());
        let endpoint = Endpoint::bind_with_clock(&config, &identity, clock()).expect("binds");
        let listening = endpoint.clone();
        self.tasks.spawn(async move {
            let mut open = Vec::new();
            while let Some(connection) = listening.accept().await {
                open.push(connection);
            }
        });
        let book = AddressBookStore::open(db.database()).expect("opens");
        ControlPlane {
            peers: Peers::new(endpoint.clone(), book.control()),
            endpoint,
            wire,
            map: disk.map.clone(),
            lease_events: leases.events(),
            leases,
            members: members.clone(),
            member_events: broadcast::channel(1).1,
            book,
            standing: AdmissionState {
                redemptions: Redemptions::new(db.database()),
                blocked: BlockedTokens::default(),
                admission: Arc::new(AdmitAll),
                refused: Refused::default(),
            },
            containers: DockerStatus::look(options(disk.directory.path()).docker).await,
        }
    }

    /// Builds the node's context and starts its servers. Returns the address of its data port.
    async fn add_node(&mut self, disk: Disk, plane: ControlPlane) -> SocketAddr {
        let Disk { number, directory, state, space, .. } = disk;
        let storage = Storage {
            backend: Arc::new(MemoryBackend::new().expect("a backend")) as Arc<dyn Backend>,
            kind: name("memory"),
            folder: directory.path().to_owned(),
            shown: String::new(),
            pool: None,
        };
        let engine = Arc::new(FakeEngine::new(clock()));
        let open_engine =
            async { Ok((Arc::clone(&engine) as Arc<dyn Engine>, (), Admitted::default())) };
        let (options, random) = (options(directory.path()), StdRng::seed_from_u64(number.into()));
        let platform = crate::agent::Platform::default();
        let built =
            build_context(&options, (&state, &storage), &plane, open_engine, &platform, random);
        let (cx, (), (endpoint, peers)) = built.await.expect("builds the context");

        let server = Arc::new(RpcServer::new(tokio::runtime::Handle::current()));
        server.ready(Arc::clone(&cx));
        self.net.handle(cx.me, Kind::Agent, server);
        let (address, port) = (endpoint.local_addr(), DataPort::of(&cx, &plane.standing.admission));
        self.tasks.spawn(data_port::run(endpoint, peers, port, never()));
        let replicator = cx.replicator.clone();
        self.tasks.spawn(async move { replicator.run(never()).await });

        let AdmissionState { redemptions, blocked, .. } = plane.standing;
        let tokens = TokenContext { own_address: LOOPBACK, redemptions, blocked };
        let api = AgentOperations {
            cx: Arc::clone(&cx),
            authority: ([0; 32], false),
            tokens,
            project_edits: Arc::default(),
            fetches: Arc::default(),
        };
        let (book, lease_events) = (plane.book, Some(plane.lease_events));
        self.nodes.push(TestNode { cx, engine, api, book, space, lease_events, directory });
        address
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        // The network holds the handlers, and they hold the network.
        for node in &self.nodes {
            self.net.remove(node.cx.me);
        }
    }
}

impl TestNode {
    pub(crate) fn volume(&self, volume: &str) -> VolumeSpec {
        self.cx.map_view().volume_named(&name(volume)).expect("the volume exists").spec.clone()
    }

    pub(crate) fn service(&self, service: &str) -> ServiceSpec {
        self.cx.map_view().service_named(&name(service)).expect("the service exists").spec.clone()
    }

    /// From now on the node finds its disk full.
    pub(crate) fn fill_disk(&self) {
        self.space.is_full.store(true, Ordering::SeqCst);
    }

    /// The service's instance on this node, if it runs here.
    pub(crate) async fn instance(&self, service: &ServiceSpec) -> Option<Instance> {
        self.engine.instances().await.into_iter().find(|instance| instance.service == service.id)
    }

    /// The volume's writable directory, if this node has one.
    pub(crate) fn live(&self, volume: VolumeId) -> Option<PathBuf> {
        self.cx.backend.live(volume).ok().flatten()
    }

    /// Writes a file into the volume, as its service would.
    #[expect(clippy::disallowed_methods, reason = "a service's file, not a state file")]
    pub(crate) fn write(&self, volume: VolumeId, file: &str, content: &str) {
        let live = self.live(volume).expect("the volume is writable");
        std::fs::write(live.join(file), content).expect("writes");
    }

    pub(crate) fn read(&self, volume: VolumeId, file: &str) -> String {
        let live = self.live(volume).expect("the volume is writable");
        std::fs::read_to_string(live.join(file)).expect("the file exists")
    }

    /// The kinds of the events that this node has recorded, oldest first.
    pub(crate) async fn event_kinds(&self) -> Vec<String> {
        let events = self.cx.events.after(0, Duration::ZERO).await.events;
        events.into_iter().map(|event| event.kind).collect()
    }
}

/// What a node stores, before anything of it runs.
struct Disk {
    number: u8,
    directory: TempDir,
    state: StateDir,
    map: Map,
    space: Arc<Space>,
}

#[derive(Debug, Default)]
struct Space {
    is_full: AtomicBool,
}

impl free_space::Disk for Space {
    fn free_bytes(&self) -> Option<u64> {
        self.is_full.load(Ordering::SeqCst).then_some(0)
    }
}

impl Disk {
    fn create((number, region): (u8, &&str), cluster: ClusterId, authority: &Authority) -> Self {
        let (directory, now) = (tempfile::tempdir().expect("a directory"), SystemClock.wall());
        let folder = directory.path().to_owned();
        let db = StateDb::open(&folder.join("state.redb"), now, [number; 10]).expect("opens");
        let store = db.store_id();
        let identity =
            NodeIdentity::found(cluster, store, authority.clone(), now).expect("an identity");
        let (name, region) = (name(&format!("node-{number}")), name(region));
        let space = Arc::<Space>::default();
        let config = MapConfig { disk: Arc::<Space>::clone(&space), ..MapConfig::default() };
        let map = Map::open_with(db.open_map().expect("opens"), store, clock(), config);
        let map = map.expect("opens");
        let node = NodeSpec::new(store, name.clone(), region.clone());
        map.edit([Edit::PutNode(node)]).expect("records the node");
        let (known, seeds) = (Vec::new(), Vec::new());
        let state = StateDir { folder, db, identity, name, region, known, seeds, founded: false };
        Self { number, directory, state, map, space }
    }

    fn store(&self) -> StoreId {
        self.state.db.store_id()
    }

    fn member(&self, docker: bool) -> Member {
        Member {
            facts: NodeFacts {
                name: self.state.name.clone(),
                region: self.state.region.clone(),
                control: LOOPBACK,
                data: LOOPBACK,
                http: None,
                version: crate::agent::node::capability::announcement(),
                zone: None,
                public: None,
                capacity: None,
                storage: Some(name("memory")),
                docker,
            },
            liveness: Liveness::Live,
            since: SystemClock.boot(),
            incarnation: self.state.db.incarnation(),
            map_root: None,
            load: None,
            values: BTreeMap::new(),
        }
    }
}

/// Gives map synchronisation every node's current root, as membership would.
struct AllMaps(Vec<Map>);

impl PeerView for AllMaps {
    fn live(&self) -> Vec<Peer> {
        let peer =
            |map: &Map| Peer { store: map.actor(), region: self.region(), root: Some(map.root()) };
        self.0.iter().map(peer).collect()
    }

    fn region(&self) -> Name {
        name("test")
    }
}

struct AdmitAll;

impl Admission for AdmitAll {
    fn is_removed(&self, _store: StoreId) -> bool {
        false
    }
}

fn clock() -> Arc<dyn Clock> {
    Arc::new(SystemClock)
}

/// A token that is never cancelled: tasks end when the cluster is dropped.
fn never() -> CancellationToken {
    CancellationToken::new()
}

/// Options that keep the node on loopback and inside its directory.
fn options(directory: &Path) -> UpOptions {
    UpOptions {
        join: None,
        name: None,
        default_name: name("test"),
        region: None,
        zone: None,
        witness: false,
        state_dir: directory.to_owned(),
        storage: StorageChoice::Auto,
        pool_bytes: None,
        socket: directory.join("api.sock"),
        bind: LOOPBACK.ip(),
        control_port: 0,
        data_port: 0,
        http: None,
        https_port: 0,
        ftp_ports: 50_000..=50_999,
        metrics: None,
        proxy_protocol_from: Vec::new(),
        forwarded_from: Vec::new(),
        client_connections: 0,
        max_body: None,
        response_timeout: WAIT_TIMEOUT,
        advertise: None,
        public: None,
        lease: LEASE,
        replace_after: REPLACE_AFTER,
        docker: directory.join("docker.sock"),
        plugin: None,
        bandwidth: Vec::new(),
        watchdog: None,
        quarantine_after: Duration::MAX,
        seeds: Vec::new(),
        outside: None,
        exit_with_parent: false,
        style: Style::default(),
    }
}
