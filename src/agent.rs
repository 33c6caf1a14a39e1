//! The agent. This is the only file that composes the concrete parts; it decides nothing about a
//! volume, a service or a lease.
//!
//! ```text
//!   home ──▶ control plane (own thread: endpoint, membership, map, leases)
//!                 │ handles
//!                 ▼
//!   Parts ◀── guard, engine, backend, replicator, proxy, data port
//!     │
//!     ├─ volumes: look ─▶ reconcile ─▶ executor       (what to do, and doing it)
//!     ├─ guarding: leases ─▶ guard                    (until when a service may run)
//!     └─ operations, answers: API and other agents    (what people and peers ask)
//! ```

use std::net::{SocketAddr, TcpListener as StdListener};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use flocker_base::sync::locked;
use flocker_base::{Clock, SystemClock};
use flocker_gossip::lease::LeaseConfig;
use flocker_gossip::map::quarantine::QuarantineConfig;
use flocker_proxy::Proxy;
use flocker_quic::{Endpoint, EndpointConfig, Peers};
use flocker_replicate::Replicator;
use flocker_replicate::btrfs::Pool;
use rand::rngs::{StdRng, SysRng};
use rand::{RngExt as _, SeedableRng as _};
use tokio::net::TcpListener;
use tokio::sync::watch;

mod api;
mod catalog;
pub mod config;
mod context;
pub mod deploy;
mod ingress;
mod maintenance;
mod migration;
mod node;
mod peer;
mod placement;
mod plugin;
mod routing;
pub mod rpc;
mod service;
mod snapshot;
mod state;
mod telemetry;
mod volume;

use crate::api::server::{ServerConfig, serve};
use crate::api::socket::ApiSocket;
use crate::api::{ApiError, ErrorCode};
use crate::guard::GuardStatus;
use crate::supervisor::{BackOff, Supervisor};
use api::{AgentOperations, tokens};
use config::UpOptions;
use context::Context;
use ingress::links;
use maintenance::node_removal::{self, NodeRemoval};
use migration::evacuate;
use node::address::{self, Advertised};
use node::certificate::{self, Certificate};
use node::control_plane::{self, ControlPlane, ControlThread, in_use};
use node::data_dialer::DataDialer;
use node::docker::DockerStatus;
use node::image_store::ImageStore;
use node::removed::RemovedFlag;
use node::setup::Setup;
use node::state_dir::StateDir;
use node::storage::{self, Storage};
use peer::data_port::{self, DataPort};
use peer::rpc_server::RpcServer;
use service::deadlines::{self, Fencing};
use service::images;
use service::stateless::controller;
use snapshot::scrub;
use state::events::EventLog;
use state::operations::Moves;
use state::wakeups::Wake;
use state::{docker_volumes, health, locks, masters, mounts, promoted, readiness, verification};
use volume::fence::LeaseFence;
use volume::{hooks, pending_edits};

// The paths under which these modules were first released.
pub use api::status;
pub use node::map_repair as repair;
pub use placement::{allocate, repair as mending, voters as voting};
pub use state::quiesce as stillness;
pub use volume::reconcile;

/// Time for each task to end when the agent stops.
const STOP_EACH: Duration = Duration::from_secs(3);

/// Runs the agent until it is told to stop: by SIGINT, SIGTERM, or the end of its parent if the
/// options say so.
///
/// # Errors
/// What keeps it from starting, or what made it stop.
pub async fn run(options: UpOptions) -> Result<()> {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock);
    let random = StdRng::try_from_rng(&mut SysRng).context("the system gives no randomness")?;
    let mut agent = Agent::start(&options, clock, random).await?;
    agent.greet(&options);
    let why = agent.wait(&options).await;
    let hand_over = !matches!(why, Ok(End::ParentGone));
    let pool = agent.pool.take();
    agent.stop(hand_over).await;
    if let Some(pool) = pool {
        Storage::close(pool);
    }
    why.map(drop)
}

/// Why an agent ends by wish.
enum End {
    /// A signal.
    Told,
    /// Whoever started it is gone.
    ParentGone,
}

struct Agent {
    cx: Arc<Context>,
    supervisor: Supervisor,
    control: Option<ControlThread>,
    founded: bool,
    /// What the volumes are on, for people.
    storage: String,
    pool: Option<Pool>,
}

