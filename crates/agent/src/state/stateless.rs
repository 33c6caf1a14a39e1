//! The instances of stateless services on this node, and the latest report from each peer.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flocker_base::clock::millis;
use flocker_base::sync::locked;
use flocker_base::{BootTime, Epoch, Incarnation, ServiceId, StoreId, VolumeId};
use flocker_engine::Instance;
use flocker_gossip::map::MapView;
use flocker_gossip::map::typed::{INSTANCES, NAME};
use flocker_gossip::model::ServiceSpec;
use flocker_placement::instances::number_of;
use flocker_proxy::Place;
use flocker_quic::Peers;
use flocker_records::instance::Condition;
use flocker_records::singletons::Claim;
use flocker_records::spec_hash::{self, add_fields};
use tokio::sync::{Notify, watch};

use crate::node::state_dir::StateDir;
use crate::rpc::{InstanceReport, Runs, StatelessReport};

/// Most instances that one node is believed to run.
const MAX_INSTANCES: u32 = 20_000;

/// A look at what runs takes no longer.
const JUST: Duration = Duration::from_secs(1);

/// An instance on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalInstance {
    pub service: ServiceId,
    pub definition: u64,
    /// How it is reached; nothing while it is being started.
    pub place: Option<Place>,
    pub pid: u32,
    pub condition: Condition,
    /// Peers are told of it until it has exited, so that its successor does not overlap with it.
    pub is_singleton: bool,
    /// Since when it is ready, or is not.
    pub since: BootTime,
    /// It is to end: others are told to prefer any other instance.
    pub(crate) ends: bool,
    /// Others are told that it does not serve.
    pub(crate) is_withdrawn: bool,
    /// Nobody is sent there any more.
    pub left: bool,
    /// The node that has started an instance in its place, without its files.
    pub(crate) successor: Option<StoreId>,
    /// It has yet to hear whether another node has files for it.
    pub(crate) awaits_layer: bool,
    /// Whether it has been seen with files of its own.
    pub(crate) has_files: bool,
}

impl LocalInstance {
    pub fn new(service: ServiceId, definition: u64, since: BootTime) -> Self {
        let condition = Condition::default();
        Self {
            service,
            definition,
            place: None,
            pid: 0,
            condition,
            is_singleton: false,
            since,
            ends: false,
            is_withdrawn: false,
            left: false,
            successor: None,
            awaits_layer: false,
            has_files: false,
        }
    }

    /// Whether the engine has been asked to start it, or is about to be.
    pub(crate) const fn is_being_created(&self) -> bool {
        self.place.is_none() && !self.awaits_layer
    }

    pub fn is_ready(&self) -> bool {
        self.condition.is_healthy()
    }
}

/// What is known of them.
#[derive(Debug)]
pub struct StatelessState {
    /// Where each instance has an empty folder.
    pub folder: PathBuf,
    data_peers: Peers,
    incarnation: Incarnation,
    pub state: Mutex<State>,
    /// Wakes the loop.
    pub(crate) woken: Notify,
    /// The newest of this node's words that each peer has heard.
    pub told: watch::Sender<BTreeMap<StoreId, u64>>,
}

#[derive(Debug, Default)]
pub struct State {
    /// The instances here, by their own ids.
    pub own: BTreeMap<ServiceId, LocalInstance>,
    pub peer_reports: BTreeMap<StoreId, StatelessReport>,
    /// What this node last said.
    pub said: StatelessReport,
    /// Whether it is known what runs here.
    pub begun: bool,
    pub(crate) takes: bool,
    pub unable: BTreeSet<ServiceId>,
    /// The services of which this node is to run some.
    pub wanted: BTreeSet<ServiceId>,
    /// For the services of which it has an instance or a layer.
    pub(crate) shares: BTreeMap<ServiceId, OwnShare>,
    /// The services that may have a writable layer without a container here, each with the last time of a change.
    pub(crate) idle_layers: BTreeMap<ServiceId, BootTime>,
    /// When a service's layer last went to another node.
    pub(crate) handed_over: BTreeMap<ServiceId, BootTime>,
    /// Why it did not, if the last attempt failed.
    pub handover_failures: BTreeMap<ServiceId, String>,
    /// When it was last checked whether a singleton's files can move, and whether they can.
    pub(crate) departures: BTreeMap<ServiceId, (BootTime, bool)>,
    /// See [`StatelessReport::stuck_volumes`].
    pub stuck_volumes: Vec<VolumeId>,
    /// This node's claims on the leases of singletons. The map has copies.
    pub(crate) claims: BTreeMap<ServiceId, Claim>,
    /// Whether another node is to run a singleton, and needs this one to get its lease.
    pub(crate) is_lease_awaited: bool,
    layer_locks: BTreeMap<ServiceId, Arc<tokio::sync::Mutex<()>>>,
}

