//! The reconcile loop. For each volume in the work queue it observes the state, asks
//! [`super::reconcile`] for the next step and runs it. Each volume runs one step at a time;
//! different volumes run concurrently.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use flocker_base::sync::locked;
use flocker_base::{BootTime, Epoch, ServiceId, VolumeId};
use flocker_gossip::lease::LeaseEvent;
use flocker_gossip::model::{Placement, VolumeSpec};
use flocker_placement::repair::Repair;
use flocker_records::ensembles::votes_alone;
use flocker_records::instance::Retry;
use flocker_records::singletons;
use flocker_replicate::Duty;
use flocker_tasks::SpawnBoxed as _;
use futures_util::FutureExt as _;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

mod outcomes;
mod selection;
mod sync;

use super::backoff::Crashes;
use super::failover::foreseen;
use super::hooks::HookState;
use super::observe::observe;
use super::queue::{Next, WorkQueue};
use super::reconcile::{Lease, ObservedState, Released, Step, Tries, next_step};
use super::repair::{self, RepairPlanner};
use super::triggers::Triggers;
use super::{deposed, election_events, executor, lost_copy, presence, services, sole_voter};
use crate::context::error::StepError;
use crate::context::takeover::abstains;
use crate::context::{Context, barrier};
use crate::service::monitor::Monitors;
use crate::state::locks::StepGuard;

/// The longest time between two passes when nothing wakes the loop.
const PASS_EVERY: Duration = Duration::from_millis(250);
/// The longest that members wait for news of their replacement after the agent has started.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

/// What the outcome of a step counts for.
#[derive(Clone, Copy, Debug)]
enum Purpose {
    Other,
    /// Making the volume usable under this epoch.
    Leading(Epoch),
    /// Starting one service of a group.
    Member(ServiceId, Epoch),
}

/// Is told of each lease that changes. Returns whether the lease is not that of a volume, and has been dealt with.
pub type OtherLease = Box<dyn Fn(VolumeId) -> bool + Send + Sync>;

/// The loop's own state.
struct Controller {
    cx: Arc<Context>,
    steps: JoinSet<(StepGuard, Purpose, Result<(), StepError>)>,
    monitors: Monitors,
    member_retries: HashMap<ServiceId, Retry>,
    retries: HashMap<VolumeId, Retry>,
    crashes: Crashes,
    repairs: RepairPlanner,
    hook_state: Arc<HookState>,
    other_lease: OtherLease,
    /// How often, and under which epoch, a copy could not be made writable.
    unwritable: HashMap<VolumeId, (Epoch, u32)>,
    /// When a copy that could not be discarded is looked at again.
    kept: HashMap<VolumeId, BootTime>,
    /// Under which epoch a service was made ready that may have to be taken over.
    foreseen: HashMap<VolumeId, Epoch>,
    /// When the services that run without a lease stop waiting for it.
    frozen_until: HashMap<VolumeId, BootTime>,
    queue: WorkQueue,
    triggers: Triggers,
    /// What this node owes the replicas, with the services that have to be frozen for it.
    duties: BTreeMap<VolumeId, (Duty, Vec<ServiceId>)>,
}

/// Runs the loop until told to stop. Steps under way are then abandoned: each is safe to repeat.
pub async fn run(
    cx: Arc<Context>,
    replace_after: Duration,
    hook_state: Arc<HookState>,
    events: &mut mpsc::Receiver<LeaseEvent>,
    other_lease: OtherLease,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let mut state = Controller {
        cx,
        steps: JoinSet::new(),
        monitors: Monitors::default(),
        member_retries: HashMap::new(),
        retries: HashMap::new(),
        crashes: Crashes::default(),
        repairs: RepairPlanner::new(replace_after),
        hook_state,
        other_lease,
        unwritable: HashMap::new(),
        kept: HashMap::new(),
        foreseen: HashMap::new(),
        frozen_until: HashMap::new(),
        queue: WorkQueue::default(),
        triggers: Triggers::default(),
        duties: BTreeMap::new(),
    };
    let (wake, leases) = (Arc::clone(&state.cx.wake), state.cx.leases.clone());
    // What an earlier run of this loop owed is found again.
    state.cx.replicator.set_duties(Vec::new());
    // A copy that has gone back must get no snapshot, which would hide that.
    if stop.run_until_cancelled(presence::check_masters(&state.cx)).await.is_none() {
        return Ok(());
    }
    presence::publish(&state.cx).await;
    let mut map = state.cx.map.watch();
    let mut exits = state.cx.engine.exits();
    let mut catching_up = catch_up(Arc::clone(&state.cx)).boxed().fuse();
    loop {
        state.look().await;
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            () = &mut catching_up => {
                state.cx.volumes.masters.has_caught_up.store(true, Relaxed);
                state.queue.concern_all();
            }
            () = wake.woken() => {}
            () = leases.changed() => {}
            () = tokio::time::sleep(PASS_EVERY) => {}
            changed = map.changed() => changed?,
            Some(event) = events.recv() => state.hear(&event),
            Some(done) = state.steps.join_next() => state.finished(done?),
            exit = exits.recv() => exit.iter().for_each(|exit| state.exited(exit)),
        }
        while let Ok(event) = events.try_recv() {
            state.hear(&event);
        }
        while let Some(done) = state.steps.try_join_next() {
            state.finished(done?);
        }
    }
}

