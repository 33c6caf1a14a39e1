//! The proxy as the agent holds it: routes in, gates worked, connections served. It composes the
//! parts and decides nothing about a request.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use arc_swap::ArcSwap;
use flocker_base::{Clock, ServiceId, StoreId};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::callers::Listing;
use crate::callers::mysql::sessions::Sessions as MysqlSessions;
use crate::callers::postgres::Sessions;
use crate::callers::ssh::Strangers;
use crate::certificate::Certificate;
use crate::clients::Clients;
use crate::config::ProxyConfig;
use crate::counts::{Counts, RouteStats};
use crate::dial::{Dial, Stream};
use crate::files::Files;
use crate::gate::core::Limits;
use crate::gate::{Gate, Probe};
use crate::places::Places;
use crate::pool::{Pool, PoolContext, Route, Target};
use crate::route::{Place, RouteTable, host_key};
use crate::server::{self, Door};
use crate::service::{Drained, Service, ServiceStats};
use crate::throttle::Throttle;
use crate::workers::Workers;

/// The proxy. Clones are handles to the same one.
#[derive(Clone, Debug)]
pub struct Proxy {
    shared: Arc<Shared>,
}

/// What all connections share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) config: Arc<ProxyConfig>,
    pub(crate) context: PoolContext,
    pub(crate) throttle: Throttle,
    pub(crate) clients: Arc<Clients>,
    /// Those that come by links: the public's do not keep them out.
    pub(crate) linked: Arc<Clients>,
    pub(crate) workers: Workers,
    /// Sessions of PostgreSQL.
    pub(crate) sessions: Sessions,
    /// Those of MySQL.
    pub(crate) mysql: MysqlSessions,
    /// How users of SSH are refused.
    pub(crate) strangers: Strangers,
    table: ArcSwap<Table>,
    /// Changes to the table and to gates happen one at a time.
    changing: Mutex<HashMap<StoreId, Arc<Pool>>>,
}

/// Where a route leads.
#[derive(Clone, Debug)]
pub(crate) struct Found {
    pub(crate) service: Arc<Service>,
    /// What comes by it; of what peers send on nothing is counted.
    pub(crate) counts: Option<Arc<Counts>>,
}

/// The routes as requests look them up.
#[derive(Clone, Debug, Default)]
struct Table {
    hosts: HashMap<String, Found>,
    tls_names: HashMap<String, Found>,
    /// In the form of `tls_names`.
    certificates: HashMap<String, Certificate>,
    ports: HashMap<u16, Found>,
    callers: HashMap<u16, Arc<Listing>>,
    services: HashMap<ServiceId, Arc<Service>>,
    /// Not in the routes (any more), but remembered: on hold, or with requests in flight.
    others: HashMap<ServiceId, Arc<Service>>,
}

