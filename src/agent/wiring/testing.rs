//! A cluster of production agents on the simulator, for unit tests.
//!
//! The agents share the test's runtime, so a test can use their [`Context`]. Time is virtual and UDP is simulated.
//! Services run on a [`FakeEngine`], volumes are in a [`MemoryBackend`], and the guard agrees to everything.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{Name, StoreId, VolumeId};
use flocker_engine::guard::wire::{Reply, Request};
use flocker_gossip::addresses::AddressBookStore;
use flocker_gossip::map::free_space;
use flocker_gossip::membership::Liveness;
use flocker_gossip::model::{ServiceSpec, VolumeSpec};
use flocker_protocol::config::UpOptions;
use flocker_protocol::config::storage::StorageChoice;
use flocker_protocol::style::Style;
use flocker_replicate::backend::memory::{Held, MemoryBackend, Operation};
use flocker_restic::BackupStore;
use flocker_simulator::{NodeClock, guard};
use futures_util::FutureExt as _;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tempfile::TempDir;
use tokio::task::JoinSet;

mod backup_store;
mod containers;
mod members;
mod run;
mod tests;

use super::tasks::Resources;
use crate::agent::api::AgentOperations;
use crate::agent::features::Features;
use crate::agent::{Agent, Platform};
use crate::api::client::Client;
use crate::api::{TokenCreate, TokenOperations as _};
use crate::engine::fake::FakeEngine;
use crate::engine::{Engine, Instance};
use members::MemberView;
use run::Run;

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

/// Long enough that no lease expires during a real-time test on a busy machine.
const LEASE: Duration = Duration::from_secs(30);
const REPLACE_AFTER: Duration = Duration::from_secs(600);
/// How long [`eventually`] waits before it fails the test.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_POLL_PAUSE: Duration = Duration::from_millis(200);
/// The directory of a node that has its host paths.
const HOST_ROOT: &str = "host";
const UPTIME: Duration = Duration::from_secs(3600);

/// Numbers the nodes' addresses. A process can have several clusters.
static NODES: AtomicU16 = AtomicU16::new(1);

pub(crate) fn name(text: &str) -> Name {
    Name::new(text).expect("a valid name")
}

/// Polls until `probe` returns a value, and fails the test if it never does.
pub(crate) async fn eventually<T>(what: &str, mut probe: impl AsyncFnMut() -> Option<T>) -> T {
    let polling = async {
        let mut pause = Duration::from_millis(5);
        loop {
            if let Some(value) = probe().await {
                return value;
            }
            tokio::time::sleep(pause).await;
            pause = MAX_POLL_PAUSE.min(pause * 5 / 4);
        }
    };
    let found = tokio::time::timeout(WAIT_TIMEOUT, polling).await;
    found.unwrap_or_else(|_elapsed| panic!("timed out waiting until {what}"))
}

/// What the nodes of a cluster run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Profile {
    /// No controllers, so that a test can run their steps itself.
    Passive,
    /// All tasks, without Docker.
    Processes,
    /// All tasks, with Docker.
    Containers,
}

/// Nodes `node-1`, `node-2` and so on. Dropping it ends their tasks.
#[derive(Default)]
pub(crate) struct TestCluster {
    pub(crate) nodes: Vec<TestNode>,
    /// Replaces the default `monitor` in the projects that it deploys.
    pub(crate) monitor: Option<Duration>,
    isolated: Mutex<BTreeSet<StoreId>>,
    tasks: JoinSet<()>,
    backups: Arc<backup_store::MemoryStore>,
    _run: Option<Run>,
}

/// One agent.
pub(crate) struct TestNode {
    pub(crate) cx: Arc<Features>,
    /// The same engine as in the context, for injecting failures.
    pub(crate) engine: Arc<FakeEngine>,
    /// The API, as the CLI would call it.
    pub(crate) api: AgentOperations,
    /// Where it looks for its peers.
    pub(crate) book: AddressBookStore,
    agent: Agent,
    ip: Ipv4Addr,
    members: MemberView,
    pool: Arc<MemoryBackend>,
    space: Arc<Space>,
    /// A passive node keeps open what its controllers would have taken.
    _resources: Option<Resources>,
    pub(crate) directory: TempDir,
}

/// The nodes of this region have plain directories beside their pool.
pub(crate) const DUAL_STORAGE: &str = "dual";

fn backend(region: &str, pool: Arc<MemoryBackend>) -> Arc<dyn flocker_replicate::Backend> {
    if region == DUAL_STORAGE {
        let plain = Arc::new(MemoryBackend::new().expect("a backend"));
        return Arc::new(flocker_replicate::DualBackend::new(pool, plain).expect("a backend"));
    }
    pool
}

