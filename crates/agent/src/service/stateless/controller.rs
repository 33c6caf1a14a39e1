//! The reconcile loop of stateless services. It starts nothing until it has heard from the other
//! nodes, or it would run every instance itself.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use flocker_base::sync::locked;
use flocker_base::{BootTime, ServiceId, StoreId};
use flocker_gossip::map::MapView;
use flocker_gossip::map::view::Listed;
use flocker_gossip::membership::Liveness;
use flocker_gossip::model::{FailureAction, ServiceSpec};
use flocker_plan::model::Decode as _;
use flocker_proxy::Place;
use flocker_records::instance::limits::{self, STATELESS};
use flocker_records::instance::{Health, Retry};
use flocker_records::lifecycle::{self, Phase};
use flocker_records::{isolation, spec_hash, updates};
use flocker_tasks::SpawnBoxed as _;
use flocker_tasks::supervisor::Supervisor;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

mod batches;
mod failures;
mod layers;
mod leases;
mod reports;

use super::executor;
use super::layout::{self, Layout};
use super::reconcile::{self, Act, Pace};
use super::singleton::{self, is_singleton};
use crate::context::error::StepError;
use crate::context::{Context, colocation};
use crate::rpc::StatelessReport;
use crate::service::monitor::Monitors;
use crate::service::tasks;
use crate::state;
use crate::state::runs::one_off;
use crate::state::stateless::LocalInstance;
use leases::{Homes, SingletonLeases};

/// The longest time between two looks while there is something to look after.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The same while there is nothing.
const REST: Duration = Duration::from_secs(30);
/// For so long a node that has just come may still have to say what it runs.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Instances that are started at the same time.
const MAX_STEPS: usize = 16;

/// Starts the loop.
pub(crate) fn spawn(supervisor: &Supervisor, cx: &Arc<Context>) {
    let cx = Arc::clone(cx);
    supervisor.spawn("instances", move |stop| run(Arc::clone(&cx), stop));
}

struct Controller {
    cx: Arc<Context>,
    steps: JoinSet<(ServiceId, ServiceId, Result<(), StepError>)>,
    telling: JoinSet<(StoreId, u64, Option<StatelessReport>)>,
    asked: BTreeSet<StoreId>,
    monitors: Monitors,
    leases: SingletonLeases,
    /// Failures of services, and of peers to answer.
    failed: HashMap<ServiceId, Retry>,
    silent: HashMap<StoreId, Retry>,
    /// The exited instances of retried services. The next attempt has the same id, and so its files and its failures.
    retries: BTreeMap<ServiceId, ServiceId>,
    /// Since when an image is missing, and until when others are to run the service.
    lacking: HashMap<ServiceId, BootTime>,
    unable: HashMap<ServiceId, BootTime>,
    /// The nodes that take instances, and what follows for each service.
    layout: Layout,
    targets: HashMap<ServiceId, Target>,
    shown: HashMap<ServiceId, Vec<Place>>,
}

/// A service's definition, and how many instances each node is to run.
type Share = (u64, Arc<BTreeMap<StoreId, u16>>);

/// How often each node is to run a service, as long as nodes and service are the same.
struct Target {
    of: Arc<Listed<ServiceSpec>>,
    /// What its secrets are.
    secrets: u64,
    is_isolated: bool,
    definition: u64,
    counts: Arc<BTreeMap<StoreId, u16>>,
}

async fn run(cx: Arc<Context>, stop: CancellationToken) -> anyhow::Result<()> {
    let (mut map, mut members) = (cx.map.watch(), cx.members.clone());
    let mut exits = cx.engine.exits();
    let mut state = Controller {
        cx: Arc::clone(&cx),
        steps: JoinSet::new(),
        telling: JoinSet::new(),
        asked: BTreeSet::new(),
        monitors: Monitors::default(),
        leases: SingletonLeases::new(&cx),
        failed: HashMap::new(),
        silent: HashMap::new(),
        retries: BTreeMap::new(),
        lacking: HashMap::new(),
        unable: HashMap::new(),
        layout: Layout::default(),
        targets: HashMap::new(),
        shown: HashMap::new(),
    };
    // What an earlier run of this loop had begun is found again among what runs.
    locked(&cx.services.stateless.state).own.clear();
    loop {
        while let Ok(exit) = exits.try_recv() {
            state.ended(&exit);
        }
        let pause = state.look().await;
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = cx.services.stateless.woken.notified() => {}
            changed = map.changed() => changed?,
            changed = members.changed() => changed.context("the membership service has stopped")?,
            Some(done) = state.steps.join_next() => state.finished(done?),
            Some(told) = state.telling.join_next() => state.told(told?),
            Some(done) = state.leases.tasks.join_next() => state.leases.finished(done?),
            Ok(exit) = exits.recv() => state.ended(&exit),
            () = tokio::time::sleep(pause) => {}
        }
    }
}

