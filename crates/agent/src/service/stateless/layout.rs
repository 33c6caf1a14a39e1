//! Where each stateless instance is to run. The controller and the plans of commands both ask [`Layout::shares`],
//! which depends only on a state of the map and on what the nodes report.
//!
//! A running instance moves to a better node only if that costs nothing. See [`stay`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use flocker_base::sync::locked;
use flocker_base::{Incarnation, Name, ServiceId, StoreId, VolumeId};
use flocker_gossip::map::MapView;
use flocker_gossip::membership::Liveness;
use flocker_gossip::model::{Availability, PlacementRules, RebalanceMode, Resources, ServiceSpec};
use flocker_placement::allocate::Candidate;
use flocker_placement::instances::{self, Site};
use flocker_records::{host_paths, lifecycle, local_data, singletons};

pub mod files;

use super::singleton::is_singleton;
use crate::context::Context;
use crate::context::capabilities::{self, Capability};
use crate::context::colocation::Colocations;
use crate::context::placement::{exclusions, host, nodes_of, region_of, reserve, ruled, rules_of};
use crate::context::succession::successor;
use crate::rpc::Runs;
use crate::state::stateless;
pub use files::refresh;

/// A live node, as it has reported itself. See [`crate::rpc::StatelessReport`].
#[derive(Clone, Debug)]
pub struct Node {
    pub store: StoreId,
    pub region: Name,
    pub zone: Option<Name>,
    pub docker: bool,
    pub takes: bool,
    pub unable: Vec<ServiceId>,
    /// A definition may have several entries.
    pub runs: Vec<Runs>,
    pub with_files: Vec<ServiceId>,
    pub stuck_volumes: Vec<VolumeId>,
}

pub fn own_node(cx: &Context) -> Node {
    let docker = cx.docker.answers();
    let state = locked(&cx.services.stateless.state);
    let runs = state.own.values().filter(|own| !own.ends).map(|own| Runs {
        service: own.service,
        definition: own.definition,
        ready: own.is_ready().into(),
        all: 1,
    });
    Node {
        store: cx.me,
        region: cx.node.region.clone(),
        zone: cx.node.zone.clone(),
        docker,
        takes: state.takes,
        unable: state.unable.iter().copied().collect(),
        runs: runs.collect(),
        with_files: state.with_files(),
        stuck_volumes: state.stuck_volumes.clone(),
    }
}

/// The live nodes that have reported since they started, this one first.
pub fn nodes(cx: &Context) -> Vec<Node> {
    let members = cx.members.borrow().clone();
    let mut nodes = vec![own_node(cx)];
    let state = locked(&cx.services.stateless.state);
    nodes.extend(members.nodes.iter().filter_map(|(store, member)| {
        let report = state.peer_reports.get(store).filter(|report| {
            *store != cx.me
                && member.liveness == Liveness::Live
                && Incarnation(report.number.0) == member.incarnation
        })?;
        Some(Node {
            store: *store,
            region: member.facts.region.clone(),
            zone: member.facts.zone.clone(),
            docker: member.facts.docker,
            takes: report.takes,
            unable: report.unable.clone(),
            runs: report.runs.iter().filter(|runs| runs.all > 0).copied().collect(),
            with_files: report.with_files.clone(),
            stuck_volumes: report.stuck_volumes.clone(),
        })
    }));
    nodes
}

/// Why an instance stays on its node until it is restarted, or the node is drained.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stay {
    /// Nothing shows when a worker is between two jobs.
    NoRequests,
    /// Its successor could start only after it has stopped.
    OwnFiles,
    /// The same, although it has opened some port, as for its metrics.
    Singleton,
}

impl fmt::Display for Stay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoRequests => "it takes no requests",
            Self::OwnFiles => "it has files outside volumes",
            Self::Singleton => "it must stop before its successor starts",
        })
    }
}

/// What it would cost to move the service's instances off this node, if anything.
pub fn stay(view: &MapView, service: &ServiceSpec, node: &Node) -> Option<Stay> {
    #[derive(PartialEq, Eq, Hash)]
    struct TakesRequests(ServiceId);

    if !view.memoized(TakesRequests(service.id), || lifecycle::takes_requests(view, service)) {
        return Some(Stay::NoRequests);
    }
    if is_singleton(view, service) {
        return Some(Stay::Singleton);
    }
    let may_pause =
        rules_of(view, service).is_some_and(|rules| rules.rebalance == Some(RebalanceMode::Auto));
    let would_pause = service.instances == 1 && node.with_files.contains(&service.id);
    (would_pause && !may_pause).then_some(Stay::OwnFiles)
}

