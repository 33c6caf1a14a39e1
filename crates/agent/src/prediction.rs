//! Finds the containers that an operation stops and starts, for its dry run and for its result.
//!
//! The operation makes its changes to a copy of the map. The functions by which the agents decide what runs where
//! are then asked about that copy, and their answer is compared with the one before. It changes nothing, and
//! assumes that every start succeeds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use flocker_api::ContainerChange;
use flocker_base::{Name, ServiceId, StoreId, VolumeId};
use flocker_gossip::map::MapView;
pub use flocker_gossip::map::view::Assumption;
use flocker_gossip::model::{ServiceProgress, ServiceSpec};
use flocker_records::annotations::LOCAL_DATA;
use flocker_records::lifecycle::{self, Phase};
use flocker_records::rewinds;

use crate::context::Context;
use crate::context::colocation::{self, Colocations};
use crate::context::placement::master_of;
use crate::rpc::Runs;
use crate::service::stateless::layout::{self, Layout, Node};
use crate::state::stateless::definition;

/// Where an instance starts can decide where others of its project go, so placement is asked up to this often.
const MAX_ROUNDS: usize = 4;

/// How many containers a service has, by node and definition.
type Containers = BTreeMap<(StoreId, u64), u16>;

/// The cluster as an operation would leave it. Changes take effect together, at the next [`Self::settle`].
pub struct Prediction<'a> {
    cx: &'a Context,
    view: Box<MapView>,
    nodes: Vec<Node>,
    running: BTreeMap<ServiceId, Containers>,
    /// The projects that were kept together at the beginning.
    projects: Arc<Colocations>,
    changes: Vec<ContainerChange>,
}

impl<'a> Prediction<'a> {
    /// Begins with the state that the agents are working towards, so that their present work is not counted.
    pub async fn new(cx: &'a Context) -> Self {
        Box::pin(layout::refresh(cx)).await;
        let nodes = layout::nodes(cx);
        let mut running = BTreeMap::<ServiceId, Containers>::new();
        for node in &nodes {
            for runs in node.runs.iter().filter(|runs| runs.all > 0) {
                let containers = running.entry(runs.service).or_default();
                let count = containers.entry((node.store, runs.definition)).or_default();
                *count = count.saturating_add(runs.all);
            }
        }
        let view = Box::new(MapView::clone(&cx.map_view()));
        let projects = colocation::all(cx);
        let mut prediction = Self { cx, view, nodes, running, projects, changes: Vec::new() };
        prediction.settle();
        prediction.changes.clear();
        prediction
    }

    pub fn view(&self) -> &MapView {
        &self.view
    }

    pub fn assume(&mut self, assumption: Assumption) {
        self.view.assume(assumption);
    }

    pub fn change_progress(
        &mut self,
        service: ServiceId,
        change: impl FnOnce(&mut ServiceProgress),
    ) {
        let mut progress = lifecycle::progress(&self.view, service).into_owned();
        change(&mut progress);
        self.assume(Assumption::Progress(Box::new(progress)));
    }

    /// A service gets this definition. Its previous one runs on until the dependencies of the new one are met.
    pub fn define(&mut self, service: ServiceSpec) {
        let old = self.view.service(&service.id);
        if let Some(record) =
            old.and_then(|old| lifecycle::before_update(&self.view, old, &service))
        {
            self.change_progress(service.id, |progress| progress.fallback = record.fallback);
        }
        self.assume(Assumption::Service(Box::new(service)));
    }

    /// The same for a definition that does not wait for its dependencies.
    pub fn define_at_once(&mut self, service: ServiceSpec) {
        let revision = lifecycle::revision(&service);
        self.change_progress(service.id, |progress| progress.started = Some(revision));
        self.assume(Assumption::Service(Box::new(service)));
    }

    pub fn set_stopped(&mut self, service: &Name, stopped: bool) {
        let Some(listed) = self.view.service_named(service) else { return };
        let changed = ServiceSpec { stopped, ..listed.spec.clone() };
        self.assume(Assumption::Service(Box::new(changed)));
    }

    /// A service's containers are replaced. One that has exited runs again.
    pub fn restart(&mut self, service: &Name) {
        let Some(service) = self.view.service_named(service).map(|listed| listed.spec.clone())
        else {
            return;
        };
        if service.options().network_of.is_some() {
            // It may just have restarted with the service whose network it uses.
            self.settle();
        }
        self.renew(service);
    }