impl State {
    /// See [`StatelessReport::with_files`].
    pub(crate) fn with_files(&self) -> Vec<ServiceId> {
        self.own.values().filter(|own| own.has_files && !own.ends).map(|own| own.service).collect()
    }
}

/// This node's part in a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OwnShare {
    /// How many instances it is to run.
    pub(crate) own: u16,
    /// Whether another node has fewer ready instances than it is to run.
    pub(crate) is_awaited: bool,
}

impl StatelessState {
    pub fn new(state_dir: &StateDir, data_peers: Peers) -> Self {
        Self {
            folder: state_dir.folder.join("instances"),
            data_peers,
            incarnation: state_dir.db.incarnation(),
            state: Mutex::default(),
            woken: Notify::new(),
            told: watch::Sender::new(BTreeMap::new()),
        }
    }

    pub fn wake(&self) {
        self.woken.notify_one();
    }

    /// Whether this node is to run some of the service.
    pub(crate) fn wants(&self, service: ServiceId) -> bool {
        locked(&self.state).wanted.contains(&service)
    }

    pub(crate) fn share(&self, service: ServiceId) -> Option<OwnShare> {
        locked(&self.state).shares.get(&service).copied()
    }

    /// Held while one of the service's layers comes to this node or leaves it.
    pub(crate) fn layer_lock(&self, service: ServiceId) -> Arc<tokio::sync::Mutex<()>> {
        Arc::clone(locked(&self.state).layer_locks.entry(service).or_default())
    }

    /// Has other nodes ask for the service's layers before they start it.
    pub(crate) fn note_idle_layer(&self, service: ServiceId, now: BootTime) {
        locked(&self.state).idle_layers.insert(service, now);
        self.wake();
    }

    pub(crate) fn note_handover_failure(&self, service: ServiceId, why: Option<String>) {
        let failures = &mut locked(&self.state).handover_failures;
        match why {
            Some(why) => failures.insert(service, why),
            None => failures.remove(&service),
        };
    }

    /// Takes in the services that had an idle layer in a search which began at this time. Forgets what is kept about
    /// services that have nothing here.
    pub(crate) fn set_idle_layers(&self, found: &BTreeSet<ServiceId>, began: BootTime) {
        let state = &mut *locked(&self.state);
        let ending = state.own.values().filter(|own| own.ends).map(|own| own.service);
        let ending: BTreeSet<ServiceId> = ending.collect();
        let before: Vec<ServiceId> = state.idle_layers.keys().copied().collect();
        state.idle_layers.retain(|service, noted| *noted >= began || ending.contains(service));
        state.idle_layers.extend(found.iter().map(|service| (*service, began)));
        state.handed_over.retain(|service, _| state.shares.contains_key(service));
        state.handover_failures.retain(|service, _| state.shares.contains_key(service));
        state.departures.retain(|service, _| state.shares.contains_key(service));
        state.layer_locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        if !state.idle_layers.keys().eq(&before) {
            self.wake();
        }
    }

    /// What this node says, its agent having run for so long. Nothing before it knows what runs here: others would
    /// serve in place of what does.
    pub fn report(&self, up: Duration) -> Option<StatelessReport> {
        let mut state = locked(&self.state);
        if !state.begun {
            return None;
        }
        let mut runs: BTreeMap<(ServiceId, u64), Runs> = BTreeMap::new();
        // An entry without instances says that the node has one of last resort. Release 0.2 ignores it.
        let mut last_resorts = BTreeMap::new();
        for own in state.own.values() {
            let (service, definition) = (own.service, own.definition);
            let empty = Runs { service, definition, ready: 0, all: 0 };
            let serves = own.is_ready() && !own.ends;
            if !own.ends || own.is_singleton {
                let some = runs.entry((service, definition)).or_insert(empty);
                some.all = some.all.saturating_add(1);
                some.ready = some.ready.saturating_add(serves.into());
            }
            if own.condition.is_routable && !serves && !own.is_withdrawn {
                last_resorts.insert(service, empty);
            }
        }
        let number = (self.incarnation.0, state.said.number.1);
        let mut report = StatelessReport {
            number,
            up_ms: 0,
            takes: state.takes,
            unable: state.unable.iter().copied().collect(),
            idle_layers: state.idle_layers.keys().copied().collect(),
            with_files: state.with_files(),
            stuck_volumes: state.stuck_volumes.clone(),
            runs: runs.into_values().chain(last_resorts.into_values()).collect(),
        };
        if report != state.said {
            report.number.1 += 1;
            state.said = report.clone();
        }
        Some(StatelessReport { up_ms: millis(up), ..report })
    }

