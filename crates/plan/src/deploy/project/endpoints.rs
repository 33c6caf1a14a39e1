//! The networks and published ports of a project's record: chooses the ports that the file leaves open,
//! and refuses those that are taken. Pure.

use std::collections::BTreeMap;

use flocker_base::Name;
use flocker_documents::{ApiError, ChangeKind, ChangedRecord, FieldChange, PlannedChange};
use flocker_manifest::Deployment;
use flocker_model::{
    ContainerSpec, Endpoints, MAX_PUBLISHED_PORTS, ProjectSpec, PublishedPort, RouteKey, Transport,
};

use super::super::bad;
use super::{Mesh, Resolver};
use crate::networks::Networks;

/// A record has room for two concurrent values of this size, beside the project's names.
const MAX_ENDPOINTS_BYTES: usize = 96 << 10;

/// Ports that are in use, and by whom.
struct Claim {
    port: PublishedPort,
    service: Name,
    owner: Owner,
}

enum Owner {
    Project(Name),
    Route(RouteKey),
}

impl Resolver<'_> {
    /// Puts the request's endpoints into the record. `deployment` has the mesh's names.
    pub(super) fn record_endpoints(&mut self, deployment: &Deployment) -> Result<(), ApiError> {
        let former = std::mem::take(&mut self.record.endpoints);
        let container = |name: &Name| {
            deployment.services.iter().find(|it| it.name == *name)?.engine.container()
        };
        let mut claims = self.claims(deployment)?;
        let mut wanted = self.request.project.endpoints.clone();
        check(&wanted)?;
        // Fixed ports come first, so that no choice takes one of them.
        for is_chosen in [false, true] {
            for (key, endpoints) in &mut wanted {
                let name = self.record.services.get(key);
                let Some((name, container)) = name.and_then(|it| Some((it, container(it)?))) else {
                    return Err(bad(format!(
                        "{key} has networks or ports, but is not a container"
                    )));
                };
                let before = former.get(key).map_or(&[][..], |it| &it.ports);
                for port in endpoints.ports.iter_mut() {
                    if port.choose_up_to.is_some() == is_chosen {
                        *port = choose(*port, before, &claims)?;
                        // In release 0.1, a port without a node port was private.
                        if is_chosen
                            && !former.contains_key(key)
                            && !self.mesh.services(name).is_empty()
                        {
                            self.warnings.push(format!(
                                "port {} of {name} is now published as {port}: move it from \
                                 'ports' to 'expose' to keep it private",
                                port.target_text()
                            ));
                        }
                        check_free(port, (name, container), &claims)?;
                        self.check_old_node(port, container)?;
                        let owner = Owner::Project(self.record.name.clone());
                        claims.push(Claim { port: *port, service: name.clone(), owner });
                    }
                }
            }
        }
        self.limit(&mut wanted);
        let stays = |key: &Name| {
            let name = self.record.services.get(key);
            name.is_some_and(|name| deployment.services.iter().all(|it| it.name != *name))
        };
        wanted.extend(former.into_iter().filter(|(key, _)| stays(key)));
        if serde_json::to_vec(&wanted).is_ok_and(|it| it.len() > MAX_ENDPOINTS_BYTES) {
            let limit = MAX_ENDPOINTS_BYTES >> 10;
            return Err(bad(format!("the project's networks and ports exceed {limit} KiB"))
                .hint("split the project, or publish ranges instead of single ports"));
        }
        self.record.endpoints = wanted;
        Ok(())
    }

    /// The ports of routes, and those that services outside this deployment publish.
    fn claims(&self, deployment: &Deployment) -> Result<Vec<Claim>, ApiError> {
        let (existing, project) = (&self.mesh.existing, &self.request.project);
        let is_replaced = |owner: &Name, name: &Name| {
            let mut disabled = project.disabled_services.iter();
            let is_orphan = self.request.remove_orphans
                && *owner == project.name
                && disabled.all(|key| self.record.services.get(key) != Some(name));
            is_orphan || deployment.services.iter().any(|it| it.name == *name)
        };
        let mut claims = Vec::new();
        for (owner, service, port) in self.mesh.networks().published() {
            let service = super::unit(service).clone();
            if !is_replaced(owner, &service) {
                claims.push(Claim { port: *port, service, owner: Owner::Project(owner.clone()) });
            }
        }
        let of_route = |key: &RouteKey, service: &Name| {
            let (published, _) = key.port()?;
            let (host_ip, choose_up_to, transport) = (None, None, Transport::Tcp);
            let port =
                PublishedPort { host_ip, published, choose_up_to, target: 0, count: 1, transport };
            Some(Claim { port, service: service.clone(), owner: Owner::Route(key.clone()) })
        };
        let mut routes: Vec<Claim> =
            deployment.routes.iter().filter_map(|it| of_route(&it.key, &it.service)).collect();
        for route in &routes {
            if let Some(claim) = claims.iter().find(|it| it.port.overlaps(&route.port)) {
                return Err(taken(&route.port, &route.service, claim));
            }
        }
        for (key, route) in &existing.routes {
            let service = existing.services.values().find(|it| it.id == route.service);
            let stays = deployment.routes.iter().all(|it| it.key != *key);
            routes.extend(service.filter(|_| stays).and_then(|it| of_route(key, &it.name)));
        }
        claims.extend(routes);
        Ok(claims)
    }

    /// A node of release 0.1 would send a connection for an undeclared port to the main one.
    fn check_old_node(&self, port: &PublishedPort, to: &ContainerSpec) -> Result<(), ApiError> {
        let is_declared = |port: u16| to.port == Some(port) || to.ports.contains(&port);
        match &self.mesh.old_node {
            Some(node) if port.transport == Transport::Udp || !port.targets().all(is_declared) => {
                Err(bad(format!("{port} cannot be published while node {node} runs release 0.1"))
                    .hint(format!("upgrade {node} and restart its agent")))
            }
            _ => Ok(()),
        }
    }

    /// Leaves out what the mesh cannot do, and warns of it.
    fn limit(&mut self, wanted: &mut BTreeMap<Name, Endpoints>) {
        for (key, _) in wanted.iter().filter(|(_, it)| !it.ports.is_empty()) {
            if self.sets.contains_key(key) {
                self.warnings.push(format!("the published ports of {key} point only to {key}-1"));
            }
        }
        let Some(node) = &self.mesh.old_node else { return };
        if wanted.len() > 1 {
            self.warnings.push(format!(
                "services can reach each other only through 'links', because node {node} runs \
                 release 0.1: upgrade it and deploy again"
            ));
        }
        if wanted.values().any(|it| !it.ports.is_empty()) {
            self.warnings.push(format!("node {node} runs release 0.1 and publishes no ports"));
        }
        for endpoints in wanted.values_mut() {
            endpoints.networks.clear();
            endpoints.links.clear();
        }
    }
}

