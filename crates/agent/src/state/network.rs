//! This node's router and the containers that are attached to it, and what its peers report of theirs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, ServiceId, StoreId};
use flocker_engine::docker::attachment::{Joined, READY_EXTENSION};
use flocker_engine::{Instance, ProcessGroup, cgroup};
use flocker_gossip::map::{Map, MapView};
use flocker_network::kernel::{self, Namespace, sockets};
use flocker_network::neighbours::{Plan, Survey};
use flocker_network::router::Router;
use flocker_network::splice::Splicer;
use flocker_network::trusted::Mac;
use flocker_network::{Directory, Endpoint, Range, Service, runtime_file};
use flocker_records::annotations::NETWORK_RANGE;
use flocker_records::generations::Owners;
use flocker_records::primaries::Primary;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

mod attachment;
mod splice;

use super::runs::one_off::is_one_off;
use crate::node::state_dir::StateDir;

const DIRECTORY_FILE: &str = "directory.json";
const CONTAINERS_FILE: &str = "containers.json";
const QUIET_POLL: Duration = Duration::from_millis(50);

/// What a node tells its peers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    pub endpoints: Vec<Endpoint>,
    pub routes: Vec<(Ipv4Addr, u8)>,
    /// Docker's own containers on the cluster's networks, each with its endpoint.
    pub neighbours: Vec<Service>,
    /// Present while the node's address is in a trusted range.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vxlan: Option<VxlanReport>,
}

/// A node's paths on a trusted network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VxlanReport {
    /// `None` if it cannot use VXLAN at all.
    pub mac: Option<Mac>,
    /// The peers whose paths are in use.
    pub used: BTreeSet<StoreId>,
    /// Why it lacks a device.
    pub failure: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// Its command does not run yet.
    Created,
    Active,
    /// It runs, but a container on another node has its address.
    Displaced,
    /// A later container on this node has its address.
    Replaced,
}

/// A local container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    /// The engine's id for it, which for a stateless service is not the service's.
    pub instance: ServiceId,
    pub(crate) shim: u32,
    start_ticks: u64,
    pub endpoint: Endpoint,
    pub(crate) is_internal: bool,
    /// Unlike an internal container, it does not reach its node either.
    #[serde(default)]
    pub is_isolated: bool,
    pub joined: Option<Joined>,
    pub stage: Stage,
    /// From when nobody waits for its closed ports.
    #[serde(skip)]
    pub(crate) settles: Option<BootTime>,
}

impl Container {
    pub(crate) fn is_stateless(&self) -> bool {
        self.instance != self.endpoint.service || is_one_off(self.instance)
    }

    pub(crate) fn namespace(&self) -> Option<Namespace> {
        Namespace::of(self.joined.as_ref()?.pid).ok()
    }
}

/// What the next agent needs in order to take the router over.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Local {
    router: u64,
    /// The one that was attached last comes first.
    pub containers: Vec<Container>,
    /// The interface in the router of each service's ambassador.
    #[serde(default)]
    pub(crate) ambassadors: BTreeMap<ServiceId, u32>,
    /// The cluster addresses of Docker's own containers.
    #[serde(default)]
    pub neighbours: BTreeMap<ServiceId, Ipv4Addr>,
}

/// Describes the first route that the containers cannot use, with a range that hides none.
fn hidden_route(range: Range, routes: &[(Ipv4Addr, u8)]) -> Option<String> {
    let hidden_by = |range: Range| routes.iter().find(|route| range.overlaps(**route));
    let (network, bits) = hidden_by(range)?;
    let free = Range::SUGGESTED.into_iter().find(|other| hidden_by(*other).is_none());
    let free = free.map_or_else(|| "RANGE".to_owned(), |free| free.to_string());
    Some(format!(
        "their range {range} overlaps the node's route to {network}/{bits}; choose another with \
         'flocker network range {free} --restart', which restarts all containers"
    ))
}

pub struct NetworkState {
    me: StoreId,
    map: Map,
    /// In memory, and only for root.
    files: PathBuf,
    local: Mutex<Local>,
    /// Tells this node's ambassadors from those of another agent with the same Docker.
    pub(crate) stem: String,
    /// What Docker had when it last answered.
    pub survey: Mutex<Survey>,
    /// What is wrong apart from the rules, by topic.
    problems: Mutex<BTreeMap<&'static str, Option<String>>>,
    /// It is opened for the first container.
    pub router: watch::Sender<Option<Arc<Router>>>,
    /// Absent if the kernel cannot carry sessions.
    pub(crate) splicer: OnceLock<Arc<Splicer>>,
    pub directory: watch::Sender<Arc<Directory>>,
    pub report: watch::Sender<Report>,
    /// Each peer's newest report, with the number of the stream that brought it.
    pub peers: watch::Sender<BTreeMap<StoreId, (u64, Report)>>,
    /// The shims of the containers in the last attempt to install rules, and its failure.
    pub installed: watch::Sender<(Vec<u32>, Option<String>)>,
    /// Whether that attempt succeeded.
    pub(crate) has_rules: watch::Sender<bool>,
    pub primaries: Mutex<Vec<Primary>>,
    /// The ports on which starting instances have yet to serve, by the engine's ids.
    pub(crate) awaited_ports: Mutex<Vec<(ServiceId, u16)>>,
    /// The ports of local instances that have had a client.
    pub(crate) used_ports: watch::Sender<BTreeSet<SocketAddr>>,
    pub(crate) owners: Mutex<Owners>,
    pub(crate) has_old_nodes: AtomicBool,
    pub(crate) woken: Notify,
}