impl Proxy {
    /// A proxy without routes. The configuration must be valid: see [`ProxyConfig::validate`].
    #[must_use]
    pub fn new(config: ProxyConfig, dial: Arc<dyn Dial>, clock: Arc<dyn Clock>) -> Self {
        let config = Arc::new(config);
        let closing = CancellationToken::new();
        let context = PoolContext {
            config: Arc::clone(&config),
            dial,
            clock,
            files: Files::of_this_process(),
            tasks: TaskTracker::new(),
            closing: closing.clone(),
        };
        let shared = Shared {
            config,
            context,
            throttle: Throttle::default(),
            clients: Arc::default(),
            linked: Arc::default(),
            workers: Workers::new(closing),
            sessions: Sessions::default(),
            mysql: MysqlSessions::default(),
            strangers: Strangers::default(),
            table: ArcSwap::from_pointee(Table::default()),
            changing: Mutex::new(HashMap::new()),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Replaces all routes. Requests held for a service whose place is now known go on, unless it
    /// is on hold. Requests in flight are not touched, but for those that went to a node that answers
    /// nobody while their service is at another place by now: these end at once.
    pub fn set_routes(&self, routes: &RouteTable) {
        self.shared.set_routes(routes);
    }

    /// Serves public connections until `shutdown`; then lets those in flight finish for
    /// `shutdown_grace` and returns. Cancel safe in that dropping it closes all of them.
    pub async fn serve(&self, listener: TcpListener, shutdown: CancellationToken) {
        let listening = shutdown.clone();
        server::serve(Arc::clone(&self.shared), listener, Door::Http, listening, shutdown).await;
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
        server::serve(Arc::clone(&self.shared), listener, Door::Tls, listening, shutdown).await;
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
        server::serve(Arc::clone(&self.shared), listener, Door::Port(port), listening, shutdown)
            .await;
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
        server::serve_link(Arc::clone(&self.shared), service, client, from, shutdown).await;
    }

    /// Serves the requests on a stream that the peer `from` opened, until it ends.
    pub async fn serve_forwarded(&self, from: StoreId, stream: Box<dyn Stream>) {
        server::serve_forwarded(Arc::clone(&self.shared), from, stream).await;
    }

    /// Holds the requests that come for a service from now on, until [`Proxy::release`].
    pub fn hold(&self, service: ServiceId) {
        self.shared.remembered(service).gate.hold();
    }

    /// Waits until no request of the service is in flight and its tunnels have ended, each between two parts of its
    /// conversation, at most for `deadline`; then cuts those that are left, and closes what is not in use. Answers that
    /// are still under way then are broken off, unless some request has none yet. Call
    /// [`Proxy::hold`] before, or new requests keep coming. Cancel safe.
    pub async fn drain(&self, service: ServiceId, deadline: Duration) -> Drained {
        let service = self.shared.remembered(service);
        let until = tokio::time::Instant::now() + deadline;
        let (in_flight, (mut tunnels_ended, mut tunnels_cut)) =
            tokio::join!(service.gate.drain(deadline), service.end_tunnels(deadline));
        // What was in flight may have become a tunnel since.
        let rest = until.saturating_duration_since(tokio::time::Instant::now());
        if !rest.is_zero() {
            tunnels_cut += service.end_tunnels(rest).await.1;
            tunnels_ended = tunnels_ended.max(tunnels_cut);
        }
        let answers = service.gate.answered().min(in_flight);
        let answers_ended = if answers == in_flight { answers } else { 0 };
        if answers_ended > 0 {
            service.end_answers();
        }
        let places = service.gate.places();
        places.iter().flat_map(|it| it.routes()).for_each(|route| route.pool().close_unused());
        Drained { in_flight_left: in_flight - answers, answers_ended, tunnels_ended, tunnels_cut }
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
            tracing::warn!(?deadline, "the proxy's background work did not end in time");
        }
    }
}

impl Found {
    /// Counts on if the route was there before.
    pub(crate) fn anew(service: &Arc<Service>, former: Option<&Self>) -> Self {
        let counts = former.and_then(|former| former.counts.clone()).unwrap_or_default();
        Self { service: Arc::clone(service), counts: Some(counts) }
    }

    pub(crate) fn note_connection(&self) {
        if let Some(counts) = &self.counts {
            counts.note_connection();
        }
    }

    fn stats(&self, route: String) -> (String, String, RouteStats) {
        let counts = self.counts.as_ref().map(|counts| counts.stats()).unwrap_or_default();
        (route, self.service.label().to_string(), counts)
    }
}

impl Shared {
    fn route_stats(&self) -> Vec<(String, String, RouteStats)> {
        let table = self.table.load();
        let named = |scheme: &'static str, routes: &HashMap<String, Found>| {
            let stats = routes.iter().map(|(name, it)| it.stats(format!("{scheme}://{name}")));
            stats.collect::<Vec<_>>()
        };
        let mut all = named("http", &table.hosts);
        all.extend(named("https", &table.tls_names));
        all.extend(table.ports.iter().map(|(port, it)| it.stats(format!("tcp://:{port}"))));
        for (port, listing) in &table.callers {
            all.extend(listing.routes(*port).map(|(route, it)| it.stats(route)));
        }
        all.sort_by(|a, b| a.0.cmp(&b.0));
        all
    }

