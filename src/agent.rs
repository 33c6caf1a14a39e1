//! The agent: starts the node's components and tasks, and stops them. It decides nothing about a
//! volume, a service or a lease.
//!
//! | module | responsibility |
//! |---|---|
//! | `wiring` | builds the context, and lists the tasks in the order of their start |
//! | `api`, `peer`, `plugin` | dispatch the requests of clients, of other agents and of Docker |
//! | `resumption` | hands each interrupted operation to its feature |
//! | `diagnosis`, `telemetry` | assemble the status and the metrics from all features |
//! | `maintenance` | looks after disks, clocks, retention and removed nodes |
//! | `features`, `platform` | the contexts of all features; what a simulation replaces |
//! | `state` | holds the API's tokens, the audit log and the usage history |
//!
//! A module may import only from the lines below its own. Modules on one line are independent.
//!
//! ```layers
//! wiring in_process
//! peer plugin
//! api
//! diagnosis maintenance resumption telemetry
//! features
//! platform released state
//! ```

use std::io::Write as _;
use std::net::{SocketAddr, TcpListener as StdListener};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use flocker_agent::context::Context;
use flocker_agent::names::{LOG_NAMES, Names};
use flocker_agent::node::address::Advertised;
use flocker_agent::node::control_plane::{self, ControlPlane, ControlThread};
use flocker_agent::node::docker::DockerStatus;
pub use flocker_agent::node::program::{ProgramCall, ProgramRunner};
use flocker_agent::node::setup::Setup;
use flocker_agent::node::state_dir::StateDir;
use flocker_agent::node::storage::Storage;
pub use flocker_agent::service::deadlines::OpenEngine;
use flocker_agent::service::deadlines::{self, Fencing};
use flocker_agent::volume::hooks::HookState;
use flocker_agent::{network, node};
pub use flocker_floating::interfaces::Interfaces;
use flocker_gossip::lease::LeaseConfig;
use flocker_gossip::map::quarantine::QuarantineConfig;
use flocker_moves::migration::{self, evacuate};
use flocker_protocol::config::{ApiListener, UpOptions};
pub use flocker_proxy::{Admission, Destination, RouteLookup};
use flocker_replicate::btrfs::Pool;
pub use flocker_restic::{BackupCall, BackupStore};
use flocker_tasks::supervisor::{BackOff, Supervisor};
use futures_util::future::LocalBoxFuture;
use rand::rngs::{StdRng, SysRng};
use rand::{RngExt as _, SeedableRng as _};

mod api;
mod diagnosis;
mod features;
mod in_process;
mod maintenance;
mod peer;
mod platform;
mod plugin;
mod released;
mod resumption;
mod state;
mod telemetry;
mod wiring;

#[cfg(test)]
pub(crate) use wiring::testing;

use crate::agent::features::Features;
use crate::api::socket::ApiSocket;
use crate::api::{ApiError, ErrorCode};
use crate::guard::{Guard, GuardStatus};
pub use crate::released::config;
use api::AgentOperations;
use api::access::listener::Listener;
use api::tokens::TokenContext;
pub(crate) use in_process::InProcess;
use maintenance::erasure::RestartToErase;
use maintenance::node_removal::Standing;
use maintenance::pool::PoolFailed;
use peer::rpc_server::RpcServer;
pub use platform::Platform;
pub use released::*;
use wiring::build_context;
use wiring::tasks::Resources;

/// Time for each task to end when the agent stops.
const STOP_EACH: Duration = Duration::from_secs(3);

/// Runs the agent until it is told to stop: by SIGINT, SIGTERM, or the end of its parent if the
/// options say so.
///
/// # Errors
/// What keeps it from starting, or what made it stop.
pub async fn run(options: UpOptions) -> Result<()> {
    Box::pin(run_with_api(options, None)).await
}

/// The same, and also serves the API over TLS.
///
/// # Errors
/// As [`run`].
pub async fn run_with_api(options: UpOptions, api: Option<ApiListener>) -> Result<()> {
    Box::pin(run_node(&options, api, Platform::default(), || ())).await
}

/// Runs the agent on a machine of which parts are simulated.
///
/// # Errors
/// As [`run`].
pub fn run_on(options: UpOptions, platform: Platform) -> LocalBoxFuture<'static, Result<()>> {
    Box::pin(async move { Box::pin(run_node(&options, None, platform, || ())).await })
}

