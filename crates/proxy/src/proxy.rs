//! The proxy as the agent holds it: routes in, gates worked, connections served. It composes the
//! parts and decides nothing about a request.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use flocker_base::{Clock, ServiceId, StoreId, VolumeId};
use futures_util::future::BoxFuture;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::config::ProxyConfig;
use crate::context::Shared;
use crate::context::lookup::RouteLookup;
use crate::io::stream::Stream;
use crate::listener::{self, PortKind};
use crate::protocol;
use crate::protocol::session::monitor::{DRAIN_INTERVAL, Monitor, WAIT_INTERVAL};
use crate::routing::http_route::HttpRoute;
use crate::routing::table::{AcmeHost, DefaultRoute, Place, Publisher, RouteTable, pattern_key};
use crate::service::activity::{ConnectionStatus, Work};
use crate::service::barrier::Returning;
use crate::service::continuity::{History, SessionPolicy};
use crate::service::drain::Terms;
use crate::service::held_ports::PortHold;
use crate::service::settle::Settled;
use crate::service::stats::RouteStats;
use crate::service::{Drained, ServiceStats, Unfinished};
use crate::udp::{self, UdpFlows};
use crate::upstream::dial::Dial;
use crate::upstream::loading::LoadingWatch;
use crate::upstream::source::{Admission, BackendNetwork};

/// The proxy. Clones are handles to the same one.
#[derive(Clone, Debug)]
pub struct Proxy {
    shared: Arc<Shared>,
    protocols: Arc<protocol::State>,
}

/// See [`Proxy::discontinue`].
#[derive(Debug)]
pub struct Discontinuity {
    shared: Arc<Shared>,
    volume: VolumeId,
}

impl Drop for Discontinuity {
    fn drop(&mut self) {
        self.shared.continuity.end_discontinuity(self.volume);
    }
}

impl Proxy {
    /// A proxy without routes. The configuration must be valid: see [`ProxyConfig::validate`].
    #[must_use]
    pub fn new(config: ProxyConfig, dial: Arc<dyn Dial>, clock: Arc<dyn Clock>) -> Self {
        Self { shared: Arc::new(Shared::new(config, dial, clock)), protocols: Arc::default() }
    }

    /// Replaces all routes. Requests held for a service whose place is now known go on, unless it
    /// is on hold. Requests in flight are not touched, but for those that went to a node that answers
    /// nobody while their service is at another place by now: these end at once.
    pub fn set_routes(&self, routes: &RouteTable) {
        self.set_routes_with(routes, &[]);
    }

    /// Like [`Proxy::set_routes`], with routes that have paths or rules. A host's entry in the table is its
    /// route for `/`, unless one of these is. A service with an access rule is no [`DefaultRoute`].
    pub fn set_routes_with(&self, routes: &RouteTable, http_routes: &[HttpRoute]) {
        self.shared.set_routes(routes, http_routes);
    }

    /// A view of the routes, which follows their changes.
    #[must_use]
    pub fn route_lookup(&self) -> RouteLookup {
        RouteLookup(Arc::downgrade(&self.shared))
    }

    /// Serves public connections until `shutdown`; then lets those in flight finish for
    /// `shutdown_grace` and returns. Cancel safe in that dropping it closes all of them.
    pub async fn serve(&self, listener: TcpListener, shutdown: CancellationToken) {
        if let Ok(address) = listener.local_addr() {
            self.shared.http_port.get_or_init(|| address.port());
        }
        let listening = shutdown.clone();
        self.listen(listener, PortKind::Http, listening, shutdown).await;
    }

    /// Serves TLS connections as [`Proxy::serve_port`] does others, each for the service that its
    /// client's first message names ([`RouteTable::tls_names`]). Nothing is decrypted if the service
    /// has the certificate; if this node has it ([`RouteTable::certificates`]), what is within is served
    /// as by [`Proxy::serve`]. Once `listening` is cancelled no other is taken.
    pub async fn serve_tls(
        &self,
        listener: TcpListener,
        listening: CancellationToken,
        shutdown: CancellationToken,
    ) {
        if let Ok(address) = listener.local_addr() {
            self.shared.tls_port.get_or_init(|| address.port());
        }
        self.listen(listener, PortKind::Tls, listening, shutdown).await;
    }