impl NetworkState {
    pub fn new(state_dir: &StateDir, map: Map) -> Arc<Self> {
        Arc::new(Self {
            me: state_dir.db.store_id(),
            map,
            files: format!("/run/{}-network", cgroup::stem(&state_dir.folder)).into(),
            local: Mutex::default(),
            stem: cgroup::stem(&state_dir.folder),
            survey: Mutex::default(),
            problems: Mutex::default(),
            router: watch::Sender::default(),
            splicer: OnceLock::new(),
            directory: watch::Sender::default(),
            report: watch::Sender::default(),
            peers: watch::Sender::default(),
            installed: watch::Sender::default(),
            has_rules: watch::Sender::default(),
            awaited_ports: Mutex::default(),
            used_ports: watch::Sender::default(),
            primaries: Mutex::default(),
            owners: Mutex::default(),
            has_old_nodes: AtomicBool::new(true),
            woken: Notify::new(),
        })
    }

    pub fn local(&self) -> MutexGuard<'_, Local> {
        locked(&self.local)
    }

    /// Notes that a client connects to this open port of a local instance.
    pub(crate) fn note_client(&self, to: SocketAddr) {
        if !self.used_ports.borrow().contains(&to) {
            self.used_ports.send_modify(|used| _ = used.insert(to));
        }
    }

    pub fn wake(&self) {
        self.woken.notify_one();
    }

    pub fn is_primary(&self, service: ServiceId) -> bool {
        locked(&self.primaries).iter().any(|it| it.elected == Some(service))
    }

    /// The names that lead nowhere, although some of their members run.
    pub(crate) fn without_primary(&self) -> Vec<String> {
        let directory = self.directory.borrow().clone();
        let runs = |(id, _): &(ServiceId, bool)| {
            directory.services.get(id).is_some_and(|it| !it.endpoints.is_empty())
        };
        locked(&self.primaries)
            .iter()
            .filter(|it| it.elected.is_none() && it.members.iter().any(runs))
            .map(|it| it.name.clone())
            .collect()
    }

    /// Takes over what an earlier agent has saved about those of its containers that still run.
    pub fn adopt(&self, running: &[Instance]) {
        let saved = std::fs::read(self.files.join(CONTAINERS_FILE)).unwrap_or_default();
        let mut saved: Local = serde_json::from_slice(&saved).unwrap_or_default();
        saved.containers.retain(|it| {
            running.iter().any(|one| (one.pid, one.start_ticks) == (it.shim, it.start_ticks))
        });
        // The controller gives each its address again, unless another has it.
        for container in &mut saved.containers {
            (container.stage, container.endpoint.state.is_primary) = (Stage::Displaced, false);
        }
        *self.local() = saved;
        let directory = runtime_file::DirectoryFile::new(self.files.join(DIRECTORY_FILE)).get();
        // Other nodes' containers keep their names until those nodes report again.
        for service in directory.services.values() {
            for endpoint in &service.endpoints {
                let restore = |report: &mut Report| match service.docker_name {
                    Some(_) => report.neighbours.push(service.clone()),
                    None => report.endpoints.push(endpoint.clone()),
                };
                if endpoint.node != self.me {
                    self.peers
                        .send_modify(|all| restore(&mut all.entry(endpoint.node).or_default().1));
                } else if service.docker_name.is_some() {
                    self.report.send_modify(restore);
                }
            }
        }
        self.directory.send_replace(directory);
    }

    pub fn save(&self, local: &Local, directory: &Directory) -> io::Result<()> {
        runtime_file::write(&self.files.join(CONTAINERS_FILE), local)?;
        runtime_file::write(&self.files.join(DIRECTORY_FILE), directory)
    }

    /// Removes the files, unless a container outlives this agent.
    pub fn close(&self) {
        self.prune();
        if self.local().containers.is_empty() {
            std::fs::remove_dir_all(&self.files).ok();
        }
    }

    pub(crate) fn open_router(&self) -> Result<Arc<Router>, String> {
        let mut local = self.local();
        if let Some(router) = self.router.borrow().clone() {
            return Ok(router);
        }
        let existing =
            local.containers.iter().find_map(|it| Namespace::held_by(it.shim, local.router));
        if existing.is_none() {
            local.ambassadors.clear();
        }
        let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.files);
        let router =
            created.and_then(|()| Router::open(existing)).map(Arc::new).map_err(|error| {
                let why = format!("cannot set up the containers' router: {error}");
                self.installed.send_replace((Vec::new(), Some(why.clone())));
                why
            })?;
        local.router = router.namespace.id();
        self.router.send_replace(Some(Arc::clone(&router)));
        Ok(router)
    }

    fn socket_path(&self, shim: u32, start_ticks: u64) -> PathBuf {
        self.files.join(format!("{shim}-{start_ticks}.sock"))
    }

    /// Forgets the containers whose shims have exited.
    pub fn prune(&self) {
        let has_exited = |it: &mut Container| {
            !ProcessGroup { service: it.instance, leader: it.shim, start_ticks: it.start_ticks }
                .leader_stands()
        };
        let exited: Vec<_> = self.local().containers.extract_if(.., has_exited).collect();
        for container in exited {
            let socket = self.socket_path(container.shim, container.start_ticks);
            std::fs::remove_file(socket.with_extension(READY_EXTENSION)).ok();
            std::fs::remove_file(socket).ok();
            self.release(container.joined);
        }
    }

    fn release(&self, joined: Option<Joined>) {
        if let Some((router, joined)) = self.router.borrow().clone().zip(joined) {
            router.deactivate(&joined.interface);
            drop(flocker_tasks::spawn_blocking(move || router.forget(&joined.interface)));
        }
    }

    /// Waits until a container has no request in progress. For `longest`, see [`sockets::is_serving`].
    pub(crate) async fn until_quiet(&self, shim: u32, longest: Duration) {
        let namespace = self
            .local()
            .containers
            .iter()
            .find(|it| it.shim == shim)
            .and_then(Container::namespace);
        while namespace.as_ref().is_some_and(|it| sockets::is_serving(it, longest).unwrap_or(false))
        {
            tokio::time::sleep(QUIET_POLL).await;
        }
    }

    /// The cluster's range. An unreadable one must not renumber the containers.
    pub fn range(&self) -> Range {
        let stored = NETWORK_RANGE.get(&self.map.view(), &());
        stored.map_or_else(|_| self.directory.borrow().range, Option::unwrap_or_default)
    }

    /// What is wrong with the network on this node.
    pub fn problem(&self) -> Option<String> {
        let (range, is_used) = (self.range(), self.router.borrow().is_some());
        let other = locked(&self.problems).values().find_map(Clone::clone);
        let hidden = || is_used.then(kernel::node_routes).and_then(|all| hidden_route(range, &all));
        self.installed.borrow().1.clone().or(other).or_else(hidden)
    }

    pub(crate) fn set_problem(&self, topic: &'static str, problem: Option<String>) {
        let before = locked(&self.problems).insert(topic, problem.clone()).flatten();
        if let (None, Some(why)) = (before, problem) {
            tracing::warn!("{why}");
        }
    }

    /// Gives Docker's containers their cluster addresses, and reports them.
    pub(crate) fn set_neighbours(&self, plan: &Plan) {
        let (view, range) = (self.map.view(), self.range());
        let directory = self.directory.borrow().clone();
        let mut local = self.local();
        local.neighbours.retain(|id, address| {
            plan.neighbours.contains_key(id)
                && range.contains(*address)
                && directory.endpoint(*address).is_none_or(|holder| holder.service == *id)
        });
        for id in plan.neighbours.keys() {
            let known = local.neighbours.get(id).copied();
            let address = known.or_else(|| self.free_address(&local, &view, *id));
            local.neighbours.extend(address.map(|address| (*id, address)));
        }
        let entries = plan.entries(self.me, &local.neighbours);
        self.report.send_if_modified(|report| {
            std::mem::replace(&mut report.neighbours, entries) != report.neighbours
        });
        self.wake();
    }

    fn free_address(&self, local: &Local, view: &MapView, service: ServiceId) -> Option<Ipv4Addr> {
        let others = view.nodes().filter(|it| it.store != self.me);
        let (rank, nodes) =
            others.fold((0, 1), |(rank, all), it| (rank + u32::from(it.store < self.me), all + 1));
        let range = self.range();
        let directory = self.directory.borrow();
        range.instance_addresses(service, rank, nodes).find(|address| {
            directory.owner(*address).is_none_or(|(owner, _)| owner == service)
                && directory.endpoint(*address).is_none_or(|it| it.node == self.me)
                && local.containers.iter().all(|it| it.endpoint.address != *address)
                && local.neighbours.values().all(|taken| taken != address)
        })
    }
}
