//! Collects what the placement core decides on: the nodes with their labels, marks and reservations, and
//! the volumes with the rules of their services.

use std::collections::{BTreeMap, BTreeSet};

use flocker_base::{Name, StoreId, VolumeId};
use flocker_gossip::map::{Edit, MapView};
use flocker_gossip::model::{
    Availability, LastMove, NodeMatch, PlacementRules, RebalanceMode, Resources, ServiceProgress,
    ServiceSpec, VolumeSpec,
};
use flocker_placement::allocate::Candidate;
use flocker_placement::eligibility::{Host, Needs, Score, Tier, combined, failover_order};
use flocker_placement::images::ARCHITECTURE_LABEL;
use flocker_placement::instances::{self, Site};
use flocker_placement::moves::{Cluster, Unit};
use flocker_placement::repair::Presence;
use flocker_placement::takeover::Obstacle;
use flocker_plan::deploy::project;
use flocker_records::{ensembles, host_paths, images, shared_storage};
use flocker_tasks::spawn_blocking;

use super::Context;
use super::capabilities::{Capability, lacks};
use super::colocation::{self, Colocations};
use super::nodes::nodes;
use super::takeover::{lasting_obstacle, node_obstacle};

pub fn rules_of<'a>(view: &'a MapView, service: &ServiceSpec) -> Option<&'a PlacementRules> {
    view.progress(&service.id)?.spec.rules.as_ref().filter(|it| !it.is_empty())
}

/// The constraints that keep a service off the nodes that lack its architecture or its shared storage.
pub(crate) fn exclusions(view: &MapView, service: &ServiceSpec) -> Vec<NodeMatch> {
    [images::exclusions(view, service), shared_storage::exclusions(view, service)].concat()
}

pub fn needs_of(view: &MapView, service: &ServiceSpec) -> Needs {
    let mut rules = rules_of(view, service).cloned().unwrap_or_default();
    rules.constraints.extend(exclusions(view, service));
    rules.lacking_files = host_paths::lacking(view, service);
    Needs::new(located(view, rules), service.engine.container().is_some())
}

/// The rules of all services of a volume. A stopped service reserves nothing.
pub fn volume_rules(view: &MapView, volume: VolumeId) -> PlacementRules {
    let rules = |it: &ServiceSpec| rules_of(view, it);
    let services = || view.services_with(volume).map(|it| &it.spec);
    let reserves = combined(services().filter(|it| !it.stopped).filter_map(rules)).reserves;
    let mut all = PlacementRules { reserves, ..combined(services().filter_map(rules)) };
    all.constraints.extend(services().flat_map(|service| exclusions(view, service)));
    all.lacking_files = host_paths::lacking_for_volume(view, volume);
    located(view, all)
}

/// See [`PlacementRules::located`].
fn located(view: &MapView, rules: PlacementRules) -> PlacementRules {
    rules.located(|it| nodes_of(view, it), |it| region_of(view, it))
}

pub(crate) fn region_of(view: &MapView, store: StoreId) -> Option<Name> {
    Some(view.node(&store)?.region.clone())
}

/// The masters of a service with a volume, or of the members of a set.
pub fn nodes_of(view: &MapView, name: &Name) -> Vec<StoreId> {
    if let Some(service) = view.service_named(name).filter(|it| it.member.is_none()) {
        return Vec::from_iter(service.volume_id().and_then(|it| master_of(view, it)));
    }
    let services = view.services().filter(|it| project::unit(it) == name);
    services.filter_map(|it| master_of(view, it.volume_id()?)).collect()
}

/// The services that have rules, by id.
pub fn ruled(view: &MapView) -> impl Iterator<Item = (&ServiceSpec, &PlacementRules)> {
    let records = view.progress_records().filter(|it| it.spec.rules.is_some());
    let services = records.filter_map(|it| view.service(&it.spec.service));
    services.filter_map(|it| Some((&it.spec, rules_of(view, &it.spec)?)))
}

pub fn availability(view: &MapView, store: StoreId) -> Availability {
    view.node_marks(&store).availability
}

/// The cluster's rebalancing mode, after the counter of its latest change.
pub fn mode(view: &MapView) -> (u64, RebalanceMode) {
    view.nodes().filter_map(|it| view.node_marks(&it.store).rebalance).max().unwrap_or_default()
}

pub fn last_move(view: &MapView, volume: VolumeId) -> Option<&LastMove> {
    let records = view.services_with(volume).filter_map(|it| view.progress(&it.spec.id));
    records.filter_map(|it| it.spec.moved.as_ref()).max_by_key(|it| it.at)
}

/// Stores a move with every service of the volume. A failure is only logged: the move stands.
pub async fn record_move(cx: &Context, volume: VolumeId, moved: LastMove) {
    let record = |id| ServiceProgress { moved: Some(moved.clone()), ..ServiceProgress::new(id) };
    let (view, map) = (cx.map_view(), cx.map.clone());
    let edits: Vec<_> =
        view.services_with(volume).map(|it| Edit::PutProgress(Box::new(record(it.id)))).collect();
    if edits.is_empty() {
        return;
    }
    let written = spawn_blocking(move || map.edit(edits)).await;
    if !matches!(written, Ok(Ok(()))) {
        tracing::warn!(%volume, outcome = ?written, "cannot record a move");
    }
}