/// All that shares depend on besides a service's definition. They are computed again when this changes.
#[derive(Default, PartialEq, Eq)]
pub struct Layout {
    sites: Vec<Site>,
    rules: Rules,
    projects: Arc<Colocations>,
    /// Where the volumes of the projects on a lost or drained node are expected to go.
    successors: BTreeMap<Name, StoreId>,
    /// A single job that has begun stays on its node, whichever nodes come and go.
    jobs: BTreeMap<ServiceId, StoreId>,
    /// See [`Self::waits_on`].
    waiting: BTreeMap<ServiceId, StoreId>,
}

impl Layout {
    pub fn new(cx: &Context, view: &MapView, projects: Arc<Colocations>, nodes: &[Node]) -> Self {
        // Nodes that disagree could each leave an instance to the other.
        let is_upgraded = capabilities::require(cx, Capability::Keeping).is_ok();
        let taking = nodes.iter().filter(|node| node.takes);
        let sites: Vec<Site> =
            taking.map(|node| site(cx, view, &projects, node, is_upgraded)).collect();
        Self {
            rules: rules(view),
            successors: successors(cx, &projects, &sites),
            jobs: jobs(view, nodes),
            waiting: if is_upgraded { waiting(&projects, nodes, &sites) } else { BTreeMap::new() },
            sites,
            projects,
        }
    }

    /// How many instances each node is to run, provided that the service is to run.
    pub fn shares(&self, view: &MapView, service: &ServiceSpec) -> BTreeMap<StoreId, u16> {
        if let Some(node) = self.jobs.get(&service.id) {
            return [(*node, 1)].into();
        }
        let mut needs = self.projects.needs(view, service);
        needs.successor =
            needs.project.as_ref().and_then(|project| self.successors.get(&project.name).copied());
        if needs.rules.reserves == Resources::default() {
            return instances::shares(service, needs, &self.sites);
        }
        let mut sites = self.sites.clone();
        reserve(view, &self.projects, &mut sites, |_| true, Some(service));
        instances::shares(service, needs, &sites)
    }

    /// The node on which a service waits while its project's volumes leave a drained node. It then moves once, to
    /// where they have arrived.
    pub(super) fn waits_on(&self, service: ServiceId) -> Option<StoreId> {
        self.waiting.get(&service).copied()
    }
}

/// Whether an instance was started by the definition that is to run.
fn is_current(view: &MapView, service: &ServiceSpec, runs: &Runs) -> bool {
    #[derive(PartialEq, Eq, Hash)]
    struct Definition(ServiceId);

    let definition = || stateless::definition(view, &lifecycle::effective(view, service));
    runs.definition == view.memoized(Definition(service.id), definition)
}

fn jobs(view: &MapView, nodes: &[Node]) -> BTreeMap<ServiceId, StoreId> {
    let mut jobs = BTreeMap::new();
    for node in nodes {
        for runs in &node.runs {
            let service = view.service(&runs.service).map(|listed| &listed.spec);
            if service.is_some_and(|spec| {
                spec.options().job && spec.instances <= 1 && is_current(view, spec, runs)
            }) && !singletons::is_deposed(view, runs.service, node.store)
            {
                let runner = jobs.entry(runs.service).or_insert(node.store);
                *runner = node.store.min(*runner);
            }
        }
    }
    jobs
}

fn successors(cx: &Context, projects: &Colocations, sites: &[Site]) -> BTreeMap<Name, StoreId> {
    let staying = sites.iter().filter(|site| site.host.availability < Availability::Drained);
    let staying: BTreeSet<StoreId> = staying.map(|site| site.host.store()).collect();
    let followed = projects.projects.iter().filter(|project| !project.followers.is_empty());
    followed
        .filter_map(|project| {
            let (volume, master) =
                project.anchor().filter(|(_, master)| !staying.contains(master))?;
            Some((project.name.clone(), successor(cx, volume, master)?))
        })
        .collect()
}

