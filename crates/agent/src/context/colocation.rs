//! Which projects are kept together, and what each consists of.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use flocker_base::sync::locked;
use flocker_base::{ServiceId, VolumeId};
use flocker_gossip::map::{Annotation, MapView};
use flocker_gossip::model::{PlacementRules, ProjectSpec, RebalanceMode, ServiceSpec};
use flocker_placement::colocation::Colocation;
use flocker_placement::eligibility::{Needs, combined};
use flocker_placement::moves::Unit;
use flocker_plan::deploy::project::history::History;
use flocker_records::annotations::TOGETHER;
use flocker_records::{ensembles, host_paths, lifecycle, projects};

use super::Context;
use super::capabilities::{self, Capability};
use super::placement::{needs_of, rules_of};

/// A project as a deployment is about to record it.
pub type Deploying<'a> = (&'a ProjectSpec, &'a History);

/// The result of [`all`], with the state of the map that it was read from.
pub(crate) type Cache = Mutex<Option<(Arc<MapView>, Arc<Colocations>)>>;

/// Projects by their single instances and volumes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Colocations {
    pub projects: Vec<Arc<Colocation>>,
    services: BTreeMap<ServiceId, usize>,
    volumes: BTreeMap<VolumeId, usize>,
}

impl Colocations {
    pub fn new(view: &MapView, projects: impl Iterator<Item = Colocation>) -> Self {
        let mut all = Self::default();
        for (index, project) in projects.enumerate() {
            let services = project.services.iter().filter_map(|name| view.service_named(name));
            all.services.extend(services.map(|service| (service.id, index)));
            all.volumes.extend(project.volumes.iter().map(|volume| (*volume, index)));
            all.projects.push(Arc::new(project));
        }
        all
    }

    pub fn of_service(&self, service: ServiceId) -> Option<&Arc<Colocation>> {
        self.projects.get(*self.services.get(&service)?)
    }

    pub fn of_volume(&self, volume: VolumeId) -> Option<&Arc<Colocation>> {
        self.projects.get(*self.volumes.get(&volume)?)
    }

    /// What a stateless service asks of a node, its project included.
    pub fn needs(&self, view: &MapView, service: &ServiceSpec) -> Needs {
        let mut needs = needs_of(view, service);
        needs.project = self.of_service(service.id).cloned();
        needs
    }

    /// Gives units their projects. A stateless service's `rebalance: off` holds the volumes that it follows.
    pub fn assign(&self, view: &MapView, units: &mut [Unit]) {
        for unit in units {
            let Some(project) = self.of_volume(unit.volume) else { continue };
            if has_exempt_follower(view, project) {
                unit.rules.rebalance = Some(RebalanceMode::Off);
            }
            unit.project = Some(Arc::clone(project));
        }
    }
}

fn has_exempt_follower(view: &MapView, project: &Colocation) -> bool {
    let mut rules =
        project.followers.iter().filter_map(|id| rules_of(view, &view.service(id)?.spec));
    rules.any(|rules| rules.rebalance == Some(RebalanceMode::Off))
}

/// Each node works out where instances run. With an older one, two could each leave an instance to the other.
pub(crate) fn is_supported(cx: &Context) -> bool {
    capabilities::require(cx, Capability::Colocation).is_ok()
}

/// The projects that are kept together.
pub fn all(cx: &Context) -> Arc<Colocations> {
    if !is_supported(cx) {
        return Arc::default();
    }
    let view = cx.map_view();
    let mut cache = locked(&cx.placement_cache.colocations);
    if let Some((_, known)) = cache.as_ref().filter(|(seen, _)| Arc::ptr_eq(seen, &view)) {
        return Arc::clone(known);
    }
    let found = of(cx, &view);
    *cache = Some((view, Arc::clone(&found)));
    found
}

/// The same for any state of the map.
pub(crate) fn of(cx: &Context, view: &MapView) -> Arc<Colocations> {
    if !is_supported(cx) {
        return Arc::default();
    }
    let marked = view.projects().filter(|project| TOGETHER.contains(view, &project.name));
    Arc::new(Colocations::new(view, marked.map(|project| read(view, project))))
}

/// The projects that are spread only because an earlier release placed them.
pub fn adoptable(cx: &Context) -> Vec<Colocation> {
    if !is_supported(cx) {
        return Vec::new();
    }
    let view = cx.map_view();
    view.projects()
        .filter(|project| !TOGETHER.contains(&view, &project.name) && !was_spread(&view, project))
        .map(|project| read(&view, project))
        .filter(|project| {
            project.volumes.len() + project.followers.len() > 1
                && !has_exempt_follower(&view, project)
        })
        .collect()
}

/// A project's single instances, whether or not it is kept together.
pub fn read(view: &MapView, record: &ProjectSpec) -> Colocation {
    let is_single = |service: &ServiceSpec| {
        service.instances == 1
            && !service.options().global
            && !ensembles::has_siblings(service)
            && rules_of(view, service).is_none_or(|rules| rules.apart.is_empty())
    };
    let mut project = Colocation::new(record.name.clone());
    let mut volumes = BTreeSet::new();
    let mut rules = Vec::new();
    let mut lacking_files = BTreeMap::new();
    for service in record.services.values().filter_map(|name| view.service_named(name)) {
        match service.volume_id() {
            Some(volume) if view.services_with(volume).all(|user| is_single(&user.spec)) => {
                volumes.insert(volume);
            }
            None if is_single(&service.spec) => project.followers.push(service.id),
            _ => continue,
        }
        project.services.insert(service.name.clone());
        rules.extend(rules_of(view, service));
        lacking_files.extend(host_paths::lacking(view, service));
    }
    for volume in volumes.iter().filter_map(|id| view.volume(id)) {
        let placement = view.placement(&volume.id);
        project.volumes.push(volume.id);
        project.masters.push(placement.map_or(volume.birth.master, |placed| placed.holder));
        project
            .replicas
            .extend(placement.map_or(&volume.birth.replicas, |placed| &placed.replicas));
    }
    Colocation { rules: PlacementRules { lacking_files, ..combined(rules) }, ..project }
}

fn was_spread(view: &MapView, record: &ProjectSpec) -> bool {
    projects::history(view, &record.name).is_some_and(|history| history.is_spread)
}

/// Whether a project is kept together after this deployment. One that has services changes only with its file.
pub fn is_wanted(cx: &Context, (record, history): Deploying<'_>) -> bool {
    let view = cx.map_view();
    let is_new = record.services.values().all(|name| lifecycle::named(&view, name).is_empty());
    let begins = (is_new || was_spread(&view, record)) && is_supported(cx);
    !history.is_spread && (begins || TOGETHER.contains(&view, &record.name))
}

/// The change that records [`is_wanted`], if the map says otherwise.
pub fn update(cx: &Context, project: Deploying<'_>) -> Option<Annotation> {
    let view = cx.map_view();
    let name = &project.0.name;
    if is_wanted(cx, project) {
        TOGETHER.update(&view, name, &())
    } else {
        TOGETHER.contains(&view, name).then(|| TOGETHER.remove(name))
    }
}
