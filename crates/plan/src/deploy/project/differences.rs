//! The notes and warnings of a plan on where a project's containers will not behave as under Docker Compose. Pure.

use flocker_manifest::{Deployment, RouteDraft, ServiceDraft, route};
use flocker_model::{ContainerSpec, NetworkMode, ProjectSpec, RestartPolicy, extended_socket};

use super::groups::has_volume;
use crate::model::Decode as _;

type Applies = fn(&ServiceDraft, &ContainerSpec) -> bool;

/// Those rows of `docs/DIFFERENCES.md` that depend on the service.
const DIFFERENCES: [(Applies, &str); 5] = [
    (
        |_, container| container.cluster_socket().is_some(),
        "the Docker socket is a read-only list of the containers in its networks on all nodes; 'x-flocker: {docker-socket: node}' gives the real one",
    ),
    (
        |_, container| extended_socket(container).is_some(),
        "the Docker socket is the real one, and also lists the services of other nodes; 'x-flocker: {docker-socket: node}' leaves those out",
    ),
    (
        |_, container| {
            container.docker_socket().is_some()
                && container.cluster_socket().is_none()
                && extended_socket(container).is_none()
        },
        "the Docker socket is the real one, and shows only its node's containers; a reverse proxy needs 'x-flocker: {docker-socket: cluster}'",
    ),
    (
        |draft, container| {
            is_replicated(draft) && container.options.restart == RestartPolicy::Always
        },
        "each instance is restarted after every exit, whatever 'restart' says",
    ),
    (
        |_, container| {
            !container.options.job
                && container.check.as_ref().is_some_and(|check| check.test != ["NONE"])
        },
        "restarted if the health check has passed and then keeps failing",
    ),
];

fn is_replicated(draft: &ServiceDraft) -> bool {
    !has_volume(draft) && (draft.instances > Some(1) || draft.engine.options().global)
}

/// One note for each difference, with the services that it concerns.
pub fn notes(services: &[ServiceDraft]) -> impl Iterator<Item = String> {
    DIFFERENCES.iter().filter_map(|(applies, text)| {
        let concerned = services.iter().filter(|draft| {
            draft.engine.container().is_some_and(|container| applies(draft, container))
        });
        let names = Vec::from_iter(concerned.map(|draft| draft.name.as_str())).join(", ");
        (!names.is_empty()).then(|| format!("unlike under Docker Compose: {text} ({names})"))
    })
}

/// One note for each route on which a container does not see its clients' addresses.
pub fn hidden_clients(deployment: &Deployment, project: &ProjectSpec, http: &[u16]) -> Vec<String> {
    let Deployment { routes, services, .. } = deployment;
    let note = |draft: &RouteDraft| {
        let container =
            services.iter().find(|service| service.name == draft.service)?.engine.container()?;
        let key = project.services.iter().find(|(_, name)| **name == draft.service);
        let endpoints = key.and_then(|(key, _)| project.endpoints.get(key));
        let is_plain = container.options.setup().plain;
        let is_publisher =
            endpoints.is_some_and(|own| route::is_publisher(own, container.port, is_plain, http));
        route::hidden_client(&draft.key, draft.service.as_str(), is_publisher)
    };
    routes.iter().filter(|draft| draft.told.is_none()).filter_map(note).collect()
}

/// The containers whose network will not work. `http` has the ports of the nodes' HTTP listeners.
pub fn warnings(services: &[ServiceDraft], http: &[u16]) -> Vec<String> {
    let warning = |draft: &ServiceDraft| {
        let (container, name) = (draft.engine.container()?, &draft.name);
        if container.options.setup().cluster_socket.is_some() && container.docker_socket().is_none()
        {
            return Some(format!("service {name} has 'docker-socket', but mounts no docker.sock"));
        }
        let port = container.port.iter().chain(&container.ports).find(|it| http.contains(it))?;
        (container.options.network_mode == Some(NetworkMode::Host)).then(|| {
            format!("service {name} cannot bind port {port}, which the nodes' HTTP listener has: \
                     use 'ports' in place of 'network_mode: host', or start the agents with another --http")
        })
    };
    services.iter().filter_map(warning).collect()
}