    /// A volume's data goes back.
    pub fn replace_data(&mut self, volume: VolumeId) {
        self.restart_users(volume);
        self.restart_dependants(volume);
    }

    /// The first half of [`Self::replace_data`]: the services that run with the volume restart.
    pub fn restart_users(&mut self, volume: VolumeId) {
        let users = self.view.services_with(volume).map(|listed| listed.spec.clone()).collect();
        self.restart_running(users);
    }

    /// The second half: so do those that may remember the later data, as soon as it has a server.
    pub fn restart_dependants(&mut self, volume: VolumeId) {
        if rewinds::servers(&self.view, volume).iter().any(|server| self.is_running(server.id)) {
            let dependants = rewinds::dependants(&self.view, volume).into_iter().cloned().collect();
            self.restart_running(dependants);
        }
    }

    /// A node's agent restarts, and with it whatever still runs there.
    pub fn restart_agent(&mut self, node: StoreId) {
        for (id, containers) in &self.running {
            let Some(service) = self.view.service(id) else { continue };
            for (_, count) in containers.iter().filter(|((on, _), _)| *on == node) {
                self.changes.push(ContainerChange {
                    service: service.name.clone(),
                    node: self.cx.name_of(node),
                    stops: *count,
                    starts: *count,
                });
            }
        }
    }

    /// Lets the agents act on the changes so far.
    pub fn settle(&mut self) {
        self.end_waits();
        let projects = colocation::of(self.cx, &self.view);
        for _ in 0..MAX_ROUNDS {
            let layout = Layout::new(self.cx, &self.view, Arc::clone(&projects), &self.nodes);
            let services = self.view.services().map(|listed| &listed.spec);
            let changed = Vec::from_iter(services.filter_map(|service| {
                let wanted = self.wanted(&layout, service)?;
                let is_same = match self.running.get(&service.id) {
                    Some(present) => *present == wanted,
                    None => wanted.is_empty(),
                };
                (!is_same).then(|| (service.clone(), wanted))
            }));
            if changed.is_empty() {
                return;
            }
            for (service, wanted) in changed {
                self.replace_containers(&service, wanted);
            }
        }
    }

    /// All that is stopped and started.
    pub fn containers(mut self) -> Vec<ContainerChange> {
        self.settle();
        ContainerChange::sum(self.changes)
    }

    /// A sentence for each service that does not follow its project's volumes to their new node.
    pub fn left_behind(&mut self) -> Vec<String> {
        self.settle();
        let mut notes = Vec::new();
        for project in &colocation::of(self.cx, &self.view).projects {
            let Some((volume, master)) = project.anchor() else { continue };
            let before = self.projects.of_volume(volume).and_then(|before| before.anchor());
            if before.is_some_and(|(_, before)| before == master) {
                continue;
            }
            for service in project.followers.iter().filter_map(|id| self.view.service(id)) {
                let has_it = |node: &&Node| node.runs.iter().any(|runs| runs.service == service.id);
                for node in self.nodes.iter().filter(has_it).filter(|node| node.store != master) {
                    let Some(why) = layout::stay(&self.view, service, node) else { continue };
                    notes.push(format!(
                        "{0} stays on {1}, because {why}; to bring it along: flocker service restart /{0}",
                        service.name,
                        self.cx.name_of(node.store)
                    ));
                }
            }
        }
        notes
    }

    /// Lets the definitions start whose dependencies will be met.
    fn end_waits(&mut self) {
        let view = &*self.view;
        let due = view.services().filter(|service| {
            matches!(lifecycle::phase(view, service), Phase::Waiting(_)) && will_run(view, service)
        });
        for service in Vec::from_iter(due.map(|listed| listed.spec.clone())) {
            self.define_at_once(service);
        }
    }

    fn is_running(&self, service: ServiceId) -> bool {
        self.running.get(&service).is_some_and(|containers| !containers.is_empty())
    }

    fn restart_running(&mut self, mut services: Vec<ServiceSpec>) {
        services.retain(|service| self.is_running(service.id));
        if !services.is_empty() {
            services.into_iter().for_each(|service| self.renew(service));
            self.settle();
        }
    }

