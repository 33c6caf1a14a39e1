//! The routes and ports that a clone leaves to its source. Pure.
//!
//! A clone's file is its source's. An address in it may be free only because the source is down, or has yet to be
//! deployed from that file. So an isolated clone takes none, and an open one none that its source had last.

use std::collections::BTreeSet;

use flocker_base::Name;
use flocker_gossip::map::MapView;
use flocker_manifest::naming::Naming;
use flocker_manifest::route::rules::{url, with_rule};
use flocker_model::{ContainerOptions, PublishedPort, RouteKey, ServiceSpec};
use flocker_records::isolation;

use crate::definitions::Definitions;
use crate::purge::{host, last_definitions};

/// What a clone may not take. It keeps what it has.
pub struct Reserved<'a> {
    view: &'a MapView,
    is_isolated: bool,
    source: Vec<Definitions>,
}

impl<'a> Reserved<'a> {
    pub fn new(view: &'a MapView, source: &Name, is_isolated: bool) -> Self {
        Self { view, is_isolated, source: last_definitions(view, source) }
    }

    pub fn has_route(&self, key: &RouteKey) -> bool {
        if self.is_isolated {
            return self.view.route(key).is_none() && self.view.route(&with_rule(key)).is_none();
        }
        // The ordinary checks decide about an address or a host that is in use.
        let is_same = |other: &RouteKey| {
            url(other) == url(key) || (host(key).is_some() && host(other) == host(key))
        };
        let mut last = self.source.iter().flat_map(|own| own.routes.values());
        last.any(|route| is_same(&route.spec.key))
            && !self.view.routes().any(|route| is_same(&route.spec.key))
    }

    /// For a fixed port that the clone does not have yet.
    pub fn has_port(&self, port: &PublishedPort) -> bool {
        let endpoints = self.source.iter().flat_map(|own| own.project.endpoints.values());
        self.is_isolated || endpoints.flat_map(|own| &own.ports).any(|own| own.overlaps(port))
    }

    /// A `container_name` that it does not get remains a host name in its own networks.
    pub fn drop_container_name(&self, options: &mut ContainerOptions) {
        let wanted = Naming::of(options).and_then(|own| own.container);
        let has_it = |service: &ServiceSpec| {
            wanted.is_some()
                && Naming::of(service.options()).and_then(|own| own.container) == wanted
        };
        // The ordinary checks decide about a name that is in use.
        let is_reserved = self.source.iter().flat_map(Definitions::specs).any(has_it)
            && !self.view.services().any(|service| has_it(&service.spec));
        if self.is_isolated || is_reserved {
            let label = Naming::of(options).and_then(|own| Naming::label(own.project, None));
            options.set_label(Naming::LABEL, label);
        }
    }

    pub fn warning(&self, dropped: &[String]) -> Option<String> {
        let what = if self.is_isolated {
            "an isolated copy does not take"
        } else {
            "a clone does not take its source's"
        };
        (!dropped.is_empty())
            .then(|| format!("{what} {}: reach it with 'flocker route add'", dropped.join(", ")))
    }
}

impl Definitions {
    /// Fits an earlier release of a clone, which may be from before it became one. Returns a warning.
    pub fn leave_to_source(&mut self, view: &MapView, present: &Self) -> Option<String> {
        let source = present.project.cloned_from.as_ref()?;
        self.project.cloned_from = Some(source.clone());
        let mark = isolation::marks(view).remove(&Some(present.project.name.clone()));
        let mark = mark.and_then(|mark| isolation::in_force(view, mark));
        let is_isolated = mark.is_some_and(|mark| mark.restrictions.network);
        let reserved = Reserved::new(view, source, is_isolated);

        let has = BTreeSet::from_iter(present.routes.values().map(|route| url(&route.spec.key)));
        let routes = self.routes.extract_if(.., |_, route| {
            let key = &route.spec.key;
            route.is_from_file && !has.contains(&url(key)) && reserved.has_route(key)
        });
        let mut dropped = Vec::from_iter(routes.map(|(address, _)| address));
        let held = Vec::from_iter(present.project.endpoints.values().flat_map(|own| &own.ports));
        for endpoints in self.project.endpoints.values_mut() {
            let ports = endpoints.ports.extract_if(.., |port| {
                let is_fixed = !PublishedPort::DYNAMIC.contains(&port.published);
                is_fixed && !held.contains(&&*port) && reserved.has_port(port)
            });
            dropped.extend(ports.map(|port| port.to_string()));
        }
        for options in self.services.values_mut().filter_map(|own| own.spec.engine.options_mut()) {
            reserved.drop_container_name(options);
        }
        reserved.warning(&dropped)
    }
}
