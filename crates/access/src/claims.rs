//! The networks, hosts, ports and container names that a project may take. All projects share these. What a project
//! has, it keeps, and what no other has is free.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use flocker_base::Name;
use flocker_manifest::naming::Naming;
use flocker_manifest::route::rules::{Address, Rule, Rules};
use flocker_model::{Endpoints, EngineKind, ProjectSpec, RouteKey};
use flocker_plan::deploy::project::identity;
use flocker_plan::model::Decode as _;
use flocker_plan::networks::Networks;
use flocker_records::view::sites_of;

use crate::grants::Kind;
use crate::rights::{Admission, Need, has_prefix};

const ROUTES: &str = "x-flocker.routes";
/// A node's own services listen below this.
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

/// What the project has of one kind, and what the others have.
struct Holdings<T> {
    own: Vec<T>,
    others: Vec<T>,
}

impl<T> Default for Holdings<T> {
    fn default() -> Self {
        Self { own: Vec::new(), others: Vec::new() }
    }
}

impl<T> Holdings<T> {
    const fn of(&mut self, is_own: bool) -> &mut Vec<T> {
        if is_own { &mut self.own } else { &mut self.others }
    }
}

pub(crate) struct Claims<'a> {
    admission: Admission<'a>,
    project: &'a Name,
    networks: Holdings<String>,
    hosts: Holdings<String>,
    ports: Holdings<RangeInclusive<u16>>,
    container_names: Holdings<String>,
}

impl<'a> Claims<'a> {
    pub(crate) fn new(admission: Admission<'a>, project: &'a Name) -> Self {
        let view = admission.view;
        let mut claims = Self {
            admission,
            project,
            networks: Holdings::default(),
            hosts: Holdings::default(),
            ports: Holdings::default(),
            container_names: Holdings::default(),
        };
        let all =
            Networks::new(view.projects().map(|it| &it.spec), view.services().map(|it| &it.spec));
        for member in all.members() {
            let (is_own, endpoints) = (member.project == project, member.endpoints);
            claims.networks.of(is_own).extend(endpoints.networks.keys().cloned());
            claims.ports.of(is_own).extend(endpoints.ports.iter().map(|port| port.ports()));
            let name = Naming::of(member.service.options()).and_then(|naming| naming.container);
            claims.container_names.of(is_own).extend(name.map(str::to_owned));
        }
        let sites = sites_of(view);
        for route in view.routes().map(|route| &route.spec) {
            let is_own = sites.project_of(route.service) == Some(project);
            claims.hosts.of(is_own).extend(Address::of(&route.key).map(|it| it.host.to_owned()));
            claims.ports.of(is_own).extend(route.key.port().map(|(port, _)| port..=port));
        }
        for (url, stored) in sites.stored() {
            let host = Address::of_url(url).map(|address| address.host.to_owned());
            claims.hosts.of(stored.project.as_ref() == Some(project)).extend(host);
        }
        claims
    }

    pub(crate) fn endpoints(&self, all: &BTreeMap<Name, Endpoints>) -> Vec<Need> {
        let mut needs = Vec::new();
        // A link leads only into the project or its networks.
        for (service, Endpoints { networks, ports, name: _, links: _ }) in all {
            let joined = networks.keys().filter_map(|name| self.network(name));
            // The ports that the agent chooses are checked once it has.
            let fixed = ports.iter().filter(|port| port.choose_up_to.is_none());
            let published = fixed.filter_map(|port| self.port("ports", &port.ports()));
            needs.extend(joined.chain(published).map(|need| need.of_service(service)));
        }
        needs
    }

    pub(crate) fn of_engine(&self, engine: &EngineKind) -> Vec<Need> {
        let options = engine.options();
        let mut needs =
            Vec::from_iter(options.setup().addresses.keys().filter_map(|name| self.network(name)));
        for (url, rule) in &Rules::of(options).0 {
            needs.extend(match Address::of_url(url) {
                // It does nothing without its route, which is checked apart. A copy has such entries.
                Some(_) if *rule == Rule::default() => None,
                Some(address) => self.host(address.host),
                None => Some(Need::new(ROUTES, format!("{url} is not an HTTP route"), None)),
            });
        }
        // The names that a copy has from its source are not used.
        let naming = Naming::of(options).filter(|naming| naming.is_of(self.project));
        needs.extend(naming.and_then(|naming| self.container_name(naming.container?)));
        needs
    }

    pub(crate) fn route(&self, key: &RouteKey) -> Option<Need> {
        match key {
            RouteKey::HttpHost(_) | RouteKey::TlsName(_) => match Address::of(key) {
                Some(address) => self.host(address.host),
                None => Some(Need::new(ROUTES, format!("{key} is not an HTTP route"), None)),
            },
            RouteKey::TcpPort(port) | RouteKey::Said { port, .. } => {
                self.port(ROUTES, &(*port..=*port))
            }
        }
    }