    /// Serves the connections to a port that belongs to one service ([`RouteTable::ports`]), whatever their protocol, or
    /// to those that its clients name ([`RouteTable::callers`]), as [`Proxy::serve`] does; once `listening` is cancelled
    /// no other is taken. A connection waits while its service is held; once it is made it belongs to one instance, and
    /// is cut when that is drained.
    pub async fn serve_port(
        &self,
        port: u16,
        listener: TcpListener,
        listening: CancellationToken,
        shutdown: CancellationToken,
    ) {
        self.listen(listener, PortKind::Port(port), listening, shutdown).await;
    }

    /// Like [`Proxy::serve_port`], for a published port that leads to this port of this service.
    pub async fn serve_published(
        &self,
        (service, port): (ServiceId, u16),
        listener: TcpListener,
        listening: CancellationToken,
        shutdown: CancellationToken,
    ) {
        self.listen(listener, PortKind::Published(service, port), listening, shutdown).await;
    }

    /// Names the nodes whose instances of a stateless service get a request only if no other instance takes it.
    /// It takes effect with the next [`Self::set_routes`].
    pub fn set_distant(&self, nodes: impl IntoIterator<Item = StoreId>) {
        self.shared.distant.store(Arc::new(nodes.into_iter().collect()));
    }

    /// Replaces the services that publish their main port. Call it before their routes are set.
    pub fn set_publishers(&self, publishers: HashMap<ServiceId, Publisher>) {
        self.shared.publishers.store(Arc::new(publishers));
    }

    /// Replaces the default routes of the HTTP and TLS listeners.
    pub fn set_default_routes(&self, routes: Vec<DefaultRoute>) {
        self.shared.default_routes.store(Arc::new(routes));
    }

    /// Reaches containers through this network. Only the first call has an effect.
    pub fn set_backend_network(&self, network: Arc<dyn BackendNetwork>) {
        self.shared.context.connector.network.get_or_init(|| network);
    }

    /// Has each connection to a local instance wait for this. Only the first call has an effect.
    pub fn set_admission(&self, admission: Arc<dyn Admission>) {
        self.shared.context.connector.admission.get_or_init(|| admission);
    }

    /// Replaces the pages that the HTTP clients of these services get while they are stopped or unavailable.
    pub fn set_outage_pages(&self, pages: HashMap<ServiceId, crate::Page>) {
        self.shared.outage_pages.store(Arc::new(pages));
    }

    /// Replaces the hosts whose certificates come by ACME.
    pub fn set_acme_hosts(&self, hosts: Vec<(String, AcmeHost)>) {
        let keyed = |(name, host): (String, _)| Some((pattern_key(&name)?, host));
        self.shared.acme_hosts.store(Arc::new(hosts.into_iter().filter_map(keyed).collect()));
    }

    /// A new table of UDP flows, with limits of its own.
    #[must_use]
    pub fn udp_flows(&self) -> UdpFlows {
        UdpFlows::new(Arc::clone(&self.shared))
    }

    /// Serves the UDP flow on a stream that a peer opened, until it ends.
    pub async fn serve_forwarded_udp(&self, stream: Box<dyn Stream>) {
        if let Err(error) = udp::upstream::serve_forwarded(&self.shared, stream).await {
            tracing::debug!(%error, "a forwarded UDP flow ended");
        }
    }

    /// Carries one connection to a service, whatever its protocol, as [`Proxy::serve_port`] does. Whether it may
    /// come is the caller's affair.
    pub async fn serve_link(
        &self,
        service: ServiceId,
        client: TcpStream,
        from: SocketAddr,
        shutdown: &CancellationToken,
    ) {
        let kind = PortKind::Link(service, None);
        self.link(kind, client, from, shutdown).await;
    }