impl Agent {
    async fn start(options: &UpOptions, clock: Arc<dyn Clock>, mut random: StdRng) -> Result<Self> {
        // Whoever has the socket has the node: taken first, so that a second agent changes nothing.
        let socket = ApiSocket::bind(&options.socket).await?;
        let http = bind_http(options.http)?;
        let state_dir = StateDir::open(options, &*clock, &mut random).await?;
        let storage = Storage::open(&state_dir.folder, options, state_dir.db.store_id(), &clock)?;
        let supervisor = Supervisor::new(Arc::clone(&clock), BackOff::default())
            .map_err(|e| anyhow!("the supervisor's settings: {e}"))?;
        let rpc_server = Arc::new(RpcServer::new(tokio::runtime::Handle::current()));
        let leases = LeaseConfig::of(options.lease);
        let fencing = Fencing::of(&leases);
        let setup = Setup {
            bind: SocketAddr::new(options.bind, options.control_port),
            advertised: Advertised::of(options),
            http: http.as_ref().map(|(address, _)| *address),
            zone: options.zone.clone(),
            folder: storage.folder.clone(),
            storage: storage.kind.clone(),
            witness: options.witness,
            quarantine: QuarantineConfig { after: options.quarantine_after },
            leases,
            answers: rpc_server.clone(),
            containers: DockerStatus::look(options.docker.clone()).await,
            clock: Arc::clone(&clock),
            seeds: [random.random(), random.random()],
        };
        let (plane, control) = control_plane::start(&state_dir, setup).await?;
        let started = Self::compose(
            options,
            (&state_dir, &storage),
            (&plane, &supervisor),
            clock,
            random,
            fencing,
        )
        .await;
        let (cx, data) = match started {
            Ok(started) => started,
            Err(error) => {
                supervisor.shutdown(STOP_EACH).await;
                control.stop().await;
                return Err(error);
            }
        };
        rpc_server.ready(Arc::clone(&cx));
        let Storage { shown, pool, .. } = storage;
        let (control, founded) = (Some(control), state_dir.founded);
        let agent = Self { cx, supervisor, control, founded, storage: shown, pool };
        agent.spawn_tasks(plane, data, (http, options.https_port), fencing);
        let authority = state_dir.identity.authority();
        agent.spawn_api(socket, (authority.fingerprint(), authority.is_outside()));
        telemetry::spawn(&agent.supervisor, &agent.cx, options.metrics);
        plugin::spawn(&agent.supervisor, &agent.cx);
        for spawn in
            [maintenance::spawn, hooks::spawn, scrub::spawn, images::spawn, controller::spawn]
        {
            spawn(&agent.supervisor, &agent.cx);
        }
        Ok(agent)
    }

    /// Builds the parts on top of the control plane.
    async fn compose(
        options: &UpOptions,
        (state_dir, storage): (&StateDir, &Storage),
        (plane, supervisor): (&ControlPlane, &Supervisor),
        clock: Arc<dyn Clock>,
        mut random: StdRng,
        fencing: Fencing,
    ) -> Result<(Arc<Context>, (Endpoint, Peers))> {
        let (wake, masters) = (Arc::<Wake>::default(), Arc::<masters::Masters>::default());
        let promoted = Arc::new(promoted::Promoted::open(&state_dir.folder.join("promoted"))?);
        let endpoint = data_endpoint(options, state_dir, Arc::clone(&clock))?;
        let endpoints = vec![plane.endpoint.clone(), endpoint.clone()];
        let data_peers = Peers::new(endpoint.clone(), plane.book.data());
        let dialer = DataDialer::new(data_peers.clone(), plane);
        let fence = Arc::new(LeaseFence::new(plane, &promoted, &masters, &clock, &wake));
        let (config, peers) = (storage::replication(options), Arc::new(dialer.clone()));
        let (seed, backend) = (random.random(), Arc::clone(&storage.backend));
        let replicator = Replicator::new(config, backend, fence, peers, Arc::clone(&clock), seed)?;
        let (engine, guard, admitted) =
            deadlines::engine_and_guard(options, state_dir, plane, supervisor, &clock, fencing)
                .await?;
        let cx = Context {
            dialer: dialer.clone(),
            images: ImageStore::new(&options.docker, dialer.images()),
            proxy: Proxy::new(routing::config(options), Arc::new(dialer), Arc::clone(&clock)),
            me: state_dir.db.store_id(),
            name: state_dir.name.clone(),
            region: state_dir.region.clone(),
            zone: options.zone.clone(),
            storage: storage.kind.clone(),
            cluster: state_dir.identity.cluster(),
            host: address::service_address(options.bind),
            seeds: vec![Advertised::of(options).control.to_string()],
            certificate: Arc::new(Certificate::of(
                state_dir,
                options,
                endpoints,
                Arc::clone(&clock),
            )),
            started: clock.boot(),
            replace_after: options.replace_after,
            clock,
            events: EventLog::default(),
            map: plane.map.clone(),
            leases: plane.leases.clone(),
            members: plane.members.clone(),
            wire: Arc::clone(&plane.wire),
            control_peers: plane.peers.clone(),
            redemptions: plane.standing.redemptions.clone(),
            blocked: plane.standing.blocked.clone(),
            backend: Arc::clone(&storage.backend),
            health: health::NodeHealth::default(),
            replicator,
            engine: Arc::new(engine),
            guard,
            admitted,
            promoted,
            docker_volumes: docker_volumes::DockerVolumes::open(options, &state_dir.folder)?,
            hook_state: hooks::HookState::open(&state_dir.folder.join("readied"))?,
            masters,
            verification: verification::VerificationState::open(&state_dir.folder)?,
            elections: Mutex::default(),
            locks: locks::VolumeLocks::new(Arc::clone(&wake)),
            moves: Arc::new(Moves::default()),
            snapshot_mounts: mounts::SnapshotMounts::none(state_dir.db.store_id()),
            snapshot_operations: Arc::default(),
            readiness: readiness::Readiness::default(),
            instances: Mutex::default(),
            stateless: state::stateless::StatelessState::new(state_dir, data_peers.clone()),
            ingress: state::ingress::IngressState::default(),
            docker: Arc::clone(&plane.containers),
            busy: Mutex::default(),
            shutting_down: AtomicBool::new(false),
            removed: RemovedFlag::default(),
            snapshotting: Arc::default(),
            wake,
            reconciled: watch::Sender::new(0),
            random: Mutex::new(random),
        };
        Ok((Arc::new(cx), (endpoint, data_peers)))
    }

