//! Surveys Docker's own networks, and runs the ambassadors on them: see [`flocker_network::neighbours`].
//! It changes no other container.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::{Context as _, Result};
use bollard::Docker as Client;
use bollard::errors::Error;
use bollard::models::{
    ContainerCreateBody, ContainerInspectResponse, ContainerSummary, EndpointIpamConfig,
    EndpointSettings, HostConfig, HostConfigLogConfig, NetworkConnectRequest, NetworkingConfig,
};
use bollard::query_parameters::{
    CreateContainerOptions, CreateImageOptions, EventsOptions, ListContainersOptions,
};
use flocker_base::ServiceId;
use flocker_model::ContainerOptions;
use flocker_network::neighbours::{Ambassador, Neighbour, Survey, is_routing_label};
use flocker_network::{Details, docker_api};
use futures_util::StreamExt as _;
use tokio::sync::Notify;

use super::init_stub::{IDLE_ENTRYPOINT, PROGRAM};
use super::{DEFAULT_INSPECTION, connect, label, remove};

/// The id of the service that a container is the ambassador of.
const SERVICE: &str = "org.flocker.ambassador";
const HASH: &str = "org.flocker.ambassador.hash";
/// No registry can have this name, so no updater replaces the image.
const REPOSITORY: &str = "flocker.invalid/ambassador";
const TRAEFIK_ENABLE: &str = "traefik.enable";

/// An ambassador that Docker has.
#[derive(Debug)]
#[non_exhaustive]
pub struct Existing {
    /// Docker's id.
    pub id: String,
    /// Its service.
    pub service: ServiceId,
    /// Its address in each network, while it runs.
    pub addresses: BTreeMap<String, Ipv4Addr>,
    hash: String,
}

impl Existing {
    /// Whether it runs as defined, as far as the definition is known.
    #[must_use]
    pub fn matches(&self, wanted: &Ambassador) -> bool {
        self.addresses.keys().eq(wanted.networks.keys())
            && (wanted.details.is_none() || self.hash == hash(wanted))
    }
}

/// The result of [`DockerNetworks::list`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Listing {
    /// Docker's own networks and containers.
    pub survey: Survey,
    /// This node's ambassadors.
    pub ambassadors: Vec<Existing>,
    /// The running instances that show their labels to Docker's reverse proxies.
    pub advertised: Vec<ServiceId>,
}

/// A connection to Docker. Every call fails with what Docker said.
#[derive(Clone, Debug)]
pub struct DockerNetworks {
    client: Client,
    guard: String,
    /// The neighbours that have been inspected, by the ids of their endpoints.
    inspected: BTreeMap<String, Neighbour>,
}

impl DockerNetworks {
    /// `guard` is the value of [`label::GUARD`] for this node's ambassadors.
    pub async fn connect(socket: &Path, guard: String) -> Result<Self> {
        let client = connect(socket).await.map_err(anyhow::Error::msg)?;
        Ok(Self { client, guard, inspected: BTreeMap::new() })
    }

    /// Notifies of each event that may change the listing, until Docker stops.
    pub async fn watch(&self, changed: &Notify) {
        let actions = ["create", "destroy", "start", "die", "connect", "disconnect", "rename"];
        let filters = HashMap::from([("event".to_owned(), actions.map(str::to_owned).to_vec())]);
        let options = EventsOptions { filters: Some(filters), ..Default::default() };
        let mut events = Box::pin(self.client.events(Some(options)));
        while let Some(Ok(event)) = events.next().await {
            let about = event.actor.and_then(|actor| actor.attributes).unwrap_or_default();
            let is_service = about.contains_key(label::START)
                || about.get("name").is_some_and(|name| name == "bridge");
            if !is_service {
                changed.notify_one();
            }
        }
    }