/// Runs the agent, and calls `on_ready` once the node is up.
pub(crate) async fn run_node(
    options: &UpOptions,
    api: Option<ApiListener>,
    platform: Platform,
    on_ready: impl FnOnce(),
) -> Result<()> {
    let random =
        StdRng::try_from_rng(&mut SysRng).context("cannot get random data from the system")?;
    let (mut agent, resources) = Agent::open(options, api, &platform, random).await?;
    agent.spawn_tasks(resources, options);
    on_ready();
    agent.greet(options);
    node::systemd::notify("READY=1");
    let why = platform.shutdown.run_until_cancelled(agent.wait(options)).await;
    let why = why.unwrap_or(Ok(End::Told));
    // Otherwise systemd would end the process that takes this one's place.
    if !why.as_ref().is_err_and(|error| error.is::<PoolFailed>() || error.is::<RestartToErase>()) {
        node::systemd::notify("STOPPING=1");
    }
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
    cx: Arc<Features>,
    guard: Guard,
    /// The control address that peers are told.
    address: SocketAddr,
    supervisor: Supervisor,
    control: Option<ControlThread>,
    founded: bool,
    /// What the volumes are on, for people.
    storage: String,
    pool: Option<Pool>,
    site: Option<maintenance::pool_loss::Watcher>,
}

fn is_alone(state_dir: &StateDir, options: &UpOptions) -> bool {
    state_dir.known.is_empty() && state_dir.seeds.is_empty() && options.join.is_none()
}

/// Also true if the first start failed after the cluster was founded.
fn is_new_cluster(cx: &Context, state_dir: &StateDir, options: &UpOptions) -> bool {
    let view = cx.map_view();
    let is_empty = view.volumes().next().is_none() && view.services().next().is_none();
    state_dir.founded
        || (is_alone(state_dir, options) && is_empty && view.nodes().all(|it| it.store == cx.me))
}

fn operations(
    cx: &Arc<Features>,
    state_dir: &StateDir,
    plane: &ControlPlane,
    own_address: SocketAddr,
    options: &UpOptions,
) -> AgentOperations {
    let authority = state_dir.identity.authority();
    let redemptions = plane.standing.redemptions.clone();
    AgentOperations {
        cx: Arc::clone(cx),
        authority: (authority.fingerprint(), authority.is_outside()),
        tokens: TokenContext { own_address, redemptions, blocked: plane.standing.blocked.clone() },
        ports: options.metrics.iter().map(SocketAddr::port).chain([options.https_port]).collect(),
    }
}

impl Agent {
    /// Joins the cluster and opens the node's components. [`Self::spawn_tasks`] puts them to work.
    async fn open(
        options: &UpOptions,
        api: Option<ApiListener>,
        platform: &Platform,
        mut random: StdRng,
    ) -> Result<(Self, Resources)> {
        let clock = Arc::clone(&platform.clock);
        // Whoever has the socket has the node: taken first, so that a second agent changes nothing.
        let socket = ApiSocket::bind(&options.socket).await?;
        let http = bind_http(options.http)?;
        let tls = api.map(Listener::bind).transpose()?;
        let state_dir = StateDir::open(options, &*clock, &mut random).await?;
        let standing = Standing::at_start(&state_dir, &clock);
        let storage = Storage::open(
            &state_dir.folder,
            options,
            state_dir.db.store_id(),
            &clock,
            platform.backend.as_ref(),
        )?;
        let supervisor = Supervisor::new(Arc::clone(&clock), BackOff::default())
            .map_err(|e| anyhow!("invalid supervisor settings: {e}"))?;
        let rpc_server = Arc::new(RpcServer::new(tokio::runtime::Handle::current()));
        let leases = LeaseConfig::of(options.lease);
        let fencing = Fencing::of(&leases);
        let advertised = Advertised::of(options);
        let hooks = Arc::new(HookState::open(&state_dir.folder.join("readied"))?);
        let setup = Setup {
            bind: SocketAddr::new(options.bind, options.control_port),
            advertised,
            http: http.as_ref().map(|(address, _)| *address),
            zone: options.zone.clone(),
            folder: storage.folder.clone(),
            storage: storage.kind.clone(),
            witness: options.witness,
            stored: if options.witness { storage.backend.volumes()? } else { Vec::new() },
            quarantine: QuarantineConfig { after: options.quarantine_after },
            state_disk: platform.state_disk.clone(),
            leases,
            answers: rpc_server.clone(),
            containers: DockerStatus::look(options.docker.clone()).await,
            clock: Arc::clone(&clock),
            seeds: [random.random(), random.random()],
        };
        let (plane, control) = control_plane::start(&state_dir, setup).await?;
        LOG_NAMES.get_or_init(|| Names::of(&plane.map));
        let engine = deadlines::engine_and_guard(
            options,
            &state_dir,
            &plane,
            &supervisor,
            &clock,
            platform.engine.as_ref(),
            fencing,
        );
        let stores = (&state_dir, &storage);
        let started = build_context(options, stores, &plane, engine, platform, random).await;
        let (cx, guard, data) = match started {
            Ok(started) => started,
            Err(error) => {
                supervisor.shutdown(STOP_EACH).await;
                control.stop().await;
                return Err(error);
            }
        };
        *flocker_base::sync::locked(&cx.health.watchdog) =
            deadlines::slow_watchdog(options, &state_dir);
        if is_new_cluster(&cx, &state_dir, options) {
            migration::relief::enable(&cx);
        }
        if platform.engine.is_none() {
            network::start(&supervisor, &cx, is_alone(&state_dir, options)).await;
        }
        if let Some(lookup) = &platform.route_lookup {
            lookup.get_or_init(|| cx.proxy.route_lookup());
        }
        if let Some(admission) = &platform.admission {
            admission.get_or_init(|| flocker_agent::context::trials::admission(&cx));
        }
        rpc_server.ready(Arc::clone(&cx));
        let Storage { shown, pool, site, missing, .. } = storage;
        let site = site.map(|site| maintenance::pool_loss::Watcher::new(&cx, site, missing));
        let (control, founded, address) = (Some(control), state_dir.founded, advertised.control);
        let operations = operations(&cx, &state_dir, &plane, address, options);
        let agent =
            Self { cx, guard, address, supervisor, control, founded, storage: shown, pool, site };
        let interfaces = platform.interfaces.clone();
        let resources = Resources {
            plane,
            data,
            fencing,
            hooks,
            operations,
            socket,
            tls,
            http,
            interfaces,
            standing,
        };
        Ok((agent, resources))
    }