    /// Gives a service a definition that none of its containers has.
    fn renew(&mut self, service: ServiceSpec) {
        let renewed = ServiceSpec { restarts: service.restarts.wrapping_add(1), ..service };
        if self.is_running(renewed.id) {
            self.define_at_once(renewed);
        } else {
            self.assume(Assumption::Service(Box::new(renewed)));
        }
    }

    /// The containers that a service is to have. `None` if it keeps those that it has, wherever they are.
    fn wanted(&self, layout: &Layout, service: &ServiceSpec) -> Option<Containers> {
        let Some(definition) = next_definition(&self.view, service) else {
            return Some(Containers::new());
        };
        let mut present = self.running.get(&service.id).into_iter().flat_map(Containers::keys);
        // A move waits for a job.
        if service.options().job && present.any(|(_, own)| *own == definition) {
            return None;
        }
        let shares = match service.volume_id() {
            Some(volume) => {
                // A restore creates volumes on its way.
                let master = master_of(&self.view, volume)
                    .or_else(|| master_of(&self.cx.map_view(), volume))?;
                BTreeMap::from([(master, 1)])
            }
            None => layout.shares(&self.view, service),
        };
        let wanted = shares.into_iter().map(|(node, count)| ((node, definition), count));
        Some(Containers::from_iter(wanted)).filter(|wanted| !wanted.is_empty())
    }

    fn replace_containers(&mut self, service: &ServiceSpec, wanted: Containers) {
        let present = self.running.remove(&service.id).unwrap_or_default();
        for key in BTreeSet::from_iter(present.keys().chain(wanted.keys())) {
            let [before, after] = [&present, &wanted].map(|all| all.get(key).copied().unwrap_or(0));
            self.changes.push(ContainerChange {
                service: service.name.clone(),
                node: self.cx.name_of(key.0),
                stops: before.saturating_sub(after),
                starts: after.saturating_sub(before),
            });
        }
        if service.volume.is_none() {
            self.report(service.id, &wanted);
        }
        self.running.insert(service.id, wanted);
    }

    /// Has the nodes report these containers of a service without a volume. Their files have come along.
    fn report(&mut self, service: ServiceId, containers: &Containers) {
        let has_files = self.nodes.iter().any(|node| node.with_files.contains(&service));
        for node in &mut self.nodes {
            let own = containers.iter().filter(|((on, _), _)| *on == node.store);
            let own = Vec::from_iter(own.map(|(&(_, definition), &all)| Runs {
                service,
                definition,
                ready: all,
                all,
            }));
            if own.is_empty() && !containers.is_empty() {
                let removal = LOCAL_DATA.remove(&(service, node.store));
                self.view.assume(Assumption::Annotation(removal));
            }
            node.with_files.retain(|other| *other != service);
            node.with_files.extend((has_files && !own.is_empty()).then_some(service));
            node.runs.retain(|runs| runs.service != service);
            node.runs.extend(own);
        }
    }
}

/// The containers of an operation that only sets a volume's data back.
pub async fn of_replaced_data(cx: &Context, volume: VolumeId) -> Vec<ContainerChange> {
    let mut prediction = Prediction::new(cx).await;
    prediction.replace_data(volume);
    prediction.containers()
}

/// Identifies the containers that a service is to run, if it runs any.
fn next_definition(view: &MapView, service: &ServiceSpec) -> Option<u64> {
    let own = |service: &ServiceSpec| {
        let fallback = lifecycle::fallback(view, service);
        let service = fallback.as_ref().unwrap_or(service);
        let is_active = !service.stopped && lifecycle::phase(view, service) == Phase::Active;
        is_active.then(|| definition(view, service))
    };
    // A container ends with the one whose network it uses.
    match service.options().network_of.as_ref().and_then(|name| view.service_named(name)) {
        Some(owner) => Some(own(service)? ^ own(owner)?),
        None => own(service),
    }
}

/// Whether a service is active, or waits only for services that will run.
fn will_run(view: &MapView, service: &ServiceSpec) -> bool {
    let mut seen = BTreeSet::new();
    let mut left = vec![service];
    while let Some(next) = left.pop() {
        match lifecycle::phase(view, next) {
            _ if next.stopped => return false,
            Phase::Active => {}
            Phase::Waiting(dependency) => {
                let awaited = lifecycle::named(view, &dependency.service);
                left.extend(awaited.into_iter().filter(|other| seen.insert(other.id)));
            }
            Phase::Exited(_) | Phase::Stopped => return false,
        }
    }
    true
}