/// Brings the map up to date, if this node has a member.
async fn catch_up(cx: Arc<Context>) {
    if cx.volumes.promoted.volumes().into_iter().any(|volume| cx.may_be_replaced(volume)) {
        let _in_time = tokio::time::timeout(CATCH_UP_TIMEOUT, barrier::catch_up(&cx)).await;
    }
}

impl Controller {
    fn hear(&mut self, event: &LeaseEvent) {
        if matches!(event, LeaseEvent::Renewed { .. }) || (self.other_lease)(event.volume()) {
            return;
        }
        tracing::info!(?event, "lease");
        if singletons::is_lease(event.volume()) {
            return self.cx.services.stateless.wake();
        }
        self.queue.concern(event.volume());
        election_events::lease_event(&self.cx, event);
        self.cx.elections().hear(event, |store| self.cx.name_of(store));
    }

    /// Looks at the volumes that are due and starts what is to be done.
    async fn look(&mut self) {
        self.cx.refresh_instances().await;
        self.monitors.sync(&self.cx, &locked(&self.cx.services.instances));
        if self.cx.removed.is_set() {
            return self.wind_down();
        }
        let other_map = self.triggers.look(&self.cx, &mut self.queue);
        if self.repairs.look(&self.cx) {
            self.queue.concern_all();
        }
        let view = self.cx.map_view();
        let due = self.queue.due(self.cx.now());
        let mut owes = false;
        for volume in due.volumes {
            let Some(listed) = view.volume(&volume) else {
                owes |= self.duties.remove(&volume).is_some();
                self.frozen_until.remove(&volume);
                continue;
            };
            let spec = &listed.spec;
            self.tell_leases(spec);
            self.learn_master(volume);
            owes |= self.owe(spec);
            self.time_freeze(volume);
            // What is under way concerns it when it ends.
            if !self.cx.volumes.locks.has_step(volume) {
                let next = self.start_step(spec);
                self.queue.looked(volume, next);
                self.await_end(volume);
            }
        }
        self.kill_strays(|volume| view.volume(&volume).is_some());
        if owes {
            let duties = self.duties.values().map(|(duty, _)| duty.clone());
            self.cx.replicator.set_duties(duties.collect());
        }
        if due.concerned || other_map {
            self.cx.refresh_routes();
        }
        self.cx.reconciled.send_modify(|n| *n = n.wrapping_add(1));
    }

    /// Limits the time for which a volume's services wait for its lease.
    fn time_freeze(&mut self, volume: VolumeId) {
        // A member is never frozen, because its lease has no end.
        let is_frozen = self.cx.holds(volume).is_none()
            && self.cx.instance_of(volume).is_some()
            && !votes_alone(&self.cx.map_view(), volume);
        if !is_frozen {
            self.frozen_until.remove(&volume);
        } else if let Entry::Vacant(entry) = self.frozen_until.entry(volume) {
            let limit = entry.insert(self.cx.now() + deposed::MAX_WAIT_FOR_LEASE);
            self.queue.looked(volume, Next::At(*limit));
        }
    }

    /// Nobody tells that a late lease has run out: the volume is looked at then.
    fn await_end(&mut self, volume: VolumeId) {
        let held = self.cx.lease(volume).and_then(|lease| lease.held);
        let now = self.cx.now();
        if let Some(held) = held.filter(|held| held.frozen && now < held.until) {
            self.queue.looked(volume, Next::At(held.until));
        }
    }