    /// Like [`Proxy::serve_link`], but to the given port of a service in [`RouteTable::apart`]; any other service
    /// has one port only. If the port stays closed, the connection is closed too.
    pub async fn serve_link_to_port(
        &self,
        service: ServiceId,
        port: u16,
        client: TcpStream,
        from: SocketAddr,
        shutdown: &CancellationToken,
    ) {
        let kind = PortKind::Link(service, Some(port));
        self.link(kind, client, from, shutdown).await;
    }

    /// Serves the requests on a stream that the peer `from` opened, until it ends.
    pub async fn serve_forwarded(&self, from: StoreId, stream: Box<dyn Stream>) {
        self.forwarded(from, stream).await;
    }

    /// The same for a connection from the peer's [`Dial::open_trusted`].
    pub async fn serve_forwarded_socket(&self, from: StoreId, stream: TcpStream) {
        listener::serve_forwarded_socket(Arc::clone(&self.shared), from, stream).await;
    }

    /// Holds the requests that come for a service from now on, until [`Proxy::release`].
    pub fn hold(&self, service: ServiceId) {
        self.shared.remembered(service).gate.hold();
    }

    /// Holds new TCP connections to this port of a local instance until the result is dropped, each for at most as
    /// long as a request is held. The instance's other ports serve meanwhile.
    #[must_use]
    pub fn hold_port(&self, address: SocketAddr) -> PortHold {
        self.shared.held_ports.hold(address)
    }

    /// For the next `limit`, holds the HTTP requests to this port of a local instance while it answers 503, and
    /// sends one again where that is safe. The others wait for an answer to it no longer than `patience`.
    #[must_use]
    pub fn watch_loading(
        &self,
        address: SocketAddr,
        patience: Duration,
        limit: Duration,
    ) -> LoadingWatch {
        self.shared.context.loading.watch(address, patience, limit)
    }

    /// Whether requests to the instances at these addresses are held because of a 503. `None` while a first answer
    /// is awaited.
    #[must_use]
    pub fn holds_while_loading(&self, hosts: &[IpAddr]) -> Option<bool> {
        self.shared.context.loading.holds(hosts)
    }

    /// Waits until no request of the service is in flight and its tunnels have ended, each between two parts of its
    /// conversation, at most for `deadline`; then cuts those that are left, and closes what is not in use. Answers that
    /// are still under way then are broken off, unless some request has none yet. Call
    /// [`Proxy::hold`] before, or new requests keep coming. Cancel safe.
    pub async fn drain(&self, service: ServiceId, deadline: Duration) -> Drained {
        self.drain_with(service, deadline, false).await.0
    }

    /// The same, but cuts nothing. Cancel safe.
    ///
    /// # Errors
    /// If work is still in progress at the deadline. It goes on, and every database session stays open. Other
    /// connections have been ended only if that work began during the drain.
    pub async fn try_drain(
        &self,
        service: ServiceId,
        deadline: Duration,
    ) -> Result<Drained, Unfinished> {
        let (drained, left) = self.drain_with(service, deadline, true).await;
        if left == Unfinished::default() { Ok(drained) } else { Err(left) }
    }

    async fn drain_with(
        &self,
        service: ServiceId,
        deadline: Duration,
        is_sparing: bool,
    ) -> (Drained, Unfinished) {
        let ends_sessions = self.shared.continuity.is_discontinued(service);
        let service = self.shared.remembered(service);
        let drain = Box::pin(service.drain(Terms { deadline, is_sparing, ends_sessions }));
        Monitor::new(&self.shared, &service).during(DRAIN_INTERVAL, drain).await
    }

    /// Has the node of each database session try its login and read its state, so that [`Proxy::connections`] says
    /// what a drain would do. It ends nothing. Call it before [`Proxy::hold`]. Cancel safe.
    ///
    /// # Errors
    /// The sessions whose server or node has not responded within `limit`.
    pub async fn inspect_sessions(
        &self,
        service: ServiceId,
        limit: Duration,
    ) -> Result<(), Vec<Work>> {
        let Some(service) = self.shared.service_or_other(service) else { return Ok(()) };
        if service.gate.serves_here()
            && let Some(barrier) = self.shared.barrier(&service)
        {
            drop(tokio::time::timeout(limit, barrier.opened.cancelled()).await);
        }
        let mut monitor = Monitor::new(&self.shared, &service);
        let (late, _) = tokio::join!(service.inspect(limit), monitor.refresh());
        if late.is_empty() { Ok(()) } else { Err(late) }
    }