impl Controller {
    /// Looks, and starts what is to be done. Answers when to look again.
    async fn look(&mut self) -> Duration {
        let (cx, now) = (Arc::clone(&self.cx), self.cx.now());
        let mut running = cx.engine.instances().await;
        running.retain(|i| i.one_of.is_some() && !one_off::is_one_off(i.service));
        cx.services.stateless.runs(&running, now);
        self.monitors.sync(&cx, &running);
        let view = cx.map_view();
        let many = view.services().filter(|s| s.spec.volume.is_none()).cloned().collect::<Vec<_>>();
        let settled = self.place(&view);
        self.targets.retain(|id, _| view.service(id).is_some());
        self.retries.retain(|_, id| view.service(id).is_some_and(|it| it.spec.instances > 1));
        let homes = settled.then(|| self.homes(&view, &many));
        self.leases.look(&view, homes.as_ref());
        let own = self.own();
        let mut wanted = BTreeSet::new();
        let mut shares = BTreeMap::new();
        for service in &many {
            let fallback = lifecycle::fallback(&view, &service.spec);
            let spec = fallback.as_ref().unwrap_or(&service.spec);
            let phase = lifecycle::phase(&view, spec);
            if service.spec.stopped || matches!(phase, Phase::Exited(_)) {
                let left = own.get(&service.spec.id).filter(|_| settled);
                left.into_iter().flatten().for_each(|(id, _)| self.stop(service.spec.id, *id));
                if settled {
                    shares.extend(self.look_after_idle(service).map(|it| (spec.id, it)));
                }
                continue;
            }
            let (definition, counts) = self.target(service);
            let definition =
                fallback.as_ref().map_or(definition, |it| state::stateless::definition(&view, it));
            let target = (definition, counts);
            if target.1.contains_key(&cx.me) {
                wanted.insert(service.spec.id);
            }
            let here = own.get(&service.spec.id).map_or(&[][..], Vec::as_slice);
            self.act(spec, &target, here, settled && phase == Phase::Active);
            // Before all nodes have spoken, this one seems to be alone.
            if settled {
                shares.extend(self.own_share(spec.id, &target, here).map(|it| (spec.id, it)));
            }
        }
        let is_gone = |id: &ServiceId| view.service(id).is_none_or(|it| it.spec.volume.is_some());
        for (service, left) in own.iter().filter(|(id, _)| settled && is_gone(id)) {
            left.iter().for_each(|(id, _)| self.stop(*service, *id));
        }
        {
            let mut state = locked(&cx.services.stateless.state);
            state.wanted = wanted;
            state.shares = shares;
            state.unable = self.unable.keys().copied().collect();
            state.begun = true;
        }
        self.tell(&view);
        let places = cx.services.stateless.places(|store| cx.incarnation_of(store));
        if places != self.shown {
            self.shown = places;
            cx.refresh_routes();
        }
        let at_rest = many.is_empty() && own.is_empty() && settled && self.silent.is_empty();
        if at_rest { REST } else { LOOK_EVERY }
    }

