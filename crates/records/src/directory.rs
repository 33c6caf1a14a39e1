//! Each service's entry in the network's directory. Pure.

use std::collections::{BTreeMap, HashSet};

use flocker_base::ServiceId;
use flocker_manifest::naming::Naming;
use flocker_model::{ContainerSpec, Link, ProjectSpec, ServiceSpec};
use flocker_network::{Details, Service, docker_api};
use flocker_plan::model::Decode as _;
use flocker_plan::networks::{Member, Networks};

use crate::primaries::Primary;
use flocker_model::Endpoints;

/// The directory's entries for these services, without their containers.
pub fn services<'a>(
    projects: impl Iterator<Item = &'a ProjectSpec>,
    services: impl Iterator<Item = &'a ServiceSpec>,
) -> BTreeMap<ServiceId, Service> {
    let services = Vec::from_iter(services);
    let networks = &Networks::new(projects, services.iter().copied());
    let viewers = networks
        .members()
        .iter()
        .filter(|it| it.service.engine.container().is_some_and(|it| it.cluster_socket().is_some()));
    let viewed: HashSet<_> = viewers.flat_map(|it| it.endpoints.networks.keys()).collect();
    let mut containers =
        networks.members().iter().filter_map(|member| member.service.engine.container());
    let is_all_viewed = containers.any(|own| docker_api::extended_socket(own).is_some());
    let entry = |service: &ServiceSpec| {
        let (mut entry, options) = (Service::default(), service.options());
        let container = service.engine.container();
        entry.name = service.name.to_string();
        entry.replicas = if options.global { 2 } else { service.instances };
        entry.has_volume = service.volume.is_some();
        // Only the proxy can tell when a sandbox that is to stop has answered its requests.
        let is_proxied = entry.has_volume || container.is_some_and(ContainerSpec::is_sandboxed);
        entry.is_direct =
            options.policy().direct.unwrap_or(!is_proxied || options.ensemble().is_some());
        entry.is_unattached = !container.is_some_and(ContainerSpec::has_cluster_address);
        entry.fixed = options.setup().addresses;
        entry.links.clone_from(&options.peers);
        if let Some(own) = networks.member(service.id) {
            add_names(networks, &mut entry, own);
        }
        entry.links.extend(
            container
                .iter()
                .flat_map(|it| &it.links)
                .map(|(alias, link)| (alias.clone(), link.service)),
        );
        let is_viewed = is_all_viewed || entry.networks.keys().any(|it| viewed.contains(it));
        entry.details = container
            .map(|it| details(service, it))
            .filter(|details| is_viewed || details.has_routes());
        (service.id, entry)
    };
    let mut all: BTreeMap<_, _> = services.into_iter().map(entry).collect();
    for primary in primaries(networks) {
        let mut entry = Service::default();
        (entry.name, entry.is_unattached, entry.is_expected) = (primary.name, true, true);
        for member in primary.members.iter().filter_map(|(id, _)| all.get(id)) {
            entry.project.clone_from(&member.project);
            entry
                .networks
                .extend(member.networks.keys().map(|it| (it.clone(), Default::default())));
        }
        all.insert(primary.id, entry);
    }
    all
}

pub fn primaries(networks: &Networks<'_>) -> Vec<Primary> {
    let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for Member { project, service, .. } in networks.members() {
        if let Some(primary) = service.options().policy().primary {
            all.entry((project, primary.name)).or_default().push((service.id, primary.follow));
        }
    }
    let is_free = |id: &ServiceId| {
        networks.members().iter().all(|it| Link::address_of(it.service.id) != Link::address_of(*id))
    };
    let primary = |((project, name), members)| {
        let hashes = (0..u8::MAX)
            .map(|attempt| blake3::hash(format!("{project}/{name}/{attempt}").as_bytes()));
        let id = hashes
            .filter_map(|it| Some(ServiceId::from_bytes(*it.as_bytes().first_chunk()?)))
            .find(is_free)?;
        Some(Primary { id, name, members, elected: None })
    };
    all.into_iter().filter_map(primary).collect()
}

fn add_names(networks: &Networks<'_>, entry: &mut Service, own: &Member<'_>) {
    let Endpoints { name, networks: mut joined, links, .. } = own.endpoints.clone();
    // A container's name keeps the underscores that the project's name has lost.
    if let Some(naming) = Naming::of(own.service.options())
        && naming.is_of(own.project)
        && naming.container.is_none()
        && entry.replicas == 1
        && own.number().is_none()
    {
        for aliases in joined.values_mut() {
            aliases.insert(format!("{}-{name}-1", naming.project));
        }
    }
    for (alias, target) in &links {
        let targets = networks.members().iter().filter(|it| it.is_linked_as(target, own));
        entry.links.extend(targets.map(|it| (it.numbered(alias), it.service.id)));
    }
    (entry.project, entry.number) = (own.project.to_string(), own.number());
    (entry.name, entry.networks, entry.external_links) = (name, joined, links);
}

fn details(service: &ServiceSpec, container: &ContainerSpec) -> Details {
    let mut details = Details::default();
    let labels = container.options.config.get("Labels").and_then(|it| it.as_object());
    let labels = labels.into_iter().flatten().filter(|(name, _)| !name.starts_with("org.flocker."));
    details.labels.extend(
        labels.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned()))),
    );
    details.variables.extend(
        service.environment.clone().into_iter().filter(|(name, _)| docker_api::is_public(name)),
    );
    details.image.clone_from(&container.image);
    details
}