    /// The sessions of the last drain that must be restored before any other connection reaches the service's next
    /// server. This node waits for them itself; pass the result to a successor's [`Proxy::expect_sessions`].
    #[must_use]
    pub fn returning_sessions(&self, service: ServiceId) -> Option<Returning> {
        self.shared.service_or_other(service)?.returning()
    }

    /// Says which sessions the service's next server on this node waits for. It has no effect once that serves.
    pub fn expect_sessions(&self, service: ServiceId, returning: Option<Returning>) {
        let service = self.shared.remembered(service);
        if !service.gate.serves_here() {
            service.expect(returning);
        }
    }

    /// Declares that the volume's data will not continue where its servers stop. Drains end their sessions while the
    /// result lives, and no session that began before it is dropped resumes.
    #[must_use]
    pub fn discontinue(&self, volume: VolumeId) -> Discontinuity {
        self.shared.continuity.begin_discontinuity(volume);
        Discontinuity { shared: Arc::clone(&self.shared), volume }
    }

    /// Ends the database sessions that the last drain suspended, because their server did not stop in order.
    /// Returns how many they are.
    pub fn abandon_sessions(&self, service: ServiceId) -> usize {
        let Some(service) = self.shared.service_or_other(service) else { return 0 };
        let count = service.sessions.last_suspended.swap(0, Relaxed);
        if count > 0 {
            self.shared.continuity.interrupt(service.id);
            service.ended[0].fetch_add(count, Relaxed);
        }
        count
    }

    /// How many suspended database sessions of this node's clients could not be resumed.
    #[must_use]
    pub fn sessions_lost(&self, service: ServiceId) -> usize {
        self.shared.service_or_other(service).map_or(0, |it| it.sessions.lost.load(Relaxed))
    }

    /// How often the kernel has begun to carry one of the service's database sessions.
    #[must_use]
    pub fn sessions_spliced(&self, service: ServiceId) -> usize {
        self.shared.service_or_other(service).map_or(0, |it| it.sessions.spliced.load(Relaxed))
    }

    /// Waits until the service's requests, transactions and file transfers have ended, and then for those that began
    /// meanwhile. Only repetitions of long polls are held, until the result is dropped. Cancel safe.
    ///
    /// # Errors
    /// What has been in progress for the whole of `limit`, the oldest first.
    pub async fn await_long_requests(
        &self,
        service: ServiceId,
        limit: Duration,
    ) -> Result<Settled, Vec<Work>> {
        let Some(service) = self.shared.service_or_other(service) else {
            return Ok(Settled::default());
        };
        let mut monitor = Monitor::new(&self.shared, &service);
        monitor.refresh().await;
        monitor.during(WAIT_INTERVAL, Box::pin(service.activities.settle(limit))).await
    }

    /// A service's requests, long transactions and file transfers in progress, the oldest first.
    #[must_use]
    pub fn work(&self, service: ServiceId) -> Vec<Work> {
        self.shared.service_or_other(service).map(|it| it.activities.work()).unwrap_or_default()
    }

    /// How many connections and responses this node's drains of a service have ended, and how many of them they cut.
    #[must_use]
    pub fn connections_ended(&self, service: ServiceId) -> [usize; 2] {
        let service = self.shared.service_or_other(service);
        service.map(|it| it.ended.each_ref().map(|count| count.load(Relaxed))).unwrap_or_default()
    }

    /// How many of a service's requests in flight are endless streams, which a drain ends.
    #[must_use]
    pub fn streams(&self, service: ServiceId) -> usize {
        self.shared.service_or_other(service).map_or(0, |it| it.open_streams.load(Relaxed))
    }