    /// Starts the next step, if there is one. Answers when to look again.
    fn start_step(&mut self, spec: &VolumeSpec) -> Next {
        let cx = Arc::clone(&self.cx);
        let placement = cx.placement(spec.id);
        let selected = self.select(spec.id);
        let service = (selected.wanted.as_ref(), selected.instance);
        let tries = self.tries(spec.id);
        let lease = cx.lease(spec.id);
        let observed = observe(&cx, spec, placement.as_ref(), service, lease.as_ref(), tries);
        if let Some(next) = self.step_aside(&observed) {
            return next;
        }
        self.prepare_takeover(spec.id, foreseen(&observed));
        let is_member = votes_alone(&cx.map_view(), spec.id);
        let step = if is_member { sole_voter::next_step(&observed) } else { next_step(&observed) };
        let fetch = cx.elections().of(spec.id).behind;
        let crashed = selected.wanted.as_ref().map_or(BootTime::ZERO, |it| self.start_at(it));
        match step {
            Step::Wait(until) => return Next::At(until),
            // Its monitor wakes the loop.
            Step::AwaitReady => {}
            // It was stopped for that.
            Step::Start { .. } if self.cx.shutting_down.load(Relaxed) => return Next::Event,
            Step::Start { .. } if cx.may_be_replaced(spec.id) => return Next::Event,
            Step::Start { .. } if cx.now() < crashed => return Next::At(crashed),
            Step::Rest => {
                // A campaign that lacks a fresher copy goes on once it is fetched.
                if let (Lease::Campaigning, Some((_, from))) = (observed.lease, fetch) {
                    let id = spec.id;
                    self.spawn(
                        spec.id,
                        move |cx| async move { executor::fetch(&cx, id, from).await },
                    );
                    return Next::Event;
                }
                if observed.lease == Lease::Campaigning || observed.in_hand {
                    return Next::Soon;
                }
                return self.rest(spec, placement.as_ref(), tries);
            }
            Step::Campaign { rank, reason } => {
                tracing::info!(volume = %spec.id, rank, ?reason, "campaigning");
                election_events::campaign(&cx, spec, rank, reason);
                let known = placement.as_ref().map(|it| it.epoch).max(observed.others_epoch);
                let handed_over = known.filter(|_| observed.released == Released::ToMe);
                cx.elections().campaigned(spec.id, handed_over);
                cx.leases.campaign(spec.id, rank, format!("{reason:?}"));
                // What comes of it concerns the volume sooner.
                return Next::At(cx.now() + PASS_EVERY);
            }
            Step::StandDown => {
                cx.leases.stand_down(spec.id);
                return Next::At(cx.now() + PASS_EVERY);
            }
            step => {
                if matches!(step, Step::GiveUp { .. }) {
                    cx.health.abstentions.begin(spec.id, cx.now());
                }
                let purpose = match (step, observed.lease, selected.id) {
                    (Step::Start { epoch }, _, Some(id)) if selected.in_group => {
                        Purpose::Member(id, epoch)
                    }
                    (
                        Step::Promote { .. } | Step::KeepTail { .. } | Step::Start { .. },
                        Lease::Held { epoch },
                        _,
                    ) => Purpose::Leading(epoch),
                    _ => Purpose::Other,
                };
                let spec = spec.clone();
                self.spawn_for(spec.id, purpose, move |cx| async move {
                    executor::run(&cx, &spec, step, selected.id, selected.permit).await
                });
            }
        }
        Next::Event
    }

    /// Starts what a master does about its lost copy, if it has one.
    fn step_aside(&mut self, observed: &ObservedState<'_>) -> Option<Next> {
        let (presence, spec) = (&self.cx.volumes.presence, observed.spec);
        presence.loss(spec.id)?;
        let is_mounted = self.cx.docker_volumes.has_mounted(spec.id);
        let action = lost_copy::next_action(observed, presence.is_accepted(spec.id), is_mounted)?;
        if action == lost_copy::Action::Wait {
            return Some(Next::At(observed.now + PASS_EVERY));
        }
        let spec = spec.clone();
        self.spawn(spec.id, move |cx| async move { lost_copy::run(&cx, &spec, action).await });
        Some(Next::Event)
    }