/// Adds what the map and membership say of a node. Nothing is reserved on it, and nothing is in its way.
pub(crate) fn host(cx: &Context, view: &MapView, candidate: Candidate) -> Host {
    let (store, listed) = (candidate.store, view.node(&candidate.store));
    let capacity = cx.members.borrow().nodes.get(&store).and_then(|it| it.facts.capacity);
    let mut labels = listed.map(|node| node.spec.labels.clone()).unwrap_or_default();
    if let (Ok(key), Some(value)) = (ARCHITECTURE_LABEL.parse(), images::architecture(view, store))
    {
        labels.entry(key).or_insert(value);
    }
    Host {
        labels,
        availability: availability(view, store),
        has_lost_pool: store == cx.me && cx.health.pool_loss().is_some(),
        capacity: capacity
            .map(|it| Resources { cpu_milli: u64::from(it.cpus) * 1000, memory: it.memory }),
        ..Host::new(candidate, cx.name_of(store))
    }
}

/// A node with only what constraints and preferences test. It costs little.
pub fn attributes(cx: &Context, view: &MapView, store: StoreId) -> Option<Host> {
    let (region, zone) = (cx.region_of(store)?, cx.zone_of(store));
    let candidate =
        Candidate { store, region, zone, load: 0, storage: None, docker: true, witness: false };
    Some(host(cx, view, candidate))
}

/// The masters of the other volumes of its set or ensemble.
pub(crate) fn sibling_masters(view: &MapView, volume: VolumeId) -> Vec<StoreId> {
    let all = view.services_with(volume).flat_map(|it| ensembles::siblings(view, it));
    all.filter_map(|it| master_of(view, it.volume_id().filter(|it| *it != volume)?)).collect()
}

/// See [`failover_order`]. It reads only a node's attributes, so every node computes the same order.
pub fn takeover_order(cx: &Context, volume: VolumeId) -> impl Fn(StoreId) -> (Tier, Score) {
    let view = cx.map_view();
    let mut needs = Needs::new(volume_rules(&view, volume), false);
    let siblings = sibling_masters(&view, volume);
    siblings
        .iter()
        .filter_map(|it| attributes(cx, &view, *it))
        .for_each(|it| needs.add_sibling(&it));
    move |store| {
        // This saves the reconcile loop from building a host for every replica of every volume.
        if needs.rules.is_empty() && siblings.is_empty() && availability(&view, store).is_active() {
            return (Tier::Eligible, Score::default());
        }
        attributes(cx, &view, store).map(|it| failover_order(&it, &needs)).unwrap_or_default()
    }
}

/// How many volumes each node holds, as their master or as a replica.
pub(crate) fn replica_counts(view: &MapView) -> BTreeMap<StoreId, usize> {
    let mut counts = BTreeMap::new();
    for volume in view.volumes().map(|it| &it.spec) {
        let replicas = view.placement(&volume.id).map_or(&volume.birth.replicas, |it| &it.replicas);
        replicas.iter().for_each(|it| *counts.entry(*it).or_default() += 1);
    }
    counts
}

pub fn master_of(view: &MapView, volume: VolumeId) -> Option<StoreId> {
    let placed = view.placement(&volume).map(|it| it.holder);
    placed.or_else(|| Some(view.volume(&volume)?.spec.birth.master))
}

/// Adds the reservations of the services that `counts` accepts. Stateless ones come after those with
/// volumes, in the order of their ids. The service `until` and later ones are left out.
pub(crate) fn reserve(
    view: &MapView,
    projects: &Colocations,
    sites: &mut [Site],
    counts: impl Fn(&ServiceSpec) -> bool,
    until: Option<&ServiceSpec>,
) {
    let reserving = ruled(view)
        .filter(|(it, rules)| rules.reserves != Resources::default() && !it.stopped && counts(it));
    let (stateful, stateless): (Vec<_>, Vec<_>) =
        reserving.partition(|(it, _)| it.volume.is_some());
    let earlier =
        stateless.into_iter().filter(|(it, _)| until.is_none_or(|until| it.id < until.id));
    for (service, rules) in stateful.into_iter().chain(earlier) {
        let shares: BTreeMap<StoreId, u16> = match service.volume_id() {
            Some(volume) => master_of(view, volume).map(|it| (it, 1)).into_iter().collect(),
            None => instances::shares(service, projects.needs(view, service), sites),
        };
        for Site { host, .. } in &mut *sites {
            for _ in 0..shares.get(&host.store()).copied().unwrap_or(0) {
                host.reserved = host.reserved.plus(rules.reserves);
            }
        }
    }
}