    /// The service that a host name (as [`host_key`] makes it) belongs to.
    pub(crate) fn host(&self, key: &str) -> Option<Found> {
        self.table.load().hosts.get(key).cloned()
    }

    /// The service that a TLS client's name (as [`host_key`] makes it) belongs to, and the certificate if
    /// TLS ends here.
    pub(crate) fn tls_name(&self, key: &str) -> Option<(Found, Option<Certificate>)> {
        let table = self.table.load();
        let found = table.tls_names.get(key)?;
        Some((found.clone(), table.certificates.get(key).cloned()))
    }

    /// The service that connections to a port belong to.
    pub(crate) fn port(&self, port: u16) -> Option<Found> {
        self.table.load().ports.get(&port).cloned()
    }

    /// Whom the clients of a port can ask for.
    pub(crate) fn callers(&self, port: u16) -> Option<Arc<Listing>> {
        self.table.load().callers.get(&port).cloned()
    }

    /// A service that the routes name.
    pub(crate) fn service(&self, id: ServiceId) -> Option<Arc<Service>> {
        self.table.load().services.get(&id).cloned()
    }

    /// Tries the places in turn until one answers or nobody waits for it any more.
    pub(crate) fn probe(&self, service: &Arc<Service>, probe: Probe) {
        let first = self.config.probe_first;
        let longest = self.config.probe_longest;
        let gate = Arc::clone(&service.gate);
        let probing = async move {
            let mut pause = first.saturating_mul(1 << probe.attempt().min(16)).min(longest);
            for route in probe.places.routes().iter().cycle() {
                tokio::time::sleep(pause).await;
                if !gate.wants(&probe) {
                    return;
                }
                match route.pool().connect().await {
                    Ok(upstream) => {
                        upstream.give_back(route);
                        gate.revived(&probe);
                        return;
                    }
                    Err(error) => tracing::debug!(%error, "still unreachable"),
                }
                pause = pause.saturating_mul(2).min(longest);
            }
        };
        let closing = self.context.closing.clone();
        self.context.tasks.spawn(closing.run_until_cancelled_owned(probing));
    }

    fn set_routes(&self, routes: &RouteTable) {
        let mut peers = self.changing();
        let old = self.table.load_full();
        let mut table = Table::default();
        let ids = routes.hosts.values().chain(routes.tls_names.values());
        let ids = ids.chain(routes.ports.values()).chain(routes.services.keys());
        let ids = ids.chain(routes.shared.keys());
        let ids = ids.chain(routes.callers.values().flat_map(|callers| callers.names.values()));
        for &id in ids {
            table.services.entry(id).or_insert_with(|| {
                let known = old.services.get(&id).or_else(|| old.others.get(&id));
                known.cloned().unwrap_or_else(|| self.new_service(id))
            });
        }
        table.hosts = named(&routes.hosts, &table.services, &old.hosts);
        table.tls_names = named(&routes.tls_names, &table.services, &old.tls_names);
        let certificates = routes.certificates.iter();
        table.certificates = certificates
            .filter_map(|(name, own)| Some((host_key(name)?.into_owned(), own.clone())))
            .collect();
        for (port, id) in &routes.ports {
            if let Some(service) = table.services.get(id) {
                table.ports.insert(*port, Found::anew(service, old.ports.get(port)));
            }
        }
        let callers = routes.callers.iter().map(|(port, callers)| {
            let former = old.callers.get(port).map(|former| &**former);
            (*port, Arc::new(Listing::new(callers, &table.services, former)))
        });
        table.callers = callers.collect();
        for (id, service) in old.services.iter().chain(&old.others) {
            if !table.services.contains_key(id) && !service.is_forgettable() {
                table.others.insert(*id, Arc::clone(service));
            }
        }
        let removed: Vec<_> = old
            .services
            .iter()
            .filter(|(id, _)| !table.services.contains_key(id))
            .map(|(_, service)| Arc::clone(service))
            .collect();
        let services = table.services.clone();
        // Requests find the new table before any gate opens onto a new place.
        self.table.store(Arc::new(table));
        for (id, service) in &services {
            if let Some(name) = routes.names.get(id) {
                service.set_label(name);
            }
            service.set_exposed(routes.exposed.get(id).map_or(&[], Vec::as_slice));
            service.set_told(routes.told.get(id).copied());
            if routes.services.get(id) == Some(&Place::Stopped) {
                service.gate.stop();
                continue;
            }
            service.set_apart(routes.apart.contains(id));
            let alone = || routes.services.get(id).map_or(&[][..], std::slice::from_ref);
            let shared = routes.shared.get(id);
            service.set_shared(shared.is_some());
            let places = shared.map_or_else(alone, Vec::as_slice);
            let places = self.places(&mut peers, service, places, shared.is_some());
            service.gate.place(places, &routes.silent);
        }
        for service in removed {
            service.gate.remove();
        }
        let places = routes.services.values().chain(routes.shared.values().flatten());
        let named: HashSet<StoreId> = places.filter_map(|place| place.node()).collect();
        peers.retain(|node, _| named.contains(node));
    }

