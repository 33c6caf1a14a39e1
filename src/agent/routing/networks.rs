//! The networks and published ports of all projects: which service reaches which by what name, and
//! where each published port leads. Pure.

use std::collections::{BTreeMap, HashMap};

use flocker_base::{Name, ServiceId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::{
    ContainerSpec, Endpoints, NetworkMode, ProjectSpec, PublishedPort, ServiceSpec, is_host_name,
};

/// The containers of projects, ordered by project and name.
pub(crate) struct Networks<'a>(Vec<Member<'a>>);

struct Member<'a> {
    project: &'a Name,
    service: &'a ServiceSpec,
    endpoints: &'a Endpoints,
}

impl Member<'_> {
    fn number(&self) -> Option<u16> {
        self.service.member.as_ref().map(|it| it.number)
    }

    /// The members of a set have their number after each name.
    fn numbered(&self, name: &str) -> String {
        self.number().map_or_else(|| name.to_owned(), |number| format!("{name}-{number}"))
    }

    fn shares_network(&self, other: &Self) -> bool {
        self.endpoints.networks.keys().any(|it| other.endpoints.networks.contains_key(it))
    }

    fn is_linked_as(&self, target: &str, user: &Self) -> bool {
        self.project == user.project && self.endpoints.name == target
    }
}

impl<'a> Networks<'a> {
    pub(crate) fn of(view: &'a MapView) -> Self {
        Self::new(view.projects().map(|it| &it.spec), view.services().map(|it| &it.spec))
    }

    pub(crate) fn new(
        projects: impl Iterator<Item = &'a ProjectSpec>,
        services: impl Iterator<Item = &'a ServiceSpec>,
    ) -> Self {
        let mut by_name = HashMap::new();
        for project in projects {
            for (key, endpoints) in &project.endpoints {
                let name = project.services.get(key);
                by_name.extend(name.map(|name| (name, (&project.name, endpoints))));
            }
        }
        let member = |service: &'a ServiceSpec| {
            let name = service.member.as_ref().map_or(&service.name, |member| &member.set);
            let &(project, endpoints) = by_name.get(name)?;
            service.engine.container().map(|_| Member { project, service, endpoints })
        };
        let mut members: Vec<Member<'a>> = services.filter_map(member).collect();
        members.sort_by_key(|it| (it.project, &it.service.name));
        Self(members)
    }

    fn member(&self, id: ServiceId) -> Option<&Member<'a>> {
        self.0.iter().find(|it| it.service.id == id)
    }

    /// Whether any container has another in one of its networks, or a link.
    pub(crate) fn has_peers(&self) -> bool {
        let mut seen = std::collections::HashSet::new();
        self.0.iter().any(|it| {
            !it.endpoints.links.is_empty()
                || it.endpoints.networks.keys().any(|it| !seen.insert(it))
        })
    }

    /// The services that this one may connect to.
    pub(crate) fn reached_by(&self, id: ServiceId) -> impl Iterator<Item = ServiceId> {
        self.member(id).into_iter().flat_map(|own| {
            let is_linked = move |other: &Member<'_>| {
                own.endpoints.links.values().any(|target| other.is_linked_as(target, own))
            };
            let reached = self.0.iter().filter(move |it| own.shares_network(it) || is_linked(it));
            reached.map(|it| it.service.id)
        })
    }

    /// The host names that a service knows, its own among them. A link's alias takes precedence, then the
    /// service's own project over others, and a service's name over an alias.
    fn names(&self, own: &Member<'_>) -> BTreeMap<String, ServiceId> {
        let mut ranked = Vec::new();
        for other in self.0.iter().filter(|it| own.shares_network(it)) {
            let (id, name) = (other.service.id, &other.endpoints.name);
            let rank = |is_alias: bool| (other.project != own.project, is_alias);
            ranked.push((rank(false), other.numbered(name), id));
            let shared =
                own.endpoints.networks.keys().filter_map(|it| other.endpoints.networks.get(it));
            ranked.extend(shared.flatten().map(|alias| (rank(true), other.numbered(alias), id)));
            // The name that Compose gives the container.
            let number = other.number().unwrap_or(1);
            ranked.push((rank(true), format!("{}-{name}-{number}", other.project), id));
        }
        ranked.sort_by_key(|(rank, ..)| *rank);
        let mut names: BTreeMap<_, _> =
            ranked.into_iter().rev().map(|(_, name, id)| (name, id)).collect();
        names.entry(own.numbered(&own.endpoints.name)).or_insert(own.service.id);
        let mut linked = Vec::new();
        for (alias, target) in &own.endpoints.links {
            linked.extend(names.get(target).map(|id| (alias.clone(), *id)));
            let targets = self.0.iter().filter(|it| it.is_linked_as(target, own));
            linked.extend(targets.map(|it| (it.numbered(alias), it.service.id)));
        }
        names.extend(linked);
        names.retain(|name, _| is_host_name(name));
        names
    }

    /// A service's container as it is to run, with the names that it knows now.
    pub(crate) fn container(&self, service: &ServiceSpec) -> Option<ContainerSpec> {
        let mut spec = service.engine.container()?.clone();
        let options = &mut spec.options;
        let is_bridged = matches!(options.network_mode, None | Some(NetworkMode::Internal));
        if let Some(own) = self.member(service.id).filter(|_| is_bridged) {
            options.peers.extend(self.names(own));
            // Docker resolves the host name before the container starts, and its other names follow.
            let name = own.numbered(&own.endpoints.name);
            let is_free = !options.host_config.contains_key("UTSMode");
            if is_free && name != service.name.as_str() && is_host_name(&name) {
                options.config.entry("Hostname".to_owned()).or_insert_with(|| name.into());
            }
        }
        Some(spec)
    }

    /// All published ports, each with its project and service. Those of a set lead to its first member.
    pub(crate) fn published(
        &self,
    ) -> impl Iterator<Item = (&'a Name, &'a ServiceSpec, &'a PublishedPort)> {
        let firsts = self.0.iter().filter(|it| it.number().is_none_or(|number| number == 1));
        firsts.flat_map(|&Member { project, service, endpoints }| {
            endpoints.ports.iter().map(move |port| (project, service, port))
        })
    }
}