impl Mesh {
    fn networks(&self) -> Networks<'_> {
        Networks::new(self.projects.iter(), self.existing.services.values())
    }
}

fn check(wanted: &BTreeMap<Name, Endpoints>) -> Result<(), ApiError> {
    for (key, endpoints) in wanted {
        if let Some(name) = endpoints.invalid_name() {
            return Err(bad(format!("'{}' of {key} is not a host name", name.escape_debug())));
        }
        if let Some(port) = endpoints.ports.iter().find(|port| !port.is_valid()) {
            return Err(bad(format!("{port} of {key} has a port outside 1 to 65535")));
        }
    }
    let count: usize =
        wanted.values().flat_map(|it| &it.ports).map(|it| usize::from(it.count)).sum();
    if count > MAX_PUBLISHED_PORTS {
        return Err(bad(format!("the project publishes {count} ports"))
            .hint(format!("publish at most {MAX_PUBLISHED_PORTS}, or use 'network_mode: host'")));
    }
    Ok(())
}

/// The ports that an earlier deployment chose if they are still free, or else the lowest free ones.
fn choose(
    port: PublishedPort,
    before: &[PublishedPort],
    claims: &[Claim],
) -> Result<PublishedPort, ApiError> {
    let Some(last) = port.choose_up_to else { return Ok(port) };
    let at = |published| PublishedPort { published, choose_up_to: None, ..port };
    let allowed = port.published..=last;
    let kept =
        before.iter().filter(|it| allowed.contains(&it.published) && at(it.published) == **it);
    let is_free = |it: &PublishedPort| it.is_valid() && claims.iter().all(|c| !c.port.overlaps(it));
    kept.copied().chain(allowed.clone().map(at)).find(is_free).ok_or_else(|| {
        let (transport, first) = (port.transport, port.published);
        bad(format!("no {transport} port from {first} to {last} is free"))
            .hint("publish another port or range")
    })
}