impl TestCluster {
    pub(crate) async fn start(size: u8) -> Self {
        Self::simulate(&vec!["test"; size.into()], Profile::Processes).await
    }

    pub(crate) async fn without_controllers(size: u8) -> Self {
        Self::simulate(&vec!["test"; size.into()], Profile::Passive).await
    }

    async fn simulate(regions: &[&str], profile: Profile) -> Self {
        let run = Run::enter();
        let cluster = Self::create(regions, profile, simulated_address).boxed_local().await;
        Self { _run: Some(run), ..cluster }
    }

    /// One node for each region, outside the simulator: for tests that need TCP, child processes or FUSE.
    pub(crate) async fn in_real_time(regions: &[&str], profile: Profile) -> Self {
        let cluster = Self::create(regions, profile, loopback_address).boxed_local().await;
        // A busy machine must neither make a node suspect nor affect placement.
        if profile != Profile::Passive {
            cluster.stop_task("pressure");
        }
        for node in 0..regions.len() {
            cluster.change_member(node, |member| {
                member.liveness = Liveness::Live;
                member.load = None;
                member.facts.capacity = None;
            });
        }
        cluster
    }

    async fn create(regions: &[&str], profile: Profile, address: fn(u16) -> SocketAddrV4) -> Self {
        let mut cluster = Self::default();
        let clock = NodeClock::with_uptime(UPTIME);
        for (number, region) in (1..).zip(regions) {
            let address = address(NODES.fetch_add(1, Ordering::Relaxed));
            let node = (format!("node-{number}"), number);
            let added = Box::pin(cluster.add_node(node, region, profile, address, clock));
            added.await.expect("the agent starts");
        }
        if profile == Profile::Containers {
            cluster.until_architectures_are_known().await;
        }
        cluster.until_connected().await;
        cluster
    }

    /// Has a new machine with Docker join a simulated cluster under this name.
    pub(crate) async fn join(&mut self, node: &str) -> anyhow::Result<()> {
        let number = NODES.fetch_add(1, Ordering::Relaxed);
        let node = (node.to_owned(), u64::from(number));
        let clock = NodeClock::with_uptime(UPTIME);
        let address = simulated_address(number);
        Box::pin(self.add_node(node, "test", Profile::Containers, address, clock)).await?;
        self.until_architectures_are_known().await;
        self.until_connected().await;
        Ok(())
    }

    async fn add_node(
        &mut self,
        (node, seed): (String, u64),
        region: &str,
        profile: Profile,
        address: SocketAddrV4,
        clock: NodeClock,
    ) -> anyhow::Result<()> {
        let directory = tempfile::tempdir().expect("a directory");
        let mut options = options(directory.path(), address);
        options.name = Some(name(&node));
        options.region = Some(name(region));
        if let Some(first) = self.nodes.first() {
            let token = first.api.create_token(TokenCreate::lasting(600_000)).await;
            options.join = Some(token.expect("a token").join);
        }
        // An agent that finds no guard would start this program as one.
        let guard = guard::serve(directory.path(), |_, request| match request {
            Request::Extend(_) => Reply::Extended(Vec::new()),
            Request::List => Reply::Held(Vec::new()),
            _ => Reply::Done,
        });
        self.tasks.spawn(guard.expect("listens"));
        if profile == Profile::Containers {
            self.tasks.spawn(containers::fake_docker(&options.docker));
        }

        let engine = Arc::new(FakeEngine::new(Arc::new(clock)));
        let opened: Arc<dyn Engine> = engine.clone();
        let pool = Arc::new(MemoryBackend::new().expect("a backend"));
        let space = Arc::<Space>::default();
        let members = MemberView::default();
        let backups: Arc<dyn BackupStore> = self.backups.clone();
        let is_simulated = !address.ip().is_loopback();
        let platform = Platform {
            backup_store: is_simulated.then_some(backups),
            clock: Arc::new(clock),
            backend: Some(backend(region, Arc::clone(&pool))),
            engine: Some(Box::new(move |_| Arc::clone(&opened))),
            state_disk: Some(space.clone()),
            members: Some(members.shown.subscribe()),
            host_root: directory.path().join(HOST_ROOT),
            ..Platform::default()
        };
        let random = StdRng::seed_from_u64(seed);
        let opening = Box::pin(Agent::open(&options, None, &platform, random));
        let (agent, resources) = opening.await?;
        self.tasks.spawn(members.clone().follow(resources.plane.members.clone()));
        let api = resources.operations.clone();
        let book = resources.plane.book.clone();
        let unused = if profile == Profile::Passive {
            agent.spawn_infrastructure(&resources);
            Some(resources)
        } else {
            agent.spawn_tasks(resources, &options);
            None
        };
        self.nodes.push(TestNode {
            cx: Arc::clone(&agent.cx),
            engine,
            api,
            book,
            agent,
            ip: *address.ip(),
            members,
            pool,
            space,
            _resources: unused,
            directory,
        });
        Ok(())
    }

