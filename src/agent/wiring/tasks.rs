//! The agent's tasks, in the order in which they start. They stop in reverse.

use std::net::{IpAddr, SocketAddr, TcpListener as StdListener};
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result};
use flocker_agent::context::host_paths::read_only;
use flocker_agent::node::certificate;
use flocker_agent::node::control_plane::ControlPlane;
use flocker_agent::service::deadlines::{self, Fencing};
use flocker_agent::volume::hooks::HookState;
use flocker_agent::{service, volume};
use flocker_base::sync::locked;
use flocker_floating::interfaces::{Interfaces, Kernel};
use flocker_gossip::lease::LeaseConfig;
use flocker_moves::migration::{relief, relocate};
use flocker_protocol::config::UpOptions;
use flocker_quic::{Endpoint, Peers};
use flocker_routes::ports;
use flocker_snapshots::scrub;
use flocker_transfers::endpoint;
use flocker_transfers::takeover::compose_return;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::agent::api::access::audit;
use crate::agent::api::access::listener::{self, Listener};
use crate::agent::api::{AgentOperations, tokens};
use crate::agent::features::Features;
use crate::agent::maintenance::node_removal::{self, NodeRemoval, Standing};
use crate::agent::peer::data_port::{self, DataPort};
use crate::agent::{Agent, diagnosis, maintenance, plugin, resumption, telemetry};
use crate::api::server::{ServerConfig, serve};
use crate::api::socket::ApiSocket;

/// What an agent has opened for its tasks.
pub(crate) struct Resources {
    pub(crate) plane: ControlPlane,
    pub(crate) data: (Endpoint, Peers),
    pub(crate) fencing: Fencing,
    pub(crate) hooks: Arc<HookState>,
    pub(crate) operations: AgentOperations,
    pub(crate) socket: ApiSocket,
    pub(crate) tls: Option<Listener>,
    pub(crate) http: Option<(SocketAddr, StdListener)>,
    /// Replaces the real ones.
    pub(crate) interfaces: Option<Arc<dyn Interfaces>>,
    pub(crate) standing: Standing,
}