    /// Lists networks and containers, and inspects those that run on a `used` network.
    pub async fn list(&mut self, used: &BTreeSet<String>) -> Result<Listing> {
        let mut listing = Listing::default();
        for network in self.client.list_networks(None).await? {
            let name = network.name.unwrap_or_default();
            if network.driver.as_deref() == Some("bridge") && name != "bridge" {
                let owner = network.labels.unwrap_or_default().remove("com.docker.compose.project");
                listing.survey.networks.insert(name, owner.as_deref().map(normalized));
            }
        }
        if listing.survey.networks.is_empty() {
            return Ok(listing);
        }
        let options = ListContainersOptions { all: true, ..Default::default() };
        let mut known = std::mem::take(&mut self.inspected);
        for summary in self.client.list_containers(Some(options)).await? {
            let (key, mut neighbour) = summarized(&summary);
            let (id, labels) = (summary.id.unwrap_or_default(), summary.labels.unwrap_or_default());
            if let Some(guard) = labels.get(label::GUARD) {
                let id_in = |name: &str| labels.get(name)?.parse::<ServiceId>().ok();
                let addresses = neighbour.addresses;
                if let Some(service) = id_in(SERVICE).filter(|_| *guard == self.guard) {
                    let hash = labels.get(HASH).cloned().unwrap_or_default();
                    listing.ambassadors.push(Existing { id, service, addresses, hash });
                } else if !addresses.is_empty() && is_advertised(&labels) {
                    listing.advertised.extend(id_in(label::SERVICE));
                }
                continue;
            }
            if neighbour.addresses.keys().any(|network| used.contains(network)) {
                neighbour = match known.remove(&key) {
                    Some(known) => known,
                    None => match self.client.inspect_container(&id, None).await {
                        Err(Error::DockerResponseServerError { status_code: 404, .. }) => continue,
                        found => inspected(neighbour, found?),
                    },
                };
                self.inspected.insert(key, neighbour.clone());
            }
            // Before API 1.52, a summary has its health only in this text.
            let status = summary.status.unwrap_or_default();
            if status.ends_with("(unhealthy)") || status.ends_with("starting)") {
                neighbour.details = None;
            }
            listing.survey.containers.push(neighbour);
        }
        listing.survey.containers.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(listing)
    }

    /// The process of an ambassador.
    pub async fn pid(&self, ambassador: &Existing) -> Result<u32> {
        let state = self.client.inspect_container(&ambassador.id, None).await?.state;
        let pid = state.and_then(|state| u32::try_from(state.pid?).ok());
        pid.filter(|pid| *pid > 0).context("it has exited")
    }

    /// Removes an ambassador.
    pub async fn remove(&self, ambassador: &Existing) -> Result<()> {
        match remove(&self.client, &ambassador.id).await {
            // Docker is removing it already.
            Err(Error::DockerResponseServerError { status_code: 409, .. }) => Ok(()),
            outcome => Ok(outcome?),
        }
    }

    /// Creates and starts an ambassador.
    pub async fn start(&self, service: ServiceId, wanted: &Ambassador) -> Result<()> {
        let details = wanted.details.clone().unwrap_or_default();
        let mut labels: HashMap<_, _> = details.labels.into_iter().collect();
        if labels.is_empty() {
            labels.insert(TRAEFIK_ENABLE.to_owned(), "false".to_owned());
        }
        labels.insert(label::GUARD.to_owned(), self.guard.clone());
        labels.insert(SERVICE.to_owned(), service.to_string());
        labels.insert(HASH.to_owned(), hash(wanted));
        // Before API 1.44, a container is created with one network.
        let mut networks = wanted.networks.keys();
        let first = networks.next().context("it has no network")?;
        let host = HostConfig {
            network_mode: Some(first.clone()),
            auto_remove: Some(true),
            cap_drop: Some(vec!["ALL".to_owned()]),
            readonly_rootfs: Some(true),
            // Docker's default may be a sandbox, with a network stack of its own.
            runtime: Some("runc".to_owned()),
            log_config: Some(HostConfigLogConfig { typ: Some("none".to_owned()), config: None }),
            ..Default::default()
        };
        let endpoints_config = Some(HashMap::from([(first.clone(), endpoint(wanted, first))]));
        let body = ContainerCreateBody {
            image: Some(self.image().await?),
            entrypoint: Some(IDLE_ENTRYPOINT.map(str::to_owned).to_vec()),
            open_stdin: Some(true),
            stop_signal: Some("SIGKILL".to_owned()),
            labels: Some(labels),
            env: Some(
                details.variables.iter().map(|(name, value)| format!("{name}={value}")).collect(),
            ),
            exposed_ports: Some(details.ports.iter().map(|port| format!("{port}/tcp")).collect()),
            host_config: Some(host),
            networking_config: Some(NetworkingConfig { endpoints_config }),
            ..Default::default()
        };
        let options =
            CreateContainerOptions { name: Some(wanted.name.clone()), ..Default::default() };
        let id = self.client.create_container(Some(options), body).await?.id;
        for network in networks {
            let endpoint_config = Some(endpoint(wanted, network));
            let request = NetworkConnectRequest { container: id.clone(), endpoint_config };
            self.client.connect_network(network, request).await?;
        }
        Ok(self.client.start_container(&id, None).await.map(drop)?)
    }