    /// Finds out which nodes take instances. Says whether all that live have said what they run, or had the time.
    fn place(&mut self, view: &MapView) -> bool {
        let (cx, now) = (&self.cx, self.cx.now());
        self.unable.retain(|_, until| now < *until);
        let witness = view.node(&cx.me).is_some_and(|node| node.spec.witness);
        let leaves = cx.shutting_down.load(Ordering::Relaxed) || cx.removed.is_set();
        {
            let mut state = locked(&cx.services.stateless.state);
            state.takes = !witness && !leaves;
            state.unable = self.unable.keys().copied().collect();
        }
        let members = cx.members.borrow().clone();
        let reported = layout::nodes(cx);
        let heard: BTreeSet<StoreId> = reported.iter().map(|node| node.store).collect();
        let all_spoke = members.nodes.iter().all(|(store, member)| {
            heard.contains(store)
                || member.liveness != Liveness::Live
                || now.saturating_since(member.since) >= REPORT_TIMEOUT
        });
        let layout = Layout::new(cx, view, colocation::all(cx), &reported);
        if layout != self.layout {
            self.targets.clear();
        }
        self.layout = layout;
        let mut nodes = view.nodes().filter(|node| !node.spec.removed).map(|node| node.spec.store);
        let has_others = view.nodes().count() > 1;
        let began = now.saturating_since(cx.node.started) >= REPORT_TIMEOUT;
        all_spoke && (began || (has_others && nodes.all(|node| heard.contains(&node))))
    }

    /// The definition of a service, and how many instances each node is to run.
    fn target(&mut self, service: &Arc<Listed<ServiceSpec>>) -> Share {
        let spec = &service.spec;
        let view = self.cx.map_view();
        let secrets = spec_hash::revision(&view, spec);
        let is_isolated = isolation::of(&view, spec).network;
        let known = self.targets.get(&spec.id);
        let is_same = |it: &&Target| {
            Arc::ptr_eq(&it.of, service) && it.secrets == secrets && it.is_isolated == is_isolated
        };
        if let Some(known) = known.filter(is_same) {
            return (known.definition, Arc::clone(&known.counts));
        }
        let counts = Arc::new(match self.layout.waits_on(spec.id) {
            Some(node) => [(node, 1)].into(),
            None => self.layout.shares(&view, spec),
        });
        let definition = state::stateless::definition(&view, spec);
        if self.targets.get(&spec.id).is_some_and(|known| known.definition != definition) {
            // That the former one failed says nothing of this one.
            self.unable.remove(&spec.id);
            self.failed.remove(&spec.id);
        }
        let (of, shared) = (Arc::clone(service), Arc::clone(&counts));
        let target = Target { of, secrets, is_isolated, definition, counts: shared };
        self.targets.insert(spec.id, target);
        (definition, counts)
    }

    /// A stopped singleton has a home too, so that its lease stays with nodes that live.
    fn homes(&mut self, view: &MapView, services: &[Arc<Listed<ServiceSpec>>]) -> Homes {
        let mut homes = Homes::new();
        for service in services.iter().filter(|it| singleton::needs_lease(view, it.spec.id)) {
            let id = service.spec.id;
            if self.cx.leases.is_condemned() {
                self.unable.insert(id, self.cx.now() + limits::UNABLE);
            }
            homes.extend(self.target(service).1.keys().next().map(|node| (id, *node)));
        }
        homes
    }

    /// The instances here that are not ending, by service.
    fn own(&self) -> HashMap<ServiceId, Vec<(ServiceId, LocalInstance)>> {
        let mut all: HashMap<ServiceId, Vec<(ServiceId, LocalInstance)>> = HashMap::new();
        let state = locked(&self.cx.services.stateless.state);
        for (id, own) in state.own.iter().filter(|(_, own)| !own.ends) {
            all.entry(own.service).or_default().push((*id, *own));
        }
        all
    }