    /// Says where the node is and, on the first one, how the next joins.
    fn greet(&self, options: &UpOptions) {
        let cx = &self.cx;
        tracing::info!(
            node = %cx.name, region = %cx.node.region, store = %cx.me,
            cluster = %cx.node.cluster, control = %self.address, "the agent is up"
        );
        let mut text = format!(
            "{} is up in region {} (cluster {})\n  control {}  data {}/udp  http {}\n  socket {}\n  \
             volumes on {}\n",
            cx.name,
            cx.node.region,
            cx.node.cluster.short(),
            self.address,
            options.data_port,
            options.http.map_or_else(|| "off".to_owned(), |h| h.to_string()),
            options.socket.display(),
            self.storage,
        );
        if self.founded {
            text.push_str(
                "Created a new cluster. To add a node, create a token here and run `up` on that \
                 node:\n  flocker token create\n  flocker up --join TOKEN@HOST\n",
            );
        }
        // Standard output may be a file on a full disk.
        drop(anstream::stdout().write_all(text.as_bytes()));
    }

    /// Waits for a reason to stop; an error if it is not a wish.
    async fn wait(&mut self, options: &UpOptions) -> Result<End> {
        use tokio::signal::unix::{SignalKind, signal};
        let mut int = signal(SignalKind::interrupt()).context("cannot install a signal handler")?;
        let mut term =
            signal(SignalKind::terminate()).context("cannot install a signal handler")?;
        let mut guard = self.guard.status();
        let Some(control) = &mut self.control else { bail!("the control plane is not running") };
        tokio::select! {
            _ = int.recv() => tracing::info!("SIGINT: stopping"),
            _ = term.recv() => tracing::info!("SIGTERM: stopping"),
            () = evacuate::parent_gone(), if options.exit_with_parent => {
                tracing::info!("the parent process exited: stopping");
                return Ok(End::ParentGone);
            }
            failed = maintenance::pool::recover(&self.cx, self.pool.clone()) => bail!(failed),
            failed = maintenance::pool_loss::watch(&self.cx, self.site.as_ref()) => bail!(failed),
            () = self.cx.removed.until_restart() => bail!(RestartToErase),
            ended = &mut control.ended => match ended {
                Ok(Ok(())) | Err(_) => bail!("the control plane has stopped"),
                Ok(Err(error)) => return Err(error),
            },
            superseded = guard.wait_for(|s| *s == GuardStatus::Superseded) => {
                superseded.context("the connection to the guard was closed")?;
                bail!("a newer agent is running on this node: stopping");
            }
        }
        Ok(End::Told)
    }

    async fn stop(mut self, hand_over: bool) {
        let _locks = evacuate::evacuate(&self.cx.moves, hand_over).await;
        let aborted = self.supervisor.shutdown(STOP_EACH).await;
        if !aborted.is_empty() {
            tracing::warn!(?aborted, "some tasks did not stop in time");
        }
        self.cx.network.close();
        self.cx.proxy.close(STOP_EACH).await;
        if let Some(control) = self.control.take() {
            control.stop().await;
        }
    }
}

/// Binds the proxy's port early, so that a port already taken ends the start with a clear error.
fn bind_http(address: Option<SocketAddr>) -> Result<Option<(SocketAddr, StdListener)>> {
    let Some(address) = address else { return Ok(None) };
    let listener = StdListener::bind(address).map_err(|e| {
        let taken = e.kind() == std::io::ErrorKind::AddrInUse;
        let code = if taken { ErrorCode::AddressInUse } else { ErrorCode::Internal };
        ApiError::new(code, format!("cannot listen for HTTP on {address}: {e}"))
            .hint("stop the process that uses it, or choose another address with --http")
    })?;
    listener.set_nonblocking(true).context("cannot use the HTTP socket")?;
    let bound = listener.local_addr().context("cannot use the HTTP socket")?;
    Ok(Some((bound, listener)))
}

#[cfg(test)]
mod tests;