    /// Ends a task on all nodes, for a test that does its work by hand.
    pub(crate) fn stop_task(&self, name: &str) {
        self.nodes.iter().for_each(|node| node.stop_task(name));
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

    /// Waits until all nodes that are not isolated have the same map.
    pub(crate) async fn converge(&self) {
        eventually("the maps are equal", async || {
            let connected =
                self.nodes.iter().filter(|node| !locked(&self.isolated).contains(&node.cx.me));
            let roots: Vec<_> = connected.map(|node| node.cx.map.root()).collect();
            roots.iter().all(|root| *root == roots[0]).then_some(())
        })
        .await;
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        let tasks = self.agent.supervisor.states();
        tasks.iter().for_each(|task| self.agent.supervisor.abort(&task.name));
        if let Some(control) = self.agent.control.take() {
            // The first poll tells the thread to end.
            control.stop().now_or_never();
        }
        // The supervisor restarts a task that fails or panics, which would hide that from the test.
        let failed = tasks.iter().find(|task| task.last_error.is_some());
        assert!(failed.is_none() || std::thread::panicking(), "{failed:?}");
    }
}

impl TestNode {
    /// Ends one of its tasks.
    pub(crate) fn stop_task(&self, name: &str) {
        let supervisor = &self.agent.supervisor;
        assert!(supervisor.states().iter().any(|task| task.name == name), "no task '{name}'");
        supervisor.abort(name);
    }

    /// A client of its socket.
    pub(crate) fn client(&self) -> Client {
        Client::new(self.directory.path().join("api.sock"), WAIT_TIMEOUT)
    }

    pub(crate) fn volume(&self, volume: &str) -> VolumeSpec {
        self.cx.map_view().volume_named(&name(volume)).expect("the volume exists").spec.clone()
    }

    pub(crate) fn service(&self, service: &str) -> ServiceSpec {
        self.cx.map_view().service_named(&name(service)).expect("the service exists").spec.clone()
    }

    /// Creates a directory of the machine with these files.
    pub(crate) fn create_host_path(&self, path: &str, files: &[&str]) {
        let directory = self.directory.path().join(HOST_ROOT).join(path.trim_start_matches('/'));
        std::fs::create_dir_all(&directory).expect("creates");
        for file in files {
            std::fs::File::create_new(directory.join(file)).expect("creates");
        }
    }

    /// From now on the node finds its disk full.
    pub(crate) fn fill_disk(&self) {
        self.space.is_full.store(true, Ordering::SeqCst);
    }

    /// Holds its storage at the first attempt at the operation for which `is_due` is true.
    pub(crate) async fn hold_at(&self, operation: Operation, is_due: impl Fn() -> bool) -> Held {
        let mut attempts = self.pool.hold(operation);
        loop {
            let attempt = tokio::time::timeout(WAIT_TIMEOUT, attempts.recv()).await.ok().flatten();
            let held = attempt.unwrap_or_else(|| panic!("timed out waiting for {operation:?}"));
            if is_due() {
                return held;
            }
        }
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

#[derive(Debug, Default)]
struct Space {
    is_full: AtomicBool,
}

impl free_space::Disk for Space {
    fn free_bytes(&self) -> Option<u64> {
        self.is_full.load(Ordering::SeqCst).then_some(0)
    }
}

/// Each node has its own IP address, because loss is set between those.
fn simulated_address(node: u16) -> SocketAddrV4 {
    let [high, low] = node.to_be_bytes();
    SocketAddrV4::new(Ipv4Addr::new(198, 18, high, low), 4523)
}

/// Each process has its own IP address, and each node two ports below the ephemeral range.
fn loopback_address(node: u16) -> SocketAddrV4 {
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    SocketAddrV4::new(Ipv4Addr::new(127, 128 | high, middle, low), 10_000 + 2 * node)
}

/// Options that keep the node on its address and inside its directory.
fn options(directory: &Path, control: SocketAddrV4) -> UpOptions {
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
        bind: (*control.ip()).into(),
        control_port: control.port(),
        data_port: control.port() + 1,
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
        quarantine_after: Duration::from_secs(7 * 24 * 3600),
        seeds: Vec::new(),
        outside: None,
        exit_with_parent: false,
        style: Style::default(),
    }
}
