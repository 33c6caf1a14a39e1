//! Reviews a change of routes against the map. Every operation that changes routes calls this first, and writes the
//! annotations no later than its routes.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::{Name, ServiceId};
use flocker_gossip::map::{Annotation, MapView};
use flocker_manifest::route::rules::url;
use flocker_model::{ProjectSpec, RouteSpec, ServiceSpec};
use flocker_routes_core::review::review;
pub use flocker_routes_core::review::{Authority, with_last_restrictions, without_earlier_lifts};
use flocker_routes_core::sites::Sites;

use crate::annotations::{ROUTE_FROM_FILE, ROUTE_RULE};
use crate::view::{added_routes, sites_of};

/// What an operation does to routes, and to the services that have their rules.
pub struct RouteChange<'a> {
    pub authority: Authority,
    /// The record of the project that it changes, as that will be.
    pub project: Option<&'a ProjectSpec>,
    /// The services that it creates or redefines.
    pub services: Vec<&'a ServiceSpec>,
    /// The services that it removes.
    pub removed_services: Vec<ServiceId>,
    /// The routes that it writes. Each replaces any other with its URL.
    pub written: Vec<&'a RouteSpec>,
    /// The routes of the map that it removes, unless it writes them again.
    pub removed: Vec<&'a RouteSpec>,
    /// Whether each of these URLs is a file's from now on, or else a command's. Other routes keep their origins.
    pub from_file: BTreeMap<String, bool>,
}

pub struct Reviewed {
    pub annotations: Vec<Annotation>,
    pub warnings: Vec<String>,
}

impl RouteChange<'_> {
    /// A change that does nothing yet.
    pub const fn new(authority: Authority) -> Self {
        Self {
            authority,
            project: None,
            services: Vec::new(),
            removed_services: Vec::new(),
            written: Vec::new(),
            removed: Vec::new(),
            from_file: BTreeMap::new(),
        }
    }

    pub fn review(&self, view: &MapView) -> Reviewed {
        let gone = self.removed.iter().chain(&self.written).map(|route| url(&route.key));
        let gone = BTreeSet::from_iter(gone);
        let others = view.routes().map(|route| &route.spec);
        let others = others.filter(|route| !gone.contains(&url(&route.key)));
        let before = sites_of(view);
        let services = view.services().map(|service| &service.spec);
        let services = services.filter(|service| !self.removed_services.contains(&service.id));
        let mut added = added_routes(view);
        added.extend(self.from_file.keys().cloned());
        added.retain(|url| self.from_file.get(url) != Some(&true));
        let after = Sites::new(
            &mut others.chain(self.written.iter().copied()),
            &mut services.chain(self.services.iter().copied()),
            &mut view.projects().map(|project| &project.spec).chain(self.project),
        )
        .with_added(&added);
        let removed = self.removed.iter().map(|route| before.project_of(route.service));
        let written = self.written.iter().map(|route| after.project_of(route.service));
        let redefined = self.services.iter().map(|service| after.project_of(service.id));
        let mut projects: Vec<Option<&Name>> = removed.chain(written).chain(redefined).collect();
        projects.sort_unstable();
        projects.dedup();

        let review = review(&before, after, &projects, &self.authority);
        let lifted = before.stored().keys().filter(|url| !review.stored.contains_key(*url));
        let changed =
            review.stored.iter().filter(|(url, new)| before.stored().get(*url) != Some(new));
        let lifted = lifted.map(|url| ROUTE_RULE.remove(url));
        let changed = changed.map(|(url, new)| ROUTE_RULE.set(url, new));
        let annotations = lifted.chain(changed).chain(self.origins(view)).collect();
        Reviewed { annotations, warnings: review.warnings }
    }

    /// The changes to the records of where routes came from.
    fn origins(&self, view: &MapView) -> Vec<Annotation> {
        let mut ended = BTreeSet::from_iter(self.removed.iter().map(|route| url(&route.key)));
        for route in &self.written {
            ended.remove(&url(&route.key));
        }
        let ended = ended.iter().filter(|url| ROUTE_FROM_FILE.contains(view, url));
        let known = self.from_file.iter();
        let updates = known.filter_map(|(url, origin)| ROUTE_FROM_FILE.update(view, url, origin));
        ended.map(|url| ROUTE_FROM_FILE.remove(url)).chain(updates).collect()
    }
}
