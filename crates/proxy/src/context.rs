//! State that all connections share: the configuration, the limits and the current routing table.
//! It applies route changes and answers lookups; it handles no request.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use flocker_base::log_limit::LogLimit;
use flocker_base::sync::locked;
use flocker_base::{Clock, ServiceId, StoreId};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::logins::LoginTable;
use self::passwords::Passwords;
use self::sites::{Routed, Sites, TlsRoute};
use crate::config::ProxyConfig;
use crate::io::connection_limits::ConnectionLimits;
use crate::io::fd_budget::FdBudget;
use crate::io::workers::Workers;
use crate::routing::http_route::{HttpRoute, Page};
use crate::routing::path_table::PathError;
use crate::routing::table::{
    AcmeHost, DefaultRoute, Place, Publisher, RouteTable, by_host, host_key,
};
use crate::service::Service;
use crate::service::balancer::Balancer;
use crate::service::barrier::Barrier;
use crate::service::continuity::Continuity;
use crate::service::gate::core::Limits;
use crate::service::gate::{Gate, Probe};
use crate::service::held_ports::HeldPorts;
use crate::service::stats::{Counts, RouteStats};
use crate::upstream::dial::Dial;
use crate::upstream::pool::{Pool, PoolContext, Route, Target};

pub(crate) mod logins;
pub(crate) mod lookup;
mod passwords;
pub(crate) mod sites;

/// The limit on log lines about clients' mistakes.
const LOG_LINES_PER_SECOND: u32 = 10;

/// What all connections share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) config: Arc<ProxyConfig>,
    pub(crate) context: PoolContext,
    pub(crate) log_limit: LogLimit,
    pub(crate) clients: Arc<ConnectionLimits>,
    /// Those that come by links: the public's do not keep them out.
    pub(crate) linked: Arc<ConnectionLimits>,
    pub(crate) workers: Workers,
    pub(crate) continuity: Continuity,
    pub(crate) passwords: Passwords,
    pub(crate) held_ports: Arc<HeldPorts>,
    /// The port of the HTTP listener, once there is one.
    pub(crate) http_port: OnceLock<u16>,
    /// The port of the TLS listener, once there is one.
    pub(crate) tls_port: OnceLock<u16>,
    pub(crate) default_routes: ArcSwap<Vec<DefaultRoute>>,
    pub(crate) publishers: ArcSwap<HashMap<ServiceId, Publisher>>,
    pub(crate) acme_hosts: ArcSwap<HashMap<String, AcmeHost>>,
    pub(crate) outage_pages: ArcSwap<HashMap<ServiceId, Page>>,
    pub(crate) distant: ArcSwap<HashSet<StoreId>>,
    table: ArcSwap<Table>,
    /// Changes to the table and to gates happen one at a time.
    changing: Mutex<HashMap<StoreId, Arc<Pool>>>,
}

/// Where a route leads.
#[derive(Clone, Debug)]
pub(crate) struct RouteEntry {
    pub(crate) service: Arc<Service>,
    /// What comes by it; of what peers send on nothing is counted.
    pub(crate) counts: Option<Arc<Counts>>,
}

/// The routes as requests look them up.
#[derive(Clone, Debug, Default)]
pub(crate) struct Table {
    sites: Arc<Sites>,
    ports: HashMap<u16, RouteEntry>,
    callers: HashMap<u16, Arc<LoginTable>>,
    services: HashMap<ServiceId, Arc<Service>>,
    /// Not in the routes (any more), but remembered: on hold, or with requests in flight.
    others: HashMap<ServiceId, Arc<Service>>,
}