    /// An image that has only the init stub.
    async fn image(&self) -> Result<String> {
        let name = format!("{REPOSITORY}:{}", &blake3::hash(PROGRAM).to_hex()[..12]);
        if self.client.inspect_image(&name, DEFAULT_INSPECTION).await.is_ok() {
            return Ok(name);
        }
        let (mut archive, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_gnu());
        header.set_size(PROGRAM.len() as u64);
        header.set_mode(0o755);
        archive.append_data(&mut header, IDLE_ENTRYPOINT[0].trim_start_matches('/'), PROGRAM)?;
        let (from_src, repo) = (Some("-".to_owned()), Some(name.clone()));
        let options = CreateImageOptions { from_src, repo, ..Default::default() };
        let files = bollard::body_full(archive.into_inner()?.into());
        let mut progress = Box::pin(self.client.create_image(Some(options), Some(files), None));
        while progress.next().await.transpose()?.is_some() {}
        Ok(name)
    }
}

/// Keeps Docker's reverse proxies from routing to a container on the default bridge, which they cannot reach.
pub(crate) fn hide_from_proxies(options: &mut ContainerOptions) {
    if let Some(labels) = options.config.get_mut("Labels").and_then(|all| all.as_object_mut()) {
        labels.retain(|name, _| !is_routing_label(name));
    }
    options.set_label(TRAEFIK_ENABLE, Some("false".to_owned()));
}

/// A project's name, as the loader spells it.
fn normalized(project: &str) -> String {
    project.to_ascii_lowercase().replace(['_', '.'], "-")
}

fn is_advertised(labels: &HashMap<String, String>) -> bool {
    labels.get(TRAEFIK_ENABLE).is_none_or(|value| value != "false")
        && labels.keys().any(|name| is_routing_label(name))
}

fn hash(wanted: &Ambassador) -> String {
    blake3::hash(&serde_json::to_vec(wanted).unwrap_or_default()).to_hex()[..16].to_owned()
}

fn endpoint(wanted: &Ambassador, network: &str) -> EndpointSettings {
    let ipam_config = wanted.fixed.get(network).map(|address| EndpointIpamConfig {
        ipv4_address: Some(address.to_string()),
        ..Default::default()
    });
    let aliases = wanted.networks.get(network).map(|names| names.iter().cloned().collect());
    EndpointSettings { aliases, ipam_config, ..Default::default() }
}

/// A container without aliases or details, and a key that changes when those may.
fn summarized(summary: &ContainerSummary) -> (String, Neighbour) {
    let mut neighbour = Neighbour::default();
    let name = summary.names.iter().flatten().min_by_key(|name| name.matches('/').count());
    neighbour.name = name.map_or("", |name| name.trim_start_matches('/')).to_owned();
    let compose = |name: &str| summary.labels.as_ref()?.get(&format!("com.docker.compose.{name}"));
    // An image that Compose has built passes the other two labels on to any container.
    if compose("oneoff").is_some() {
        neighbour.project = compose("project").map(|name| normalized(name)).unwrap_or_default();
        neighbour.service = compose("service").cloned().unwrap_or_default();
    }
    let mut ids = BTreeSet::new();
    for (network, endpoint) in
        summary.network_settings.iter().flat_map(|all| &all.networks).flatten()
    {
        neighbour.networks.insert(network.clone(), [neighbour.name.clone()].into());
        let address = endpoint.ip_address.as_ref().and_then(|text| text.parse::<Ipv4Addr>().ok());
        neighbour.addresses.extend(address.map(|address| (network.clone(), address)));
        ids.insert(&endpoint.endpoint_id);
    }
    (format!("{}{ids:?}", neighbour.name), neighbour)
}

fn inspected(mut neighbour: Neighbour, found: ContainerInspectResponse) -> Neighbour {
    let endpoints = found.network_settings.and_then(|settings| settings.networks);
    for (network, endpoint) in endpoints.unwrap_or_default() {
        if let Some(names) = neighbour.networks.get_mut(&network) {
            names.extend(endpoint.aliases.into_iter().chain(endpoint.dns_names).flatten());
        }
    }
    let (config, mut details) = (found.config.unwrap_or_default(), Details::default());
    details.image = config.image.unwrap_or_default();
    details.labels.extend(config.labels.unwrap_or_default());
    let variables = config.env.iter().flatten().filter_map(|entry| entry.split_once('='));
    let public = variables.filter(|(name, _)| docker_api::is_public(name));
    details.variables.extend(public.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let ports = config.exposed_ports.iter().flatten();
    details.ports = ports.filter_map(|port| port.trim_end_matches("/tcp").parse().ok()).collect();
    neighbour.details = Some(details);
    neighbour
}