    /// How many of the open connections to a service have each status. Requests on routes are in [`Proxy::stats`].
    #[must_use]
    pub fn connections(&self, service: ServiceId) -> Vec<(ConnectionStatus, usize)> {
        let service = self.shared.service_or_other(service);
        service.map(|it| it.activities.census()).unwrap_or_default()
    }

    /// Lets database sessions outlive a [`Proxy::drain`] where the policy allows it. Without a policy every
    /// session ends. Only the first call has an effect.
    pub fn set_session_policy(&self, policy: Arc<dyn SessionPolicy>) {
        self.shared.continuity.set_policy(policy);
    }

    /// Call when this node has released a volume whose every write is on the successor. Pass the result to the
    /// successor's [`Proxy::inherit_history`].
    #[must_use]
    pub fn hand_over_history(&self, volume: VolumeId) -> Option<History> {
        self.shared.continuity.hand_over(volume)
    }

    /// Lets sessions that the previous master suspended resume here.
    pub fn inherit_history(&self, volume: VolumeId, history: History) {
        self.shared.continuity.inherit(volume, history);
    }

    /// How many database sessions this node's drains of a service have suspended instead of ending them.
    #[must_use]
    pub fn sessions_carried(&self, service: ServiceId) -> usize {
        self.shared.service_or_other(service).map_or(0, |service| service.sessions.carried())
    }

    /// Waits until no request is on its way to a place that a shared service has left by the newest routes,
    /// at most for `deadline`. How many still are. Cancel safe.
    pub async fn left(&self, service: ServiceId, place: Place, deadline: Duration) -> usize {
        match self.shared.service_or_other(service) {
            Some(service) => {
                let until = tokio::time::Instant::now() + deadline;
                let left = service.gate.left(place, deadline).await;
                let within = until.saturating_duration_since(tokio::time::Instant::now());
                service.end_tunnels_to(place, within).await;
                left
            }
            None => 0,
        }
    }

    /// Lets the held requests go to wherever the service now is; they wait on if that is unknown.
    pub fn release(&self, service: ServiceId) {
        self.shared.remembered(service).gate.release();
    }

    /// What happened to a service's requests here; all zero for one that is unknown.
    #[must_use]
    pub fn stats(&self, service: ServiceId) -> ServiceStats {
        self.shared.service_or_other(service).map(|service| service.stats()).unwrap_or_default()
    }

    /// What came from clients by each route: the route, the service's name, the counts.
    #[must_use]
    pub fn route_stats(&self) -> Vec<(String, String, RouteStats)> {
        self.shared.route_stats()
    }

    /// Ends what works behind the scenes (probes, the care of unused connections, forwarded
    /// streams) and waits for it, at most for `deadline`.
    pub async fn close(&self, deadline: Duration) {
        let context = &self.shared.context;
        context.closing.cancel();
        context.tasks.close();
        if tokio::time::timeout(deadline, context.tasks.wait()).await.is_err() {
            tracing::warn!(?deadline, "the proxy's background tasks did not stop in time");
        }
    }

    // The future of an `async fn` is compiled in the crate that polls it. Boxed here, the request path is
    // compiled once, with this crate's optimisation level.
    #[inline(never)]
    fn listen(
        &self,
        listener: TcpListener,
        kind: PortKind,
        listening: CancellationToken,
        shutdown: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        let (shared, protocols) = (Arc::clone(&self.shared), Arc::clone(&self.protocols));
        Box::pin(listener::serve(shared, protocols, listener, kind, listening, shutdown))
    }

    #[inline(never)]
    fn link<'a>(
        &'a self,
        kind: PortKind,
        client: TcpStream,
        from: SocketAddr,
        shutdown: &'a CancellationToken,
    ) -> BoxFuture<'a, ()> {
        let shared = Arc::clone(&self.shared);
        Box::pin(listener::serve_link(shared, &self.protocols, kind, client, from, shutdown))
    }

    #[inline(never)]
    fn forwarded(&self, from: StoreId, stream: Box<dyn Stream>) -> BoxFuture<'static, ()> {
        Box::pin(listener::serve_forwarded(Arc::clone(&self.shared), from, stream))
    }
}
