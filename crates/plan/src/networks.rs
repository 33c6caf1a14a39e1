//! The networks and published ports of all projects. Pure.

use std::collections::HashMap;

use flocker_base::{Name, ServiceId};
use flocker_model::{
    ContainerSpec, Endpoints, ProjectSpec, PublishedPort, ServiceSpec, is_host_name,
};

/// The containers of projects, ordered by project and name.
pub struct Networks<'a>(Vec<Member<'a>>);

/// A container of a project.
pub struct Member<'a> {
    pub project: &'a Name,
    pub service: &'a ServiceSpec,
    pub endpoints: &'a Endpoints,
}

impl Member<'_> {
    pub fn number(&self) -> Option<u16> {
        self.service.member.as_ref().map(|it| it.number)
    }

    /// The members of a set have their number after each name.
    pub fn numbered(&self, name: &str) -> String {
        self.number().map_or_else(|| name.to_owned(), |number| format!("{name}-{number}"))
    }

    pub fn is_linked_as(&self, target: &str, user: &Self) -> bool {
        self.project == user.project && self.endpoints.name == target
    }
}

impl<'a> Networks<'a> {
    pub fn new(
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

    pub fn members(&self) -> &[Member<'a>] {
        &self.0
    }

    pub fn member(&self, id: ServiceId) -> Option<&Member<'a>> {
        self.0.iter().find(|it| it.service.id == id)
    }

    /// A service's project, and its names there.
    pub fn membership(&self, id: ServiceId) -> Option<(&'a Name, &'a Endpoints)> {
        self.member(id).map(|member| (member.project, member.endpoints))
    }

    /// Whether a service is in a network where it does not have this alias.
    pub fn lacks_alias(&self, id: ServiceId, alias: &str) -> bool {
        self.member(id).is_some_and(|member| {
            member.endpoints.networks.values().any(|aliases| !aliases.contains(alias))
        })
    }

    /// Each network of each service, with the service's project.
    pub fn memberships(&self) -> impl Iterator<Item = (ServiceId, &'a Name, &'a String)> {
        self.0.iter().flat_map(|&Member { project, service, endpoints }| {
            endpoints.networks.keys().map(move |network| (service.id, project, network))
        })
    }

    /// A service's container with its host name.
    pub fn container(&self, service: &ServiceSpec) -> Option<ContainerSpec> {
        let mut spec = service.engine.container()?.clone();
        let is_bridged = spec.is_bridged();
        let options = &mut spec.options;
        if let Some(own) = self.member(service.id).filter(|_| is_bridged) {
            let name = own.numbered(&own.endpoints.name);
            let is_free = !options.host_config.contains_key("UTSMode");
            if is_free && name != service.name.as_str() && is_host_name(&name) {
                options.config.entry("Hostname".to_owned()).or_insert_with(|| name.into());
            }
        }
        Some(spec)
    }

    /// All published ports, each with its project and service. Those of a set lead to its first member.
    pub fn published(
        &self,
    ) -> impl Iterator<Item = (&'a Name, &'a ServiceSpec, &'a PublishedPort)> {
        let firsts = self.0.iter().filter(|it| it.number().is_none_or(|number| number == 1));
        firsts.flat_map(|&Member { project, service, endpoints }| {
            endpoints.ports.iter().map(move |port| (project, service, port))
        })
    }
}

/// A service's name and aliases.
pub(crate) fn host_names(endpoints: &Endpoints) -> impl Iterator<Item = &String> {
    endpoints.networks.values().flatten().chain([&endpoints.name])
}

/// Gives one of several instances a host name of its own, unless the file sets one.
pub fn name_replica(container: &mut ContainerSpec, service: &ServiceSpec, instance: ServiceId) {
    let options = service.options();
    let is_free =
        !options.config.contains_key("Hostname") && !options.host_config.contains_key("UTSMode");
    if is_free && container.has_cluster_address() && (service.instances > 1 || options.global) {
        let config = &mut container.options.config;
        let base =
            config.get("Hostname").and_then(|it| it.as_str()).unwrap_or(service.name.as_str());
        config.insert(
            "Hostname".to_owned(),
            format!("{base:.54}-{:.8}", instance.to_string()).into(),
        );
    }
}
