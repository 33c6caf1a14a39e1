//! Builds the [`Context`] from the real components, on top of a running control plane.

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};

use anyhow::Result;
use flocker_agent::context::sessions::Sessions;
use flocker_agent::context::{Context, LocalNode, PlacementCache, ServiceState, VolumeState};
use flocker_agent::names::Names;
use flocker_agent::node::address;
use flocker_agent::node::bundle_store::BundleStore;
use flocker_agent::node::certificate::Certificate;
use flocker_agent::node::control_plane::{ControlPlane, in_use};
use flocker_agent::node::data_dialer::DataDialer;
use flocker_agent::node::data_thread::DataThread;
use flocker_agent::node::host_paths::HostPaths;
use flocker_agent::node::image_store::ImageStore;
use flocker_agent::node::proxy_config;
use flocker_agent::node::removed::RemovedFlag;
use flocker_agent::node::state_dir::StateDir;
use flocker_agent::node::storage::{self, Storage};
use flocker_agent::state::events::EventLog;
use flocker_agent::state::readiness::{self, Admitted};
use flocker_agent::state::{self, docker_volumes, health, locks, promoted, verification};
use flocker_agent::volume::fence::LeaseFence;
use flocker_base::Clock;
use flocker_protocol::config::UpOptions;
use flocker_proxy::Proxy;
use flocker_quic::{Endpoint, EndpointConfig, Peers, RequestLane};
use flocker_replicate::Replicator;
use flocker_routes::state::Ingress;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::sync::watch;
use tokio_util::task::TaskTracker;

pub(crate) mod tasks;

use crate::agent::features::Features;
use crate::agent::platform::Platform;
use crate::engine::Engine;
use crate::guard::Guard;

/// The packets that a peer may leave unacknowledged on a connection for requests.
const ACK_THRESHOLD: u32 = 8;

async fn data_port(
    options: &UpOptions,
    state_dir: &StateDir,
    plane: &ControlPlane,
    clock: &Arc<dyn Clock>,
) -> Result<(Endpoint, Peers, DataDialer)> {
    let config = EndpointConfig::data(SocketAddr::new(options.bind, options.data_port));
    let thread = DataThread::start().await?;
    let mut lane = RequestLane::on(thread.handle().clone());
    lane.ack_threshold = ACK_THRESHOLD;
    let identity = state_dir.identity.to_quic();
    let endpoint = Endpoint::bind_with_lane(&config, &identity, Arc::clone(clock), Some(lane))
        .map_err(in_use)?;
    let peers = Peers::new(endpoint.clone(), plane.book.data());
    let dialer = DataDialer::new(peers.clone(), plane, thread);
    Ok((endpoint, peers, dialer))
}