    /// The ways to these places. One that the service has already keeps its connections and its count.
    fn places(
        &self,
        peers: &mut HashMap<StoreId, Arc<Pool>>,
        service: &Service,
        places: &[Place],
        shared: bool,
    ) -> Option<Arc<Places>> {
        let known = service.gate.places().filter(|known| known.are_shared() == shared);
        if known.as_ref().is_some_and(|known| known.are(places)) {
            return known;
        }
        let way = |place: &Place| {
            let known = known.as_ref().and_then(|known| known.to(*place)).map(Arc::clone);
            known.or_else(|| self.route(peers, *place))
        };
        Places::new(places.iter().filter_map(way).collect(), shared)
    }

    fn route(&self, peers: &mut HashMap<StoreId, Arc<Pool>>, place: Place) -> Option<Arc<Route>> {
        let new = |target| Pool::new(target, self.context.clone());
        let pool = match place {
            Place::Unknown | Place::Stopped => return None,
            Place::Local { address, .. } => new(Target::Backend(address)),
            Place::Remote { node } => {
                Arc::clone(peers.entry(node).or_insert_with(|| new(Target::Peer(node))))
            }
        };
        Some(Arc::new(Route::new(place, pool)))
    }

    fn service_or_other(&self, id: ServiceId) -> Option<Arc<Service>> {
        let table = self.table.load();
        table.services.get(&id).or_else(|| table.others.get(&id)).cloned()
    }

    /// The service, remembered from now on even if the routes do not name it.
    fn remembered(&self, id: ServiceId) -> Arc<Service> {
        let _changing = self.changing();
        if let Some(service) = self.service_or_other(id) {
            return service;
        }
        let service = self.new_service(id);
        let old = self.table.load_full();
        let mut others = old.others.clone();
        others.insert(id, Arc::clone(&service));
        self.table.store(Arc::new(Table { others, ..Table::clone(&old) }));
        service
    }

    fn new_service(&self, id: ServiceId) -> Arc<Service> {
        let limits = Limits {
            max_held: self.config.max_held,
            max_held_bytes: self.config.max_held_bytes,
            max_hold: self.config.max_hold,
        };
        Service::new(id, Gate::new(limits, Arc::clone(&self.context.clock)))
    }

    fn changing(&self) -> MutexGuard<'_, HashMap<StoreId, Arc<Pool>>> {
        self.changing.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Routes by name, in the form in which names are looked up.
fn named(
    routes: &HashMap<String, ServiceId>,
    services: &HashMap<ServiceId, Arc<Service>>,
    old: &HashMap<String, Found>,
) -> HashMap<String, Found> {
    let mut named = HashMap::with_capacity(routes.len());
    for (host, id) in routes {
        match (host_key(host), services.get(id)) {
            (Some(key), Some(service)) => {
                let found = Found::anew(service, old.get(&*key));
                named.insert(key.into_owned(), found);
            }
            _ => tracing::warn!(host, "a route's host is no valid host name: left out"),
        }
    }
    named
}