impl RouteEntry {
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
    /// A context without routes.
    pub(crate) fn new(config: ProxyConfig, dial: Arc<dyn Dial>, clock: Arc<dyn Clock>) -> Self {
        let config = Arc::new(config);
        let closing = CancellationToken::new();
        let context = PoolContext {
            config: Arc::clone(&config),
            dial,
            connector: Default::default(),
            loading: Arc::default(),
            clock,
            files: FdBudget::of_this_process(),
            tasks: TaskTracker::new(),
            closing: closing.clone(),
        };
        Self {
            config,
            context,
            log_limit: LogLimit::new(LOG_LINES_PER_SECOND, Duration::from_secs(1)),
            clients: Arc::default(),
            linked: Arc::default(),
            workers: Workers::new(closing),
            continuity: Continuity::default(),
            passwords: Passwords::new(),
            http_port: OnceLock::new(),
            tls_port: OnceLock::new(),
            default_routes: ArcSwap::default(),
            publishers: ArcSwap::default(),
            held_ports: Arc::default(),
            acme_hosts: ArcSwap::default(),
            outage_pages: ArcSwap::default(),
            distant: ArcSwap::default(),
            table: ArcSwap::from_pointee(Table::default()),
            changing: Mutex::new(HashMap::new()),
        }
    }

    pub(crate) fn route_stats(&self) -> Vec<(String, String, RouteStats)> {
        let table = self.table.load();
        let mut all: Vec<_> = table.sites.entries().map(|(url, entry)| entry.stats(url)).collect();
        all.extend(table.ports.iter().map(|(port, it)| it.stats(format!("tcp://:{port}"))));
        for (port, listing) in &table.callers {
            all.extend(listing.routes(*port).map(|(route, it)| it.stats(route)));
        }
        all.sort_by(|a, b| a.0.cmp(&b.0));
        all
    }

    /// The route of a request for a host name (as [`host_key`] makes it). A service that has a route for
    /// the HTTP port itself gets the names without a route, unless it has access rules.
    pub(crate) fn request_route(
        &self,
        is_tls: bool,
        key: &str,
        path: &str,
    ) -> Option<Result<Routed, PathError>> {
        let table = self.table.load();
        table.sites.route(is_tls, key, path).or_else(|| {
            let entry = table.ports.get(self.http_port.get().filter(|_| !is_tls)?)?;
            (!table.sites.is_restricted(entry.service.id)).then(|| Ok(entry.clone().into()))
        })
    }

    /// Whether plain HTTP for a host name is routed, and so not for a default route.
    pub(crate) fn has_host(&self, key: &str) -> bool {
        self.request_route(false, key, "/").is_some()
    }

    /// Whether any route of a service has an access rule.
    pub(crate) fn is_restricted(&self, service: ServiceId) -> bool {
        self.table.load().sites.is_restricted(service)
    }

    /// The default route of a listener's port, for a client that has connected to this address. A service
    /// with access rules has none: any other host name would get round them.
    pub(crate) fn default_route(&self, port: u16, local: Option<IpAddr>) -> Option<DefaultRoute> {
        let applies = |route: &&DefaultRoute| {
            route.published == port && (route.address.is_none() || route.address == local)
        };
        self.default_routes
            .load()
            .iter()
            .find(applies)
            .copied()
            .filter(|route| !self.is_restricted(route.service))
    }

    pub(crate) fn publisher(&self, service: ServiceId) -> Option<Publisher> {
        self.publishers.load().get(&service).copied()
    }

    /// The ACME settings of a request's host, with its [`host_key`].
    pub(crate) fn acme(&self, host: &str) -> Option<(String, AcmeHost)> {
        let hosts = self.acme_hosts.load();
        let key = if hosts.is_empty() { None } else { host_key(host) }?;
        let is_exact = self.table.load().sites.has_exact_http_host(&key);
        let acme = if is_exact { hosts.get(&*key) } else { by_host(&hosts, &key) }?;
        Some((key.into_owned(), acme.clone()))
    }

    /// Whether any host name has a route.
    pub(crate) fn has_hosts(&self) -> bool {
        self.table.load().sites.has_http_hosts()
    }

    /// The route of a TLS client's name (as [`host_key`] makes it).
    pub(crate) fn tls_route(&self, key: &str) -> Option<TlsRoute> {
        self.table.load().sites.tls_route(key)
    }

    /// The service that connections to a port belong to.
    pub(crate) fn port(&self, port: u16) -> Option<RouteEntry> {
        self.table.load().ports.get(&port).cloned()
    }