    /// Starts and stops what is due of one service.
    fn act(
        &mut self,
        spec: &ServiceSpec,
        (definition, counts): &Share,
        here: &[(ServiceId, LocalInstance)],
        settled: bool,
    ) {
        let (cx, now) = (Arc::clone(&self.cx), self.cx.now());
        let is_upgraded = !tasks::is_restarted_until_upgraded(&cx, spec);
        if settled && is_upgraded && lifecycle::tasks::is_batch(&cx.map_view(), spec) {
            return self.act_on_batch(spec, *definition, counts, here);
        }
        // Before the shares: an exit is in the map before it counts as decided.
        let is_undecided = self.is_undecided(spec.id);
        let remaining = self.remaining_shares(spec, *definition, counts, here.len());
        let counts = remaining.as_ref().unwrap_or(&**counts);
        if !settled || (here.is_empty() && !counts.contains_key(&cx.me)) {
            return;
        }
        let lasts = |own: &LocalInstance| {
            own.is_ready()
                && own.definition == *definition
                && now.saturating_since(own.since) >= STATELESS.stable
        };
        if here.iter().any(|(_, own)| lasts(own)) {
            self.unable.remove(&spec.id);
            self.failed.remove(&spec.id);
        }
        if !counts.is_empty() && !counts.contains_key(&cx.me) && is_singleton(&cx.map_view(), spec)
        {
            // Its successor on another node waits for this.
            if self.may_leave(spec) {
                here.iter().for_each(|(id, _)| self.stop(spec.id, *id));
            }
            return;
        }
        let mut own: Vec<reconcile::Own> = here
            .iter()
            .map(|(id, own)| reconcile::Own {
                id: *id,
                current: own.definition == *definition,
                ready: own.is_ready(),
                hopeless: own.condition.health == Health::Expired,
            })
            .collect();
        let others = self.others(spec.id, *definition, counts);
        let runs = |store| others.get(&store).copied().unwrap_or_default();
        while self.has_room() {
            let next = reconcile::next(cx.me, counts, runs, &own);
            match next.and_then(|act| reconcile::paced(act, self.pace(spec), (cx.me, counts), &own))
            {
                None => return,
                // Stop-first waits until the successor can start.
                Some(Act::Stop(_)) if next == Some(Act::Start) && !self.can_start(spec) => return,
                Some(Act::Stop(id)) => {
                    if own.iter().any(|it| it.id == id && it.hopeless) {
                        self.count_failure(spec.id, !spec.options().setup().plain);
                    }
                    own.retain(|it| it.id != id);
                    self.stop(spec.id, id);
                    // A singleton that is still being created stops later, and its successor waits for that.
                    if locked(&cx.services.stateless.state).own.get(&id).is_some_and(|it| !it.ends)
                    {
                        return;
                    }
                }
                Some(Act::Start) if is_undecided => return,
                Some(Act::Start) => {
                    let Some(id) = self.start(spec, *definition, counts, None) else { return };
                    own.push(reconcile::Own { id, current: true, ready: false, hopeless: false });
                }
            }
        }
    }

    /// An instance that finishes its requests may take minutes, and delays no other.
    fn has_room(&self) -> bool {
        let state = &self.cx.services.stateless.state;
        let ending = || locked(state).own.values().filter(|own| own.ends).count();
        self.steps.len() < MAX_STEPS || self.steps.len() < MAX_STEPS + ending()
    }

    fn pace(&self, spec: &ServiceSpec) -> Pace {
        let view = self.cx.map_view();
        let action = updates::pending(&view, spec).map(|it| it.policy.failure_action);
        let state = locked(&self.cx.services.stateless.state);
        // A restart passes the container's files on, so the old instance has to exit first.
        let restarted = ServiceSpec { restarts: spec.restarts.wrapping_sub(1), ..spec.clone() };
        let restarted = state::stateless::definition(&view, &restarted);
        let is_restart = spec.options().setup().plain
            && state.own.values().any(|own| {
                own.service == spec.id
                    && (own.definition == restarted || own.condition.health == Health::Expired)
            });
        Pace {
            on_trial: action.is_some_and(|it| it != FailureAction::Continue),
            stop_first: is_restart || updates::policy(&view, spec.id).stop_first,
            is_ending: state.own.values().any(|it| it.service == spec.id && it.ends),
        }
    }

    /// What other nodes run of a service, by their word.
    fn others(
        &self,
        service: ServiceId,
        definition: u64,
        counts: &BTreeMap<StoreId, u16>,
    ) -> BTreeMap<StoreId, reconcile::Runs> {
        let state = locked(&self.cx.services.stateless.state);
        let of = |store: &StoreId| {
            let mut all = reconcile::Runs::default();
            let runs = state.peer_reports.get(store).into_iter().flat_map(|report| &report.runs);
            for runs in runs.filter(|runs| runs.service == service) {
                all.all = all.all.saturating_add(runs.all);
                all.ready = all.ready.saturating_add(runs.ready);
                if runs.definition == definition {
                    all.current = all.current.saturating_add(runs.ready);
                } else {
                    all.old = all.old.saturating_add(runs.all);
                }
            }
            all
        };
        counts.keys().map(|store| (*store, of(store))).collect()
    }