/// Builds the context on top of the control plane. `open_engine` yields the engine and its guard;
/// it runs once the data port is bound.
pub(crate) async fn build_context(
    options: &UpOptions,
    (state_dir, storage): (&StateDir, &Storage),
    plane: &ControlPlane,
    open_engine: impl Future<Output = Result<(Arc<dyn Engine>, Guard, Admitted)>>,
    platform: &Platform,
    mut random: StdRng,
) -> Result<(Arc<Features>, Guard, (Endpoint, Peers))> {
    let (clock, wake, masters) = (Arc::clone(&platform.clock), Arc::default(), Arc::default());
    let promoted = Arc::new(promoted::Promoted::open(&state_dir.folder.join("promoted"))?);
    let (endpoint, data_peers, dialer) = data_port(options, state_dir, plane, &clock).await?;
    let fence = Arc::new(LeaseFence::new(plane, &promoted, &masters, &clock, &wake));
    let replicator = replicator(options, storage, fence, &dialer, &clock, random.random())?;
    let (engine, guard, admitted) = open_engine.await?;
    let node = LocalNode {
        cluster: state_dir.identity.cluster(),
        region: state_dir.region.clone(),
        zone: options.zone.clone(),
        storage: storage.kind.clone(),
        host: address::service_address(options.bind),
        started: clock.boot(),
        lease: options.lease,
        state_directory: state_dir.folder.clone(),
        host_paths: HostPaths::below(platform.host_root.clone()),
    };
    let volumes = VolumeState {
        locks: locks::VolumeLocks::new(Arc::clone(&wake)),
        masters,
        elections: Mutex::default(),
        promoted,
        presence: state::presence::Presence::open(&state_dir.folder)?,
        admitted,
        layout_gate: Arc::default(),
        snapshotting: Arc::default(),
        verification: verification::VerificationState::open(&state_dir.folder)?,
        pins: Mutex::default(),
        replacement: Mutex::default(),
    };
    let services = ServiceState {
        instances: Mutex::default(),
        stateless: state::stateless::StatelessState::new(state_dir, data_peers.clone()),
        readiness: readiness::Readiness::default(),
        runs: state::runs::Runs::default(),
        trials: state::trials::Trials::default(),
        turns: state::turns::Turns::default(),
        update_failures: state::update_failures::UpdateFailures::default(),
        kept_layers: Mutex::default(),
    };
    let ingress = Arc::new(Ingress::default());
    let cx = Context {
        dialer: dialer.clone(),
        images: ImageStore::new(&options.docker, dialer.images()),
        bundles: BundleStore::open(&state_dir.folder, dialer.bundles())?,
        proxy: Proxy::new(proxy_config::config(options), Arc::new(dialer), Arc::clone(&clock)),
        me: state_dir.db.store_id(),
        name: state_dir.name.clone(),
        certificate: certificate(options, state_dir, [&plane.endpoint, &endpoint], &clock),
        network: state::network::NetworkState::new(state_dir, plane.map.clone()),
        clock,
        events: event_log(state_dir, plane),
        map: plane.map.clone(),
        leases: plane.leases.clone(),
        members: platform.member_view(&plane.members),
        wire: Arc::clone(&plane.wire),
        control_peers: plane.peers.clone(),
        backend: Arc::clone(&storage.backend),
        health: health::NodeHealth::new(storage.devices()),
        replicator,
        engine: state::gate::engine::GatedEngine::new(engine),
        docker_volumes: docker_volumes::DockerVolumes::open(options, &state_dir.folder)?,
        operations: state::operation_records::own::OwnOperations::load(&plane.map),
        docker: Arc::clone(&plane.containers),
        shutting_down: AtomicBool::new(false),
        removed: RemovedFlag::default(),
        wake,
        reconciled: watch::Sender::new(0),
        random: Mutex::new(random),
        node,
        volumes,
        services,
        routes: ingress.clone(),
        placement_cache: PlacementCache::default(),
        tasks: TaskTracker::new(),
    };
    Ok((Features::new(Sessions::install(cx), ingress, platform)?, guard, (endpoint, data_peers)))
}

fn certificate(
    options: &UpOptions,
    state_dir: &StateDir,
    endpoints: [&Endpoint; 2],
    clock: &Arc<dyn Clock>,
) -> Arc<Certificate> {
    let endpoints = endpoints.into_iter().cloned().collect();
    Arc::new(Certificate::of(state_dir, options, endpoints, Arc::clone(clock)))
}

fn replicator(
    options: &UpOptions,
    storage: &Storage,
    fence: Arc<LeaseFence>,
    dialer: &DataDialer,
    clock: &Arc<dyn Clock>,
    seed: [u8; 32],
) -> Result<Replicator> {
    let config = storage::replication(options);
    let backend = Arc::clone(&storage.backend);
    Ok(Replicator::new(config, backend, fence, Arc::new(dialer.clone()), Arc::clone(clock), seed)?)
}

fn event_log(state_dir: &StateDir, plane: &ControlPlane) -> EventLog {
    EventLog::open(state_dir.folder.join("events.json")).with_names(Names::of(&plane.map))
}

#[cfg(test)]
pub(crate) mod testing;
