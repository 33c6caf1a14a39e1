//! Who may reach each of the wiki's paths, by the routes that status shows.

use std::collections::{BTreeMap, BTreeSet};

use flocker::api::{RouteStatus, StatusReport};

use super::file::{File, HOSTS, PATHS, Url};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// No route leads there.
    Closed,
    Restricted,
    Open,
}

/// The routes in force with their services, and the paths that are guarded without a route.
pub(super) struct Routes(BTreeMap<String, (Access, String)>, BTreeMap<String, Access>);

impl Routes {
    pub(super) fn of(report: &StatusReport) -> Self {
        let entry = |route: &RouteStatus| {
            let restricts =
                report.route_rules.get(&route.route).is_some_and(|rule| rule.restricts());
            let access = if restricts { Access::Restricted } else { Access::Open };
            (route.route.clone(), (access, route.service.to_string()))
        };
        let restricted = report.route_rules.iter().filter(|(_, rule)| rule.restricts());
        let restricted = restricted.map(|(url, _)| (url.clone(), Access::Restricted));
        let closed = report.closed_paths.keys().map(|url| (url.clone(), Access::Closed));
        Self(report.status.routes.iter().map(entry).collect(), restricted.chain(closed).collect())
    }

    /// Those on the wiki's hosts, each with its service.
    pub(super) fn served(&self) -> BTreeSet<(String, String)> {
        let own = self.0.iter().filter(|(url, _)| HOSTS.iter().any(|host| url.contains(host)));
        own.map(|(url, (_, service))| (url.clone(), service.clone())).collect()
    }

    pub(super) fn has(&self, (host, path): Url) -> bool {
        self.0.contains_key(&format!("http://{host}{path}"))
    }

    /// The longest path wins.
    fn access(&self, (host, path): Url) -> Access {
        let own = |path| {
            let url = format!("http://{host}{path}");
            self.0.get(&url).map(|(access, _)| access).or(self.1.get(&url)).copied()
        };
        own(path).or(own("")).unwrap_or(Access::Closed)
    }
}

/// What deployments and route commands have asked for.
#[derive(Default)]
pub(super) struct Site {
    /// These stay closed to strangers until a deployment says otherwise.
    restricted: BTreeSet<Url>,
    /// The hosts from `route add`, which lead to the service `site` until `route rm`.
    pub(super) added: BTreeSet<Url>,
}

impl Site {
    /// A deployment has been recorded. If it has succeeded, its routes are in force.
    pub(super) fn deploy(
        &mut self,
        file: &File,
        routes: &Routes,
        has_succeeded: bool,
    ) -> Result<(), String> {
        let all = HOSTS.into_iter().flat_map(|host| PATHS.map(|path| (host, path)));
        // A deployment that fails may have lifted a restriction that it lacks, but none that it has.
        self.restricted
            .retain(|url| file.routes.get(url).is_some_and(|route| route.guard.is_some()));
        self.restricted.extend(
            all.filter(|url| routes.access(*url) == Access::Restricted && routes.has(*url)),
        );
        self.added.retain(|url| !file.routes.contains_key(url));
        for (url, route) in file.routes.iter().filter(|_| has_succeeded) {
            let wanted = if route.guard.is_some() { Access::Restricted } else { Access::Open };
            let found = routes.access(*url);
            if found != wanted {
                return Err(format!("{}{} is {found:?}, not {wanted:?}", url.0, url.1));
            }
        }
        Ok(())
    }

    /// A route command has named this path.
    pub(super) fn forget(&mut self, url: Url) {
        self.restricted.remove(&url);
    }

    /// Fails with a path that has changed without being named. Each is reported once.
    pub(super) fn verify(&mut self, routes: &Routes, is_served: bool) -> Result<(), String> {
        let opened = remove_where(&mut self.restricted, |url| routes.access(url) == Access::Open);
        if let Some(url @ (host, path)) = opened {
            let how = if routes.has(url) { "by its own route" } else { "by a shorter route" };
            return Err(format!("the restricted path {host}{path} is open {how}"));
        }
        let lost = remove_where(&mut self.added, |url| is_served && !routes.has(url));
        lost.map_or(Ok(()), |(host, _)| {
            let has_restriction = self.restricted.iter().any(|(own, _)| *own == host);
            let detail = if has_restriction { ", whose other path is restricted" } else { "" };
            Err(format!("the added route is gone from {host}{detail}"))
        })
    }
}

/// Returns one of those that it has removed.
fn remove_where(urls: &mut BTreeSet<Url>, is_meant: impl Fn(Url) -> bool) -> Option<Url> {
    let first = urls.iter().copied().find(|url| is_meant(*url));
    urls.retain(|url| !is_meant(*url));
    first
}