    /// Whom the clients of a port can ask for.
    pub(crate) fn callers(&self, port: u16) -> Option<Arc<LoginTable>> {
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
        // No client of a publisher could reuse the connection, and it may occupy the server's only worker.
        let is_reusable = self.publisher(service.id).is_none();
        let probing = async move {
            let mut pause = first.saturating_mul(1 << probe.attempt().min(16)).min(longest);
            for route in probe.places.routes().iter().cycle() {
                tokio::time::sleep(pause).await;
                if !gate.wants(&probe) {
                    return;
                }
                match route.pool().connect(crate::upstream::pool::Source::default()).await {
                    Ok(upstream) => {
                        if is_reusable {
                            upstream.give_back(route);
                        }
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

    pub(crate) fn set_routes(&self, routes: &RouteTable, http_routes: &[HttpRoute]) {
        let mut peers = self.changing();
        let old = self.table.load_full();
        let mut table = Table::default();
        let ids = routes.hosts.values().chain(routes.tls_names.values());
        let ids = ids.chain(routes.ports.values()).chain(routes.services.keys());
        let ids =
            ids.chain(routes.shared.keys()).chain(http_routes.iter().map(|route| &route.service));
        let ids = ids.chain(routes.callers.values().flat_map(|callers| callers.names.values()));
        for &id in ids {
            table.services.entry(id).or_insert_with(|| {
                let known = old.services.get(&id).or_else(|| old.others.get(&id));
                known.cloned().unwrap_or_else(|| self.new_service(id))
            });
        }
        table.sites = Arc::new(Sites::new(routes, http_routes, &table.services, &old.sites));
        for (port, id) in &routes.ports {
            if let Some(service) = table.services.get(id) {
                table.ports.insert(*port, RouteEntry::anew(service, old.ports.get(port)));
            }
        }
        let callers = routes.callers.iter().map(|(port, callers)| {
            let former = old.callers.get(port).map(|former| &**former);
            (*port, Arc::new(LoginTable::new(callers, &table.services, former)))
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
    ) -> Option<Arc<Balancer>> {
        let known = service.gate.places().filter(|known| known.are_shared() == shared);
        let all_distant = self.distant.load();
        let nodes = places.iter().filter_map(|place| place.node());
        let distant = nodes.filter(|node| shared && all_distant.contains(node)).collect();
        if known.as_ref().is_some_and(|known| known.are(places) && *known.distant() == distant) {
            return known;
        }
        let way = |place: &Place| {
            let known = known.as_ref().and_then(|known| known.to(*place)).map(Arc::clone);
            known.or_else(|| self.route(peers, *place))
        };
        Balancer::new(places.iter().filter_map(way).collect(), shared, distant)
    }

    /// A route to a node that the table may not name yet.
    pub(crate) fn route_to(&self, node: StoreId) -> Option<Arc<Route>> {
        self.route(&mut self.changing(), Place::Remote { node })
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

    pub(crate) fn service_or_other(&self, id: ServiceId) -> Option<Arc<Service>> {
        let table = self.table.load();
        table.services.get(&id).or_else(|| table.others.get(&id)).cloned()
    }

    /// The barrier that connections to a service's local instance wait at, if there is one. It opens in due time.
    pub(crate) fn barrier(self: &Arc<Self>, service: &Service) -> Option<Arc<Barrier>> {
        let barrier = service.barrier(self.config.max_hold)?;
        if barrier.needs_watcher() {
            let (shared, watched) = (Arc::clone(self), Arc::clone(&barrier));
            let (id, label) = (service.id, service.label());
            self.context.tasks.spawn(async move {
                let on_data_lost = || {
                    tracing::warn!(service = %label, "the server restarted without all of its data; closing its sessions");
                    shared.continuity.interrupt(id);
                };
                shared.context.closing.run_until_cancelled(watched.watch(on_data_lost)).await;
            });
        }
        Some(barrier)
    }

    /// The service, remembered from now on even if the routes do not name it.
    pub(crate) fn remembered(&self, id: ServiceId) -> Arc<Service> {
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
        locked(&self.changing)
    }
}