/// The nodes, this one first, with the reservations of the services that `counts` accepts. Their only
/// obstacle is that they are not live.
pub fn hosts(cx: &Context, counts: impl Fn(&ServiceSpec) -> bool) -> Vec<Host> {
    let (view, mut nodes) = (cx.map_view(), nodes(cx));
    nodes.retain(|it| it.presence != Presence::Removed);
    nodes.sort_by_key(|it| it.candidate.store != cx.me);
    let counts_of_replicas = replica_counts(&view);
    let sites = nodes.into_iter().map(|node| {
        let replicas = counts_of_replicas.get(&node.candidate.store).copied().unwrap_or(0);
        let obstacle = (node.presence != Presence::Live).then_some(Obstacle::Unresponsive);
        Site::new(Host { obstacle, replicas, ..host(cx, &view, node.candidate) })
    });
    let mut sites: Vec<Site> = sites.collect();
    reserve(&view, &colocation::all(cx), &mut sites, counts, None);
    sites.into_iter().map(|it| it.host).collect()
}

/// The same, with what keeps each node from storing a new volume.
pub fn hosts_for_volumes(cx: &Context, counts: impl Fn(&ServiceSpec) -> bool) -> Vec<Host> {
    let mut hosts = hosts(cx, counts);
    for host in hosts.iter_mut().filter(|it| it.obstacle.is_none()) {
        host.obstacle = lasting_obstacle(cx, host.store());
    }
    hosts
}

pub fn unit(view: &MapView, volume: &VolumeSpec) -> Unit {
    let services = || view.services_with(volume.id).map(|it| &it.spec);
    let placement = view.placement(&volume.id);
    Unit {
        volume: volume.id,
        name: services().next().map_or(&volume.name, |it| &it.name).clone(),
        has_services: services().next().is_some(),
        master: placement.map_or(volume.birth.master, |it| it.holder),
        replicas: placement.map_or(&volume.birth.replicas, |it| &it.replicas).clone(),
        rules: volume_rules(view, volume.id),
        container: services().any(|it| it.engine.container().is_some()),
        set: services()
            .find_map(|it| Some(project::unit(ensembles::siblings(view, it).first()?).clone())),
        pinned: services().any(|it| it.options().pinned),
        home: last_move(view, volume.id).and_then(|it| it.home),
        avoid: BTreeSet::new(),
        project: None,
    }
}

/// Whether a drain with this mark concerns a volume. The trash leaves only a node that is to be removed, and only if
/// its master can see to that.
pub fn leaves_with_drain(cx: &Context, volume: &VolumeSpec, mark: Availability) -> bool {
    let can_move = |master| cx.is_live(master) && !lacks(cx, master, Capability::TrashMoves);
    volume.policy.trash.is_none()
        || (mark == Availability::Retired
            && master_of(&cx.map_view(), volume.id).is_some_and(can_move))
}

/// The volumes in the trash that `includes` accepts. A [`cluster`] has none of them.
pub fn trash_units(view: &MapView, includes: impl Fn(&VolumeSpec) -> bool) -> Vec<Unit> {
    let trash = view.volumes().filter(|volume| volume.policy.trash.is_some() && includes(volume));
    trash.map(|volume| Unit { home: None, ..unit(view, volume) }).collect()
}

/// The nodes with their health, and the volumes that `includes` accepts and that are not in the trash.
/// All members of sets are included, because they keep apart, and so are the other volumes of a project that keeps together.
pub fn cluster(cx: &Context, includes: impl Fn(VolumeId) -> bool) -> Cluster {
    let (view, mut hosts) = (cx.map_view(), hosts(cx, |_| true));
    for host in hosts.iter_mut().filter(|it| it.obstacle.is_none()) {
        host.obstacle = node_obstacle(cx, host.store());
    }
    let members = view.services().filter(|it| ensembles::has_siblings(&it.spec));
    let members: BTreeSet<VolumeId> = members.filter_map(|it| it.spec.volume_id()).collect();
    let volumes = view.volumes().map(|it| &it.spec).filter(|it| it.policy.trash.is_none());
    let projects = colocation::all(cx);
    let is_companion = |id| {
        projects
            .of_volume(id)
            .is_some_and(|project| project.volumes.iter().any(|other| includes(*other)))
    };
    let volumes =
        volumes.filter(|it| includes(it.id) || members.contains(&it.id) || is_companion(it.id));
    let mut units: Vec<Unit> = volumes.map(|it| unit(&view, it)).collect();
    projects.assign(&view, &mut units);
    Cluster { hosts, units }
}

/// Why no optional move may be made between these nodes now, if so: a failover in their regions may be about
/// to change the figures, and to need the room.
pub fn check_no_suspect(cx: &Context, cluster: &Cluster, ends: &[StoreId]) -> Result<(), String> {
    let regions: Vec<&Name> =
        ends.iter().filter_map(|it| Some(&cluster.host(*it)?.candidate.region)).collect();
    let mut near = cluster.hosts.iter().filter(|it| regions.contains(&&it.candidate.region));
    match near.find(|it| cx.is_suspected(it.store())) {
        Some(suspect) => Err(format!("{} is suspected to be down", suspect.name)),
        None => Ok(()),
    }
}
