//! What the placement of stateless instances depends on besides the peers' reports: the nodes' labels and
//! marks, and the services' rules.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flocker_base::{Name, ServiceId, StoreId};
use flocker_gossip::map::MapView;
use flocker_gossip::model::{Availability, PlacementRules, Resources, ServiceSpec};
use flocker_placement::allocate::Candidate;
use flocker_placement::instances::{self, Site};
use flocker_records::{host_paths, local_data};

use crate::context::Context;
use crate::context::colocation::Colocations;
use crate::context::placement::{exclusions, host, nodes_of, region_of, reserve, ruled, rules_of};
use crate::context::succession::successor;
use crate::service::stateless::singleton::is_singleton;
use crate::state::stateless;

/// The services with rules, each with how many instances run and its volume's master.
pub(super) type Rules = Vec<(ServiceId, PlacementRules, u16, Option<StoreId>)>;

/// Shares are computed again when this changes.
pub(super) fn rules(view: &MapView) -> Rules {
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

/// The projects that are kept together. Shares are computed again when this changes.
#[derive(Default, PartialEq, Eq)]
pub(super) struct Projects {
    all: Arc<Colocations>,
    /// Where the volumes of those on a lost or drained node are expected to go.
    successors: BTreeMap<Name, StoreId>,
}

impl Projects {
    pub(super) fn new(cx: &Context, all: Arc<Colocations>, sites: &[Site]) -> Self {
        let staying = sites.iter().filter(|site| site.host.availability < Availability::Drained);
        let staying: BTreeSet<StoreId> = staying.map(|site| site.host.store()).collect();
        let followed = all.projects.iter().filter(|project| !project.followers.is_empty());
        let successors = followed
            .filter_map(|project| {
                let (volume, master) =
                    project.anchor().filter(|(_, master)| !staying.contains(master))?;
                Some((project.name.clone(), successor(cx, volume, master)?))
            })
            .collect();
        Self { all, successors }
    }
}

/// `runs` are the node's instances by definition. They are kept only where they matter, since they change often.
pub(super) fn site(
    cx: &Context,
    view: &MapView,
    projects: &Colocations,
    (store, (region, zone), docker): (StoreId, (Name, Option<Name>), bool),
    unable: Vec<ServiceId>,
    runs: impl Iterator<Item = (ServiceId, u64, u16)>,
) -> Site {
    let node = Candidate { store, region, zone, load: 0, storage: None, docker, witness: false };
    let mut site = Site { unable, ..Site::new(host(cx, view, node)) };
    let mut sums: BTreeMap<(ServiceId, u64), u16> = BTreeMap::new();
    for (service, definition, count) in runs {
        let follows =
            projects.of_service(service).is_some_and(|project| !project.volumes.is_empty());
        if let Some(spec) = view.service(&service).map(|listed| &listed.spec)
            && spec.engine.container().is_some()
            && (!docker
                || (!follows && is_singleton(view, spec) && rules_of(view, spec).is_none())
                || local_data::path(view, service, store).is_some())
            && definition == stateless::definition(view, spec)
        {
            let anchored = site.anchored.entry(service).or_default();
            *anchored = anchored.saturating_add(count);
        }
        let rules = view.progress(&service).and_then(|it| it.spec.rules.as_ref());
        if follows
            || site.host.availability == Availability::Cordoned
            || rules.is_some_and(|it| site.host.meets(it).is_err())
            || view
                .service(&service)
                .is_some_and(|listed| host_paths::lacking(view, &listed.spec).contains_key(&store))
        {
            let sum = sums.entry((service, definition)).or_default();
            *sum = sum.saturating_add(count);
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

pub(super) fn shares(
    view: &MapView,
    projects: &Projects,
    service: &ServiceSpec,
    sites: &[Site],
) -> BTreeMap<StoreId, u16> {
    let mut needs = projects.all.needs(view, service);
    needs.successor =
        needs.project.as_ref().and_then(|project| projects.successors.get(&project.name).copied());
    if needs.rules.reserves == Resources::default() {
        return instances::shares(service, needs, sites);
    }
    let mut sites = sites.to_vec();
    reserve(view, &projects.all, &mut sites, |_| true, Some(service));
    instances::shares(service, needs, &sites)
}