    fn spawn_tasks(
        &self,
        plane: ControlPlane,
        (endpoint, peers): (Endpoint, Peers),
        (http, https_port): (Option<(SocketAddr, StdListener)>, u16),
        fencing: Fencing,
    ) {
        let cx = &self.cx;
        let removal = Arc::new(NodeRemoval {
            cx: Arc::clone(cx),
            data_peers: peers.clone(),
            book: plane.book.clone(),
            refused: plane.standing.refused.clone(),
        });
        self.supervisor
            .spawn("revocation", move |stop| node_removal::run(Arc::clone(&removal), stop));
        let (p, e, admission) = (Arc::clone(cx), endpoint, plane.standing.admission);
        self.supervisor.spawn("data port", move |stop| {
            let (p, e, peers) = (Arc::clone(&p), e.clone(), peers.clone());
            let port = DataPort::of(&p, &admission);
            async move {
                data_port::run(e.clone(), peers, port, stop).await;
                e.close();
                Ok(())
            }
        });
        let p = Arc::clone(cx);
        self.supervisor
            .spawn("certificate", move |stop| certificate::run(Arc::clone(&p.certificate), stop));
        let p = Arc::clone(cx);
        self.supervisor.spawn("replication", move |stop| {
            let p = Arc::clone(&p);
            async move {
                p.replicator.run(stop).await;
                Ok(())
            }
        });
        let p = Arc::clone(cx);
        self.supervisor
            .spawn("guard deadlines", move |stop| deadlines::run(Arc::clone(&p), fencing, stop));
        let p = Arc::clone(cx);
        self.supervisor.spawn("tokens", move |stop| tokens::clear(Arc::clone(&p), stop));
        let events = Arc::new(tokio::sync::Mutex::new(plane.lease_events));
        let p = Arc::clone(cx);
        self.supervisor.spawn("volumes", move |stop| {
            let (p, events) = (Arc::clone(&p), Arc::clone(&events));
            async move { volume::controller::run(p, &mut *events.lock().await, stop).await }
        });
        let members = Arc::new(tokio::sync::Mutex::new(plane.member_events));
        let p = Arc::clone(cx);
        self.supervisor.spawn("events", move |stop| {
            let (p, members) = (Arc::clone(&p), Arc::clone(&members));
            async move {
                p.events.follow(&mut *members.lock().await, &*p.clock, stop).await;
                Ok(())
            }
        });
        let p = Arc::clone(cx);
        self.supervisor
            .spawn("waiting edits", move |stop| pending_edits::run(Arc::clone(&p), stop));
        let p = Arc::clone(cx);
        self.supervisor.spawn("links", move |stop| links::run(Arc::clone(&p), stop));
        if let Some((address, listener)) = http {
            self.spawn_doors(address, listener, https_port);
        }
    }

    /// The ports that clients come to.
    fn spawn_doors(&self, address: SocketAddr, listener: StdListener, https_port: u16) {
        let p = Arc::clone(&self.cx);
        self.supervisor.spawn("ports", move |stop| {
            ingress::run(Arc::clone(&p), address.ip(), https_port, stop)
        });
        let p = Arc::clone(&self.cx);
        self.supervisor.spawn("http proxy", move |stop| {
            let listener = listener.try_clone().and_then(TcpListener::from_std);
            let proxy = p.proxy.clone();
            async move {
                proxy.serve(listener.context("cannot listen for HTTP")?, stop).await;
                Ok(())
            }
        });
    }