    /// Whether the peer has said what it runs since this start of its, if it lives.
    pub(crate) fn has_spoken(&self, peer: StoreId, start: Option<Incarnation>) -> bool {
        let state = locked(&self.state);
        let report = state.peer_reports.get(&peer);
        start.is_none_or(|start| report.is_some_and(|report| report.number.0 == start.0))
    }

    /// Keeps a peer's word if it is newer; says whether it is.
    pub(crate) fn take_in(&self, from: StoreId, report: StatelessReport, now: BootTime) -> bool {
        let report = believable(report);
        let mut state = locked(&self.state);
        let known = state.peer_reports.get(&from).map(|known| known.number);
        if known >= Some(report.number) {
            return false;
        }
        if known.is_none_or(|(start, _)| start < report.number.0) {
            let began = now.saturating_sub(Duration::from_millis(report.up_ms));
            self.data_peers.drop_older(from, began);
        }
        state.peer_reports.insert(from, report);
        true
    }

    /// Where each service is served, a place an instance. `start_of` gives the count of starts of a node that lives:
    /// what it said before its last start is past. Instances that are not healthy count only if none is.
    pub fn places(
        &self,
        start_of: impl Fn(StoreId) -> Option<Incarnation>,
    ) -> HashMap<ServiceId, Vec<Place>> {
        let state = locked(&self.state);
        let mut places: HashMap<ServiceId, Vec<Place>> = HashMap::new();
        let mut last_resorts: HashMap<ServiceId, Vec<Place>> = HashMap::new();
        for own in state.own.values().filter(|own| own.condition.is_routable && !own.left) {
            let places = if own.is_ready() { &mut places } else { &mut last_resorts };
            places.entry(own.service).or_default().extend(own.place);
        }
        for (node, report) in &state.peer_reports {
            if start_of(*node) != Some(Incarnation(report.number.0)) {
                continue;
            }
            for runs in &report.runs {
                let there = std::iter::repeat_n(Place::Remote { node: *node }, runs.ready.into());
                places.entry(runs.service).or_default().extend(there);
                if runs.all == 0 {
                    last_resorts
                        .entry(runs.service)
                        .or_default()
                        .push(Place::Remote { node: *node });
                }
            }
        }
        last_resorts.extend(places.into_iter().filter(|(_, healthy)| !healthy.is_empty()));
        last_resorts
    }

    /// The services of which an instance answers here.
    pub fn serving(&self) -> BTreeSet<ServiceId> {
        let state = locked(&self.state);
        state.own.values().filter(|own| own.is_ready()).map(|own| own.service).collect()
    }

    /// Since when all instances of the service that are to stay here have been healthy, if they are.
    pub fn healthy_since(&self, service: ServiceId) -> Option<BootTime> {
        let state = locked(&self.state);
        let staying = state.own.values().filter(|own| own.service == service && !own.ends);
        let times: Option<Vec<_>> =
            staying.map(|own| own.is_ready().then_some(own.since)).collect();
        times?.into_iter().max()
    }

    /// What this node reports for a status.
    pub fn reports(&self) -> Vec<InstanceReport> {
        let state = locked(&self.state);
        let reports = state.own.values().filter_map(|own| match own.place {
            Some(Place::Local { address, .. }) => Some(InstanceReport {
                service: own.service,
                pid: own.pid,
                address,
                epoch: Epoch::ZERO,
                ready: own.is_ready(),
                frozen: false,
                held: own.ends,
                unhealthy: own.condition.is_unhealthy(),
            }),
            _ => None,
        });
        reports.collect()
    }

    /// Takes in what runs here; the agent may just have started.
    pub fn runs(&self, running: &[Instance], now: BootTime) {
        let mut state = locked(&self.state);
        for instance in running {
            let Some(many) = instance.one_of else { continue };
            let place = Some(place_of(instance));
            let fresh = LocalInstance::new(many.service, many.definition, now);
            let own = state.own.entry(instance.service).or_insert(fresh);
            (own.place, own.pid) = (place, instance.pid);
        }
        let runs: BTreeSet<ServiceId> = running.iter().map(|instance| instance.service).collect();
        // What has just begun may not have been there when it was looked.
        let begins =
            |own: &LocalInstance| own.place.is_none() || now.saturating_since(own.since) < JUST;
        // Its id is not free until the step that stops it has ended.
        state.own.retain(|id, own| own.ends || begins(own) || runs.contains(id));
    }

    pub fn publish(&self, instance: &Instance, condition: Condition, now: BootTime) {
        let mut state = locked(&self.state);
        if let Some(own) =
            state.own.get_mut(&instance.service).filter(|own| own.pid == instance.pid)
        {
            (own.condition, own.since) = (condition, now);
        }
    }