fn waiting(projects: &Colocations, nodes: &[Node], sites: &[Site]) -> BTreeMap<ServiceId, StoreId> {
    let drained = sites.iter().filter(|site| site.host.availability >= Availability::Drained);
    let drained: BTreeSet<StoreId> = drained.map(|site| site.host.store()).collect();
    let is_leaving = |(volume, master): (&VolumeId, &StoreId)| {
        drained.contains(master)
            && nodes.iter().any(|it| it.store == *master && !it.stuck_volumes.contains(volume))
    };
    let runner = |service: &ServiceId| {
        let running = sites.iter().filter(|site| site.runs.contains_key(service));
        let (_, node) = running.map(|site| (site.host.availability, site.host.store())).min()?;
        Some((*service, node))
    };
    let moving = projects
        .projects
        .iter()
        .filter(|project| project.volumes.iter().zip(&project.masters).any(is_leaving));
    moving.flat_map(|project| &project.followers).filter_map(runner).collect()
}

/// The services with rules, each with how many instances run and its volume's master.
type Rules = Vec<(ServiceId, PlacementRules, u16, Option<StoreId>)>;

fn rules(view: &MapView) -> Rules {
    // Finding the members of a set takes a scan, and many services may name one.
    let named =
        ruled(view).flat_map(|(_, it)| it.near.iter().chain(&it.apart).chain(&it.region_of));
    let named: BTreeSet<&Name> = named.collect();
    let nodes: BTreeMap<_, _> = named.into_iter().map(|it| (it, nodes_of(view, it))).collect();
    let entry = |(service, rules): (&ServiceSpec, &PlacementRules)| {
        let master = service.volume_id().and_then(|it| view.placement(&it)).map(|it| it.holder);
        let rules = rules
            .clone()
            .located(|it| nodes.get(it).cloned().unwrap_or_default(), |it| region_of(view, it));
        (service.id, rules, if service.stopped { 0 } else { service.instances }, master)
    };
    let exclusions =
        view.services().filter(|service| service.spec.volume.is_none()).filter_map(|service| {
            let constraints = exclusions(view, &service.spec);
            let lacking_files = host_paths::lacking(view, &service.spec);
            let rules = PlacementRules { constraints, lacking_files, ..PlacementRules::default() };
            (!rules.is_empty()).then_some((service.spec.id, rules, 0, None))
        });
    ruled(view).map(entry).chain(exclusions).collect()
}

/// A node's instances are kept only where they matter, since they change often.
fn site(
    cx: &Context,
    view: &MapView,
    projects: &Colocations,
    node: &Node,
    is_upgraded: bool,
) -> Site {
    let store = node.store;
    let candidate = Candidate {
        store,
        region: node.region.clone(),
        zone: node.zone.clone(),
        load: 0,
        storage: None,
        docker: node.docker,
        witness: false,
    };
    let mut site = Site { unable: node.unable.clone(), ..Site::new(host(cx, view, candidate)) };
    let mut sums: BTreeMap<(ServiceId, u64), u16> = BTreeMap::new();
    for runs in &node.runs {
        let service = runs.service;
        let Some(spec) = view.service(&service).map(|listed| &listed.spec) else { continue };
        if singletons::is_deposed(view, service, store) {
            continue;
        }
        let follows =
            projects.of_service(service).is_some_and(|project| !project.volumes.is_empty());
        let stays = if is_upgraded {
            stay(view, spec, node).is_some()
        } else {
            !follows && is_singleton(view, spec) && rules_of(view, spec).is_none()
        };
        if spec.engine.container().is_some()
            && (stays || !node.docker || local_data::path(view, service, store).is_some())
            && is_current(view, spec, runs)
        {
            let anchored = site.anchored.entry(service).or_default();
            *anchored = anchored.saturating_add(runs.all);
        }
        if follows
            || site.host.availability == Availability::Cordoned
            || rules_of(view, spec).is_some_and(|rules| site.host.meets(rules).is_err())
            || host_paths::lacking(view, spec).contains_key(&store)
        {
            let sum = sums.entry((service, runs.definition)).or_default();
            *sum = sum.saturating_add(runs.all);
            // During an update an instance and its replacement count once.
            let most = site.runs.entry(service).or_default();
            *most = (*most).max(*sum);
        }
    }
    // The data waits there while its container or Docker restarts.
    for (service, ..) in local_data::all(view).filter(|(_, node, _)| *node == store) {
        site.anchored.entry(service.id).or_insert(1);
    }
    site
}