    fn is_undecided(&self, service: ServiceId) -> bool {
        let services = &self.cx.services;
        let here: Vec<ServiceId> = locked(&services.stateless.state).own.keys().copied().collect();
        services.runs.is_undecided(service, |id| here.contains(&id))
    }

    fn can_start(&self, spec: &ServiceSpec) -> bool {
        self.cx.docker.can_run(spec)
            && self.cx.images.suffice_for(spec)
            && !tasks::may_run_elsewhere(&self.cx, spec)
            && singleton::may_start(&self.cx, spec)
    }

    /// Starts an instance, if that can be now. A batch's instance has the place of its `number`.
    fn start(
        &mut self,
        spec: &ServiceSpec,
        definition: u64,
        counts: &BTreeMap<StoreId, u16>,
        number: Option<u16>,
    ) -> Option<ServiceId> {
        let (cx, now) = (&self.cx, self.cx.now());
        if self.failed.get(&spec.id).is_some_and(|retry| now < retry.at) {
            return None;
        }
        // In this order: an exit is in the map before it counts as decided.
        if self.is_undecided(spec.id) || !cx.is_active(spec) {
            return None;
        }
        if !cx.images.suffice_for(spec) {
            let since = *self.lacking.entry(spec.id).or_insert(now);
            if now.saturating_since(since) >= limits::IMAGE {
                self.lacking.remove(&spec.id);
                // Who looks for images says why.
                self.count_failure(spec.id, true);
            }
            return None;
        }
        self.lacking.remove(&spec.id);
        if !self.can_start(spec) {
            return None;
        }
        if !self.failed.contains_key(&spec.id) {
            // This is no retry, and whatever has delayed it is over.
            cx.events.resolve_failures(spec.id);
        }
        let ended = batches::ended_retries(cx, spec);
        let id = {
            let mut state = locked(&cx.services.stateless.state);
            let places = number.map_or(0..=u16::MAX, |number| number..=number);
            let ids = places.map(|place| state::stateless::id_of(cx.me, spec.id, place));
            let retries =
                self.retries.iter().filter(|(_, service)| **service == spec.id && number.is_none());
            let id = retries.map(|(id, _)| *id).chain(ids).find(|id| {
                !state.own.contains_key(id) && ended.iter().all(|run| run.instance != *id)
            })?;
            self.retries.remove(&id);
            let planned = LocalInstance::new(spec.id, definition, now);
            state.own.insert(id, LocalInstance { awaits_layer: true, ..planned });
            id
        };
        let mut donors = self.donors(spec, counts);
        // Only a drain moves an instance of a batch, or the files of one that has ended.
        donors.retain(|(node, _)| {
            (number.is_none() && ended.iter().all(|run| run.node != *node))
                || batches::is_drained(cx, *node)
        });
        let (cx, spec) = (Arc::clone(cx), spec.clone());
        self.steps.spawn_boxed(async move {
            (spec.id, id, layers::start_with_layer(&cx, id, &spec, &donors).await)
        });
        Some(id)
    }

    /// Stops an instance in good order.
    fn stop(&mut self, service: ServiceId, id: ServiceId) {
        let view = self.cx.map_view();
        if let Some(own) = locked(&self.cx.services.stateless.state).own.get_mut(&id) {
            own.is_singleton =
                view.service(&service).is_some_and(|listed| is_singleton(&view, &listed.spec));
            if own.is_singleton && own.is_being_created() {
                // It could not be stopped yet, and would outlast its lease.
                return;
            }
            own.ends = true;
        }
        let cx = Arc::clone(&self.cx);
        cx.services.stateless.note_idle_layer(service, cx.now());
        self.steps.spawn_boxed(async move { (service, id, executor::stop(&cx, id).await) });
    }
}
