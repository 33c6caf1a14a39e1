//! The host names of the HTTP and TLS listeners, each with its routes. A name that a listener has never falls
//! back to a wildcard or a default route, even if its routes cannot serve it.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use flocker_base::ServiceId;
use hyper::header::HeaderName;

use super::RouteEntry;
use crate::routing::certificate::Certificate;
use crate::routing::htpasswd::Htpasswd;
use crate::routing::http_route::HttpRoute;
use crate::routing::path;
use crate::routing::path_table::{PathError, PathTable};
use crate::routing::table::{RouteTable, by_host, pattern_key};
use crate::service::Service;

#[derive(Debug, Default)]
pub(crate) struct Sites {
    http: HashMap<String, Site>,
    tls: HashMap<String, Site>,
    /// The services that have a route with an access rule.
    restricted: HashSet<ServiceId>,
    /// The headers in which a service is told of its user, on any of its routes.
    identity_headers: HashMap<ServiceId, Arc<Vec<HeaderName>>>,
}

#[derive(Debug, Default)]
struct Site {
    paths: PathTable,
    /// In the order of the routes in `paths`.
    entries: Vec<RouteEntry>,
    certificate: Option<Certificate>,
    is_passthrough: bool,
}

/// What becomes of a TLS connection for a name.
pub(crate) enum TlsRoute {
    Terminate(Certificate),
    Passthrough(RouteEntry),
    NoCertificate,
}

/// Where a request goes, and what must happen to it first.
#[derive(Debug)]
pub(crate) struct Routed {
    pub(crate) entry: RouteEntry,
    /// The routes whose access rules it must pass.
    pub(crate) restrictions: Vec<Arc<HttpRoute>>,
    /// Its route, if that [rewrites](HttpRoute::rewrites).
    pub(crate) rewrite: Option<Arc<HttpRoute>>,
    /// The client's node routed it by a table in which the service has access rules.
    pub(crate) is_checked: bool,
    /// The headers that only `forward-auth` may set for its service.
    pub(crate) identity_headers: Option<Arc<Vec<HeaderName>>>,
}

impl Routed {
    /// Whether more than routing must happen to the request.
    pub(crate) fn has_rules(&self) -> bool {
        self.rewrite.is_some() || !self.restrictions.is_empty() || self.identity_headers.is_some()
    }
}

impl From<RouteEntry> for Routed {
    fn from(entry: RouteEntry) -> Self {
        Self {
            entry,
            restrictions: Vec::new(),
            rewrite: None,
            is_checked: false,
            identity_headers: None,
        }
    }
}

impl Sites {
    /// Routes that `former` has too keep their counts.
    pub(super) fn new(
        table: &RouteTable,
        routes: &[HttpRoute],
        services: &HashMap<ServiceId, Arc<Service>>,
        former: &Self,
    ) -> Self {
        let certificates: HashMap<_, _> = table
            .certificates
            .iter()
            .filter_map(|(name, certificate)| Some((pattern_key(name)?, certificate)))
            .collect();
        let counted: HashMap<_, _> = former.entries().collect();
        let plain = [(false, &table.hosts), (true, &table.tls_names)];
        let plain = plain.into_iter().flat_map(|(is_tls, hosts)| {
            hosts
                .iter()
                .map(move |(host, id)| HttpRoute { is_tls, ..HttpRoute::new(host, "/", *id) })
        });
        let given = routes.iter().map(|route| (route.clone(), false));
        let mut sites = Self::default();
        for (mut route, is_plain) in given.chain(plain.map(|route| (route, true))) {
            let (Some(key), Some(service)) =
                (pattern_key(&route.host), services.get(&route.service))
            else {
                tracing::warn!(host = route.host, "ignoring a route with an invalid host name");
                continue;
            };
            let named = if route.is_tls { &mut sites.tls } else { &mut sites.http };
            let site = named.entry(key.clone()).or_default();
            let is_passthrough = is_plain && route.is_tls && !certificates.contains_key(&key);
            if is_plain && site.paths.find("/").is_ok()
                || is_passthrough && !site.entries.is_empty()
            {
                continue;
            }
            site.is_passthrough = is_passthrough;
            if route.is_tls && !is_passthrough {
                site.certificate = by_host(&certificates, &key).copied().cloned();
            }
            if !path::is_prefix(route.prefix()) {
                tracing::warn!(
                    host = key,
                    path = route.path,
                    "closing a host with an invalid path"
                );
                (route.path, route.users) = ("/".to_owned(), Some(Htpasswd::default()));
            }
            if route.is_restricted() {
                sites.restricted.insert(route.service);
            }
            for name in route.forward_auth.iter().flat_map(|own| &own.headers) {
                let all = Arc::make_mut(sites.identity_headers.entry(route.service).or_default());
                if !all.contains(name) {
                    all.push(name.clone());
                }
            }
            route.host = key;
            site.entries.push(RouteEntry::anew(service, counted.get(&url(&route)).copied()));
            site.paths.insert(route);
        }
        sites
    }

    /// Every route, with its URL.
    pub(super) fn entries(&self) -> impl Iterator<Item = (String, &RouteEntry)> {
        let sites = self.http.values().chain(self.tls.values());
        sites.flat_map(|site| site.paths.routes.iter().map(|route| url(route)).zip(&site.entries))
    }

    pub(super) fn has_http_hosts(&self) -> bool {
        !self.http.is_empty()
    }

    pub(super) fn has_exact_http_host(&self, key: &str) -> bool {
        self.http.contains_key(key)
    }

    pub(super) fn is_restricted(&self, service: ServiceId) -> bool {
        self.restricted.contains(&service)
    }

    pub(super) fn tls_route(&self, key: &str) -> Option<TlsRoute> {
        let site = self.site(true, key)?;
        Some(match (&site.certificate, site.entries.first()) {
            (Some(certificate), _) => TlsRoute::Terminate(certificate.clone()),
            (None, Some(entry)) if site.is_passthrough => TlsRoute::Passthrough(entry.clone()),
            (None, _) => TlsRoute::NoCertificate,
        })
    }

    /// `None` if this node reads no requests for the host.
    pub(super) fn route(
        &self,
        is_tls: bool,
        key: &str,
        path: &str,
    ) -> Option<Result<Routed, PathError>> {
        let site = self.site(is_tls, key).filter(|site| !is_tls || site.certificate.is_some())?;
        Some(site.paths.find(path).map(|index| {
            let route = &site.paths.routes[index];
            Routed {
                entry: site.entries[index].clone(),
                restrictions: site.paths.restrictions(path),
                rewrite: route.rewrites().then(|| Arc::clone(route)),
                is_checked: self.is_restricted(route.service),
                identity_headers: self.identity_headers.get(&route.service).cloned(),
            }
        }))
    }

    fn site(&self, is_tls: bool, key: &str) -> Option<&Site> {
        let (own, other) = if is_tls { (&self.tls, &self.http) } else { (&self.http, &self.tls) };
        own.get(key).or_else(|| {
            // A wildcard must not open a name that is restricted under the other scheme.
            let is_restricted = other.get(key).is_some_and(|site| site.paths.is_restricted());
            by_host(own, key).filter(|_| !is_restricted)
        })
    }
}

fn url(route: &HttpRoute) -> String {
    format!("{}://{}{}", if route.is_tls { "https" } else { "http" }, route.host, route.prefix())
}