impl Agent {
    /// Supervises a task. Each restart gets a new clone of what the closure has captured.
    fn spawn<F: Future<Output = Result<()>> + Send + 'static>(
        &self,
        name: &str,
        task: impl FnOnce(Arc<Features>, CancellationToken) -> F + Clone + Send + 'static,
    ) {
        let cx = Arc::clone(&self.cx);
        self.supervisor.spawn(name, move |stop| task.clone()(Arc::clone(&cx), stop));
    }

    pub(crate) fn spawn_tasks(&self, resources: Resources, options: &UpOptions) {
        self.spawn_infrastructure(&resources);
        let Resources { plane, hooks, operations, socket, tls, http, interfaces, .. } = resources;
        let Self { supervisor, cx, .. } = self;

        let events = Arc::new(tokio::sync::Mutex::new(plane.lease_events));
        let replace_after = options.replace_after;
        let hook_state = Arc::clone(&hooks);
        self.spawn("volumes", move |cx, stop| async move {
            let mut events = events.lock().await;
            let floating = Arc::clone(&cx.floating);
            let other_lease = Box::new(move |lease| floating.on_lease_change(lease));
            volume::controller::run(
                cx.shared(),
                replace_after,
                hook_state,
                &mut events,
                other_lease,
                stop,
            )
            .await
        });
        let events = Arc::new(tokio::sync::Mutex::new(plane.member_events));
        self.spawn("events", move |cx, stop| async move {
            cx.events.follow(&mut *events.lock().await, &*cx.clock, stop).await;
            Ok(())
        });
        self.spawn("releases", |cx, stop| {
            flocker_releases::deployment::converge::watch(cx.shared(), stop)
        });
        self.spawn("dependants", |cx, stop| flocker_releases::dependants::watch(cx.shared(), stop));
        self.spawn("pairs", |cx, stop| maintenance::pairs::run(cx.shared(), stop));
        self.spawn("waiting edits", |cx, stop| volume::pending_edits::run(cx.shared(), stop));
        if let Some((address, listener)) = http {
            self.spawn_ingress(address, Arc::new(listener), options.https_port);
        }
        let interfaces = interfaces.unwrap_or_else(|| Arc::new(Kernel::new(options.http)));
        let timing = LeaseConfig::of(options.lease);
        self.spawn("floating addresses", move |cx, stop| {
            flocker_floating::run(Arc::clone(&cx.floating), interfaces, timing, stop)
        });
        if options.join.is_some() && cx.map_view().nodes().count() == 1 {
            self.hold_edits_until_synchronised();
        }
        self.spawn_api(socket, (options.bind, tls), Arc::new(operations));
        telemetry::spawn(supervisor, cx, options.metrics, |cx| diagnosis::mesh_status(cx, None));
        if let Some(pool) = self.pool.clone().filter(|_| !options.witness) {
            maintenance::pool::spawn(supervisor, cx, pool);
        }
        plugin::spawn(supervisor, cx);
        flocker_notifications::spawn(supervisor, cx, |cx| Box::pin(diagnosis::diagnose(cx)));
        volume::hooks::spawn(supervisor, cx, hooks);
        self.spawn_maintenance();
        scrub::spawn(supervisor, cx);
        service::spawn(supervisor, cx);
        volume::one_off::spawn(supervisor, cx);
        volume::trials::spawn(supervisor, cx);
        endpoint::spawn(supervisor, cx);
        self.spawn("operations", resumption::run);
    }

    /// The tasks that look after this node, its data and its features.
    fn spawn_maintenance(&self) {
        self.spawn("upkeep", |cx, stop| maintenance::run(cx.shared(), stop));
        self.spawn("disk", |cx, stop| maintenance::disk_health::watch_disk(cx.shared(), stop));
        self.spawn("presence", |cx, stop| volume::presence::watch(cx.shared(), stop));
        self.spawn("log copies", |cx, stop| volume::log_prefill::run(cx.shared(), stop));
        #[cfg(target_env = "gnu")]
        self.supervisor.spawn("heap", maintenance::heap::run);
        self.spawn("pool", |cx, stop| maintenance::space::watch_pool(cx.shared(), stop));
        self.spawn("sizes", |cx, stop| maintenance::space::measure_volumes(cx.shared(), stop));
        self.spawn("history", |cx, stop| flocker_agent::history::run(cx.shared(), stop));
        self.spawn("event sharing", |cx, stop| {
            maintenance::event_history::share(cx.shared(), stop)
        });
        self.spawn("event history", |cx, stop| maintenance::event_history::run(cx.shared(), stop));
        flocker_backup::spawn(&self.supervisor, &self.cx);
        self.spawn("local data", |cx, stop| service::local_data::run(cx.shared(), stop));
        self.spawn("compose", |cx, stop| compose_return::watch(cx.shared(), stop));
        self.spawn("shared storage", |cx, stop| {
            maintenance::shared_storage::run(cx.shared(), stop)
        });
        self.spawn("host paths", |cx, stop| read_only::watch(cx.shared(), stop));
        self.spawn("acme", |cx, stop| flocker_routes::acme::run(Arc::clone(&cx.routing), stop));
        self.spawn("dns", |cx, stop| flocker_routes::dns::run(Arc::clone(&cx.routing), stop));
        self.spawn("clock", |cx, stop| {
            maintenance::clock_drift::watch(Arc::clone(&cx.moves), stop)
        });
        self.spawn("peers", |cx, stop| maintenance::reachability::watch(cx.shared(), stop));
        self.spawn("service health", |cx, stop| {
            maintenance::service_health::watch(cx.shared(), stop)
        });
        self.spawn("routes", |cx, stop| flocker_routes::conflicts::watch(cx.shared(), stop));
        self.spawn("relocation", |cx, stop| relocate::run(Arc::clone(&cx.moves), stop));
        self.spawn("pressure", |cx, stop| relief::run(Arc::clone(&cx.moves), stop));
    }

    /// With its empty map, a node that has just joined would deploy an existing project again, on new volumes.
    fn hold_edits_until_synchronised(&self) {
        self.cx.operations.has_map.send_replace(false);
        self.spawn("first synchronisation", move |cx, stop| async move {
            if stop.run_until_cancelled(cx.until_synchronised()).await.is_some() {
                cx.operations.has_map.send_replace(true);
            }
            stop.cancelled().await;
            Ok(())
        });
    }

    /// The tasks that the controllers and the peers rely on.
    pub(super) fn spawn_infrastructure(&self, resources: &Resources) {
        let ControlPlane { book, standing, .. } = &resources.plane;
        let (endpoint, peers) = resources.data.clone();
        node_removal::restore_flag(&self.cx);
        let removal = Arc::new(NodeRemoval {
            cx: Arc::clone(&self.cx.moves),
            data_peers: peers.clone(),
            book: book.clone(),
            refused: standing.refused.clone(),
            standing: resources.standing.clone(),
        });
        self.spawn("revocation", move |_, stop| node_removal::run(removal, stop));
        let admission = Arc::clone(&standing.admission);
        self.spawn("data port", move |cx, stop| async move {
            data_port::run(endpoint.clone(), peers, DataPort::of(&cx, &admission), stop).await;
            endpoint.close();
            Ok(())
        });
        self.spawn("certificate", |cx, stop| certificate::run(Arc::clone(&cx.certificate), stop));
        self.spawn("replication", |cx, stop| async move {
            cx.replicator.run(stop).await;
            Ok(())
        });
        let guard = self.guard.clone();
        let fencing = resources.fencing;
        self.spawn("guard deadlines", move |cx, stop| {
            deadlines::run(cx.shared(), guard, fencing, stop)
        });
        let redemptions = standing.redemptions.clone();
        self.spawn("tokens", move |cx, stop| tokens::clear(cx.shared(), redemptions, stop));
    }

    /// The ports that clients come to.
    fn spawn_ingress(&self, address: SocketAddr, listener: Arc<StdListener>, https_port: u16) {
        self.spawn("ports", move |cx, stop| {
            ports::run(Arc::clone(&cx.routing), address, https_port, stop)
        });
        self.spawn("published ports", move |cx, stop| {
            ports::published::run(Arc::clone(&cx.routing), address, https_port, stop)
        });
        self.spawn("http proxy", move |cx, stop| async move {
            let listener = listener.try_clone().and_then(TcpListener::from_std);
            cx.proxy.serve(listener.context("cannot listen for HTTP")?, stop).await;
            Ok(())
        });
    }

    fn spawn_api(
        &self,
        socket: ApiSocket,
        (address, tls): (IpAddr, Option<Listener>),
        operations: Arc<AgentOperations>,
    ) {
        self.spawn("audit log", audit::keep_saved);
        self.spawn("audit copies", audit::keep_copied);
        let (configured, served) =
            (tls.as_ref().and_then(Listener::address), Arc::clone(&operations));
        self.spawn("api listener", move |_, stop| {
            listener::follow_cluster(served, (address, configured), stop)
        });
        if let Some(tls) = tls {
            tls.spawn(&self.supervisor, &operations);
        }
        let path = socket.path().to_owned();
        let first = Arc::new(Mutex::new(Some(socket)));
        self.spawn("api", move |_, stop| async move {
            let taken = locked(&first).take();
            let socket = match taken {
                Some(socket) => socket,
                None => ApiSocket::bind(&path).await?,
            };
            serve(socket, operations, ServerConfig::default(), stop).await;
            Ok(())
        });
    }
}