    fn network(&self, name: &String) -> Option<Need> {
        let is_private = self.networks.own.contains(name) || !self.networks.others.contains(name);
        // Compose's name for it is the project's, an underscore and its key.
        let is_of_project = name
            .match_indices('_')
            .any(|(at, _)| name[..at].replace(['_', '.'], "-") == self.project.as_str());
        // A name without an underscore cannot be the one that Compose gives another project's network.
        let is_of_project =
            is_of_project || (has_prefix(name, self.project) && !name.contains('_'));
        (!is_private
            || !is_of_project
            || self.is_in_longer_name(name) && !self.networks.own.contains(name))
        .then(|| {
            let what = format!("the network {name} is not the project's own");
            Need::new("networks", what, Kind::Network.of(name))
        })
    }

    /// `shop` may not name a volume `shop-staging_data`, which that project's file could ask for later.
    pub(crate) fn new_volumes(&self, record: &ProjectSpec) -> Vec<Need> {
        let present = self.admission.view.project(self.project);
        let is_new = |key: &&Name| {
            present.is_none_or(|old| {
                !old.spec.volumes.contains_key(*key)
                    || identity(&old.spec, key) != identity(record, key)
            })
        };
        let need = |key: &Name| {
            let name = identity(record, key);
            let what = format!("the name {name} belongs to another project");
            self.is_in_longer_name(name.as_str())
                .then(|| Need::new(format!("volumes.{key}"), what, Kind::Volume.of(&name)))
        };
        record.volumes.keys().filter(is_new).filter_map(need).collect()
    }

    /// Whether a name belongs to a project whose own name begins with this one's, and that is not the token's.
    fn is_in_longer_name(&self, name: &str) -> bool {
        self.other_projects().any(|other| {
            other.as_str().len() > self.project.as_str().len() && has_prefix(name, other)
        })
    }

    fn other_projects(&self) -> impl Iterator<Item = &Name> {
        let all = self.admission.view.projects().map(|project| &project.spec.name);
        all.filter(|name| !self.admission.rights.covers(name))
    }

    fn host(&self, host: &str) -> Option<Need> {
        let is_below =
            |other: &String| other.strip_prefix('*').is_some_and(|domain| host.ends_with(domain));
        // The hosts without a route go to the service that publishes the proxy's port.
        let web_ports = || self.admission.ports.http.iter().chain(&[80, 443]);
        let has_fallback =
            self.ports.others.iter().any(|range| web_ports().any(|port| range.contains(port)));
        let what = if self.hosts.own.iter().any(|own| own == host) {
            return None;
        } else if host.contains('*') {
            "is a wildcard"
        } else if self
            .hosts
            .others
            .iter()
            .any(|other| other.eq_ignore_ascii_case(host) || is_below(other))
        {
            "belongs to another project"
        } else if has_fallback {
            "is served by another project, which publishes the HTTP port"
        } else {
            return None;
        };
        Some(Need::new(ROUTES, format!("the host {host} {what}"), Kind::Host.of(host)))
    }

    fn port(&self, key: &str, ports: &RangeInclusive<u16>) -> Option<Need> {
        let agents = self.admission.ports;
        let is_in =
            |all: &[RangeInclusive<u16>], port: &u16| all.iter().any(|own| own.contains(port));
        let new = || ports.clone().filter(|port| !is_in(&self.ports.own, port));
        let is_of_node = |port: u16| {
            port < FIRST_UNPRIVILEGED_PORT
                || agents.http.contains(&port)
                || agents.others.contains(&port)
        };
        let what = if new().any(|port| is_in(&self.ports.others, &port)) {
            "is used by another project"
        } else if new().any(is_of_node) {
            "is reserved for the nodes' own services"
        } else {
            return None;
        };
        let text = match (ports.start(), ports.end()) {
            (first, last) if first == last => first.to_string(),
            (first, last) => format!("{first}-{last}"),
        };
        Some(Need::new(key, format!("port {text} {what}"), Kind::Port.of(text)))
    }

    pub(crate) fn container_name(&self, name: &str) -> Option<Need> {
        let has = |all: &[String]| all.iter().any(|own| own == name);
        let is_in_other_name = if has_prefix(name, self.project) {
            self.is_in_longer_name(name)
        } else {
            self.other_projects().any(|other| has_prefix(name, other))
        };
        let is_taken = has(&self.container_names.others) || is_in_other_name;
        (is_taken && !has(&self.container_names.own)).then(|| {
            let what = format!("the name {name} belongs to another project");
            Need::new("container_name", what, Kind::Name.of(name))
        })
    }
}