    /// Waits until these peers, as far as they speak of instances, have heard all that this node says now, at most
    /// that long.
    pub async fn until_told(&self, peers: &[StoreId], within: Duration) {
        let Some(report) = self.report(Duration::ZERO) else { return };
        let number = report.number.1;
        let speak = {
            let state = locked(&self.state);
            let speak = peers.iter().filter(|peer| state.peer_reports.contains_key(peer));
            speak.copied().collect::<Vec<_>>()
        };
        self.wake();
        let mut told = self.told.subscribe();
        let all = told.wait_for(|told| speak.iter().all(|peer| told.get(peer) >= Some(&number)));
        if tokio::time::timeout(within, all).await.is_err() {
            tracing::debug!("not all peers have acknowledged that an instance is stopping");
        }
    }
}

/// The start tells one instance from the next at the same address.
pub(crate) fn place_of(instance: &Instance) -> Place {
    let epoch = Epoch::new(0, instance.start_ticks);
    Place::Local { address: instance.address, epoch }
}

/// No more instances than a node can run, whatever it says.
fn believable(mut report: StatelessReport) -> StatelessReport {
    let mut left = MAX_INSTANCES;
    report.runs.retain(|runs| {
        let fits = u32::from(runs.ready) <= left && runs.ready <= runs.all;
        left -= if fits { u32::from(runs.ready) } else { 0 };
        fits
    });
    report
}

/// Tells definitions apart that instances are started by: everything but the name and how many there are.
/// What its secrets are counts as a part of it.
pub fn definition(view: &MapView, service: &ServiceSpec) -> u64 {
    let mut hasher = blake3::Hasher::new();
    if !service.secrets.is_empty() {
        hasher.update(&spec_hash::revision(view, service).to_le_bytes());
    }
    add_fields(&mut hasher, service, &[NAME, INSTANCES]);
    spec_hash::add_isolation(&mut hasher, view, service);
    number_of(&hasher.finalize())
}

/// The id of an instance in one of the places that a node has for a service. The next one there has the same, so
/// that logs and folders do not pile up.
pub fn id_of(node: StoreId, service: ServiceId, place: u16) -> ServiceId {
    let all = [&node.as_bytes()[..], service.as_bytes(), &place.to_le_bytes()].concat();
    let mut id = [0; 16];
    id.copy_from_slice(&blake3::hash(&all).as_bytes()[..16]);
    ServiceId::from_bytes(id)
}

#[cfg(test)]
mod tests {
    use flocker_base::Name;
    use flocker_gossip::model::EngineKind;

    use super::*;

    #[test]
    fn a_peer_cannot_claim_more_than_a_node_can_run() {
        let runs = |service: u8, ready, all| Runs {
            service: ServiceId::from_bytes([service; 16]),
            definition: 0,
            ready,
            all,
        };
        let report = StatelessReport {
            runs: vec![
                runs(1, 3, 4),
                runs(2, u16::MAX, u16::MAX),
                runs(3, 2, 1),
                runs(4, 20_000, 20_000),
                runs(5, 7, 7),
            ],
            ..StatelessReport::default()
        };
        let kept: Vec<_> = believable(report).runs.iter().map(|runs| runs.ready).collect();
        assert_eq!(kept, [3, 7]);
    }

    #[test]
    fn another_command_is_another_definition_and_another_number_is_not() {
        let service = ServiceSpec {
            id: ServiceId::from_bytes([1; 16]),
            name: Name::new("web").expect("a name"),
            command: vec!["serve".into()],
            environment: [("A".into(), "1".into())].into(),
            volume: None,
            health_path: None,
            stop_grace: Duration::from_secs(1),
            engine: EngineKind::Process,
            instances: 1,
            member: None,
            stopped: false,
            restarts: 0,
            secrets: Vec::new(),
        };
        let (name, view) = (Name::new("shop").expect("a name"), MapView::default());
        let more = ServiceSpec { instances: 7, name, ..service.clone() };
        assert_eq!(definition(&view, &more), definition(&view, &service));
        let other = ServiceSpec { command: vec!["serve".into(), "-v".into()], ..service.clone() };
        assert_ne!(definition(&view, &other), definition(&view, &service));
    }

    #[test]
    fn each_place_of_each_node_has_an_id_of_its_own() {
        let (node, service) =
            (|n| StoreId::from_bytes([n; 16]), |n| ServiceId::from_bytes([n; 16]));
        let ids = [
            id_of(node(1), service(1), 0),
            id_of(node(1), service(1), 1),
            id_of(node(2), service(1), 0),
            id_of(node(1), service(2), 0),
        ];
        let distinct: BTreeSet<_> = ids.iter().collect();
        assert_eq!(distinct.len(), ids.len());
    }
}