    fn spawn_api(&self, socket: ApiSocket, authority: ([u8; 32], bool)) {
        let operations = Arc::new(AgentOperations { cx: Arc::clone(&self.cx), authority });
        let path = socket.path().to_owned();
        let first = Arc::new(Mutex::new(Some(socket)));
        self.supervisor.spawn("api", move |stop| {
            let (operations, path) = (operations.clone(), path.clone());
            let taken = locked(&first).take();
            async move {
                let socket = match taken {
                    Some(socket) => socket,
                    None => ApiSocket::bind(&path).await?,
                };
                serve(socket, operations, ServerConfig::default(), stop).await;
                Ok(())
            }
        });
    }

    /// Says where the node is and, on the first one, how the next joins.
    fn greet(&self, options: &UpOptions) {
        let cx = &self.cx;
        tracing::info!(
            node = %cx.name, region = %cx.region, store = %cx.me,
            cluster = %cx.cluster, control = %cx.seeds[0], "the agent is up"
        );
        let mut text = format!(
            "{} is up in region {} (cluster {})\n  control {}  data {}/udp  http {}\n  socket {}\n  \
             volumes on {}\n",
            cx.name,
            cx.region,
            cx.cluster.short(),
            cx.seeds[0],
            options.data_port,
            options.http.map_or_else(|| "off".to_owned(), |h| h.to_string()),
            options.socket.display(),
            self.storage,
        );
        if self.founded {
            text.push_str(
                "A new cluster. To add a node, make a token here and run `up` there:\n  \
                 flocker token create\n  flocker up --join TOKEN@HOST\n",
            );
        }
        anstream::print!("{text}");
    }

    /// Waits for a reason to stop; an error if it is not a wish.
    async fn wait(&mut self, options: &UpOptions) -> Result<End> {
        use tokio::signal::unix::{SignalKind, signal};
        let mut int = signal(SignalKind::interrupt()).context("cannot hear signals")?;
        let mut term = signal(SignalKind::terminate()).context("cannot hear signals")?;
        let mut guard = self.cx.guard.status();
        let Some(control) = &mut self.control else { bail!("the control plane does not run") };
        tokio::select! {
            _ = int.recv() => tracing::info!("SIGINT: stopping"),
            _ = term.recv() => tracing::info!("SIGTERM: stopping"),
            () = evacuate::parent_gone(), if options.exit_with_parent => {
                tracing::info!("the parent is gone: stopping");
                return Ok(End::ParentGone);
            }
            ended = &mut control.ended => match ended {
                Ok(Ok(())) | Err(_) => bail!("the control plane has ended"),
                Ok(Err(error)) => return Err(error),
            },
            superseded = guard.wait_for(|s| *s == GuardStatus::Superseded) => {
                superseded.context("the guard's link has ended")?;
                bail!("a newer agent runs on this node: this one stops");
            }
        }
        Ok(End::Told)
    }

    async fn stop(mut self, hand_over: bool) {
        let _locks = evacuate::evacuate(&self.cx, hand_over).await;
        let aborted = self.supervisor.shutdown(STOP_EACH).await;
        if !aborted.is_empty() {
            tracing::warn!(?aborted, "tasks that did not end in time");
        }
        self.cx.proxy.close(STOP_EACH).await;
        if let Some(control) = self.control.take() {
            control.stop().await;
        }
    }
}

fn data_endpoint(
    options: &UpOptions,
    state_dir: &StateDir,
    clock: Arc<dyn Clock>,
) -> Result<Endpoint> {
    let config = EndpointConfig::data(SocketAddr::new(options.bind, options.data_port));
    Endpoint::bind_with_clock(&config, &state_dir.identity.to_quic(), clock).map_err(in_use)
}

/// Binds the proxy's port early, so that a port already taken ends the start with a clear error.
fn bind_http(address: Option<SocketAddr>) -> Result<Option<(SocketAddr, StdListener)>> {
    let Some(address) = address else { return Ok(None) };
    let listener = StdListener::bind(address).map_err(|e| {
        let taken = e.kind() == std::io::ErrorKind::AddrInUse;
        let code = if taken { ErrorCode::AddressInUse } else { ErrorCode::Internal };
        ApiError::new(code, format!("cannot take HTTP at {address}: {e}"))
            .hint("stop what uses it, or choose another address with --http")
    })?;
    listener.set_nonblocking(true).context("cannot use the HTTP socket")?;
    let bound = listener.local_addr().context("cannot use the HTTP socket")?;
    Ok(Some((bound, listener)))
}