fn check_free(
    port: &PublishedPort,
    (service, container): (&Name, &ContainerSpec),
    claims: &[Claim],
) -> Result<(), ApiError> {
    // The service's own `tcp://` route may already do what the port would.
    let is_same = |claim: &Claim| match claim.owner {
        Owner::Route(RouteKey::TcpPort(number)) if claim.service == *service => {
            let target =
                container.ports.iter().copied().find(|it| *it == number).or(container.port);
            port.host_ip.is_none()
                && port.pairs().any(|pair| Some(pair) == target.map(|it| (number, it)))
        }
        _ => false,
    };
    let claim = claims.iter().find(|claim| claim.port.overlaps(port) && !is_same(claim));
    claim.map_or(Ok(()), |claim| Err(taken(port, service, claim)))
}

fn taken(port: &PublishedPort, service: &Name, claim: &Claim) -> ApiError {
    let (start, holder) = (format!("{service} cannot publish {port}"), &claim.service);
    match &claim.owner {
        Owner::Project(project) => bad(format!(
            "{start}: {} already points to service {holder} of project {project}",
            claim.port
        ))
        .hint("use another port"),
        Owner::Route(key) => {
            bad(format!("{start}: the route {key} already points to service {holder}"))
                .hint(format!("use another port, or free it: flocker route rm {key}"))
        }
    }
}

/// Where each published port of a project leads, as `SERVICE:PORT`, for the services that are `there`.
fn targets(record: &ProjectSpec, there: impl Fn(&Name) -> bool) -> BTreeMap<String, String> {
    let mut targets = BTreeMap::new();
    for (key, endpoints) in &record.endpoints {
        let Some(name) = record.services.get(key).filter(|name| there(name)) else { continue };
        let target = |port: &PublishedPort| format!("{name}:{}", port.target_text());
        targets.extend(endpoints.ports.iter().map(|port| (port.to_string(), target(port))));
    }
    targets
}

/// What happens to a project's published ports if it gets this record and loses these services.
#[must_use]
pub fn port_changes(mesh: &Mesh, record: &ProjectSpec, removed: &[&Name]) -> Vec<PlannedChange> {
    let old = mesh.projects.iter().find(|it| it.name == record.name);
    let mut old =
        old.map(|it| targets(it, |name| !mesh.services(name).is_empty())).unwrap_or_default();
    let change = |name: String, before: Option<String>, after: Option<String>| {
        let change = match (&before, &after) {
            (None, _) => ChangeKind::Created,
            (_, None) => ChangeKind::Removed,
            _ if before == after => ChangeKind::Unchanged,
            _ => ChangeKind::Changed,
        };
        let differs = after.is_some() && before != after;
        let field = differs.then(|| FieldChange { field: "leads to".to_owned(), before, after });
        PlannedChange { record: ChangedRecord::Route, name, change, fields: Vec::from_iter(field) }
    };
    let mut changes = Vec::new();
    for (name, after) in targets(record, |name| !removed.contains(&name)) {
        changes.push(change(name.clone(), old.remove(&name), Some(after)));
    }
    changes.extend(old.into_iter().map(|(name, before)| change(name, Some(before), None)));
    changes
}

/// The services whose networks, aliases or links this record changes, by their names in the mesh.
#[must_use]
pub fn network_changes(mesh: &Mesh, record: &ProjectSpec) -> BTreeMap<String, FieldChange> {
    let shown = |endpoints: &Endpoints| {
        let networks = endpoints.networks.iter().map(|(network, aliases)| {
            aliases.iter().fold(network.clone(), |text, alias| format!("{text} as {alias}"))
        });
        let links = endpoints.links.iter().map(|(alias, target)| format!("link {target}:{alias}"));
        Some(networks.chain(links).collect::<Vec<_>>().join(", ")).filter(|it| !it.is_empty())
    };
    let old = mesh.projects.iter().find(|it| it.name == record.name);
    let changed = record.endpoints.iter().filter_map(|(key, new)| {
        let (before, after) = (shown(old?.endpoints.get(key)?), shown(new));
        let name = record.services.get(key).filter(|it| !mesh.services(it).is_empty())?;
        let field = "networks".to_owned();
        (before != after).then(|| (name.to_string(), FieldChange { field, before, after }))
    });
    changed.collect()
}