    /// Prepares the volume's services once for the epoch under which this node expects to take it over.
    fn prepare_takeover(&mut self, volume: VolumeId, expected: Option<Epoch>) {
        match expected {
            Some(epoch) if self.foreseen.insert(volume, epoch) != Some(epoch) => {
                // The engine goes on with it by itself.
                drop(services::prepare(&self.cx, volume, epoch).now_or_never());
            }
            Some(_) => {}
            None => drop(self.foreseen.remove(&volume)),
        }
    }

    fn tries(&self, volume: VolumeId) -> Tries {
        let retry = self.retries.get(&volume).copied().unwrap_or_default();
        let held = self.cx.holds(volume);
        let failed = self.unwritable.get(&volume).filter(|(epoch, _)| Some(*epoch) == held);
        let presence = &self.cx.volumes.presence;
        let is_lost = presence.loss(volume).is_some() && !presence.is_accepted(volume);
        Tries {
            retry_at: retry.at,
            discard_at: self.kept.get(&volume).copied().unwrap_or_default(),
            failures: failed.map_or(0, |(_, failures)| *failures),
            unable: is_lost || abstains(&self.cx, volume, !self.triggers.has_room()),
            disk_dead: self.cx.health.is_disk_dead(),
            frozen_until: self.frozen_until.get(&volume).copied(),
        }
    }

    /// Nothing is to be done for the volume itself. Brings where it is nearer to where it is wanted, if this
    /// node leads it.
    fn rest(&mut self, spec: &VolumeSpec, placement: Option<&Placement>, tries: Tries) -> Next {
        let now = self.cx.now();
        if now < tries.retry_at {
            return Next::At(tries.retry_at);
        }
        let Some((epoch, change)) = self.repairs.due(&self.cx, spec, placement) else {
            let until = self.kept.get(&spec.id).copied().into_iter();
            let until = until.chain(self.cx.health.abstentions.until(spec.id, now));
            let until = until.chain(self.repairs.due_at(spec.id));
            return until.filter(|at| now < *at).min().map_or(Next::Event, Next::At);
        };
        if matches!(change, Repair::Replicas(_)) && self.cx.volumes.locks.is_locked(spec.id) {
            // It may be about to go to a node that has no other reason to hold a copy.
            return Next::Soon;
        }
        let spec = spec.clone();
        self.spawn(
            spec.id,
            move |cx| async move { repair::apply(&cx, &spec, epoch, change).await },
        );
        Next::Event
    }

    fn spawn<F, Fut>(&mut self, volume: VolumeId, work: F)
    where
        F: FnOnce(Arc<Context>) -> Fut,
        Fut: Future<Output = Result<(), StepError>> + Send + 'static,
    {
        self.spawn_for(volume, Purpose::Other, work);
    }

    fn spawn_for<F, Fut>(&mut self, volume: VolumeId, purpose: Purpose, work: F)
    where
        F: FnOnce(Arc<Context>) -> Fut,
        Fut: Future<Output = Result<(), StepError>> + Send + 'static,
    {
        let Some(step) = self.cx.volumes.locks.begin_step(volume) else {
            // Someone took it for themselves just now. The loop is woken for it when they end.
            return;
        };
        let work = work(Arc::clone(&self.cx));
        self.steps.spawn_boxed(async move { (step, purpose, work.await) });
    }

    /// This node was removed from the cluster: it asks for nothing, sends nothing, and nothing runs
    /// here but what is being stopped in good order. What is on the disk stays as it is.
    fn wind_down(&mut self) {
        let view = self.cx.map_view();
        for volume in view.volumes() {
            self.cx.leases.stand_down(volume.spec.id);
        }
        let paused: BTreeSet<VolumeId> = locked(&self.cx.services.instances)
            .iter()
            .map(|i| i.volume)
            .filter(|volume| self.cx.volumes.locks.is_paused(*volume))
            .collect();
        self.kill_strays(|volume| paused.contains(&volume));
        self.cx.replicator.set_duties(Vec::new());
        self.cx.refresh_routes();
        self.cx.reconciled.send_modify(|n| *n = n.wrapping_add(1));
    }

    /// A service whose volume the map no longer has must not run.
    fn kill_strays(&mut self, is_known: impl Fn(VolumeId) -> bool) {
        let strays: Vec<_> = locked(&self.cx.services.instances)
            .iter()
            .filter(|i| !is_known(i.volume))
            .map(|i| (i.volume, i.service))
            .collect();
        for (volume, service) in strays {
            self.spawn(volume, move |cx| async move { services::kill(&cx, service).await });
        }
    }
}
