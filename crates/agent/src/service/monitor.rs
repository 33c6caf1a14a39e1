//! Probes each running instance, and carries out what its [`Life`] decides. Both controllers use this.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use flocker_base::{BootTime, ServiceId};
use flocker_engine::{CheckState, EngineError, Instance};
use flocker_gossip::model::ServiceSpec;
use flocker_plan::model::Decode as _;
use flocker_records::instance::{Command, Condition, Event, Hold, Life, Terms, Unready, limits};
use flocker_records::trials::{Stage, undecided};
use flocker_records::{lifecycle, updates};
use flocker_tasks::SpawnBoxed as _;
use tokio::task::{AbortHandle, JoinSet};

use super::database_log::automatic;
use super::startup::Start;
use super::stateless::singleton;
use super::work::Observer;
use crate::context::{Context, trials};
use crate::network::probes::reaches_out;
use crate::state;
use crate::state::trials::Request;

/// A task for each instance, by its id, its process and its start.
#[derive(Default)]
pub(crate) struct Monitors {
    running: HashMap<(ServiceId, u32, BootTime), AbortHandle>,
    tasks: JoinSet<()>,
}

impl Monitors {
    /// Monitors these instances, and no others.
    pub(crate) fn sync(&mut self, cx: &Arc<Context>, instances: &[Instance]) {
        let present: HashSet<_> = instances.iter().map(key).collect();
        self.running.extract_if(|key, _| !present.contains(key)).for_each(|(_, task)| task.abort());
        while self.tasks.try_join_next().is_some() {}
        for instance in instances {
            if !self.running.contains_key(&key(instance)) {
                self.restart(cx, instance);
            }
        }
    }

    /// Monitors an instance as if it had just been found.
    pub(crate) fn restart(&mut self, cx: &Arc<Context>, instance: &Instance) {
        let task = self.tasks.spawn_boxed(run(Arc::clone(cx), instance.clone()));
        self.running.insert(key(instance), task).inspect(AbortHandle::abort);
        cx.services.runs.changed.notify_one();
    }
}

const fn key(instance: &Instance) -> (ServiceId, u32, BootTime) {
    (instance.service, instance.pid, instance.started)
}

/// A container that was stopped through Docker is not probed: another may have its address.
async fn run(cx: Arc<Context>, instance: Instance) {
    let mut stops = cx.engine.docker_stops();
    let is_stopped = async { stops.wait_for(|all| all.contains(&instance.service)).await.is_ok() };
    let start = Start::new(&cx, &instance);
    let ports = start.hold_ports();
    tokio::select! {
        biased;
        true = is_stopped => publish(&cx, &instance, Condition::default()),
        () = follow(Arc::clone(&cx), instance.clone(), &start) => {}
        () = start.watch(ports) => {}
    }
}

async fn follow(cx: Arc<Context>, instance: Instance, start: &Start<'_>) {
    let id = instance.one_of.map_or(instance.service, |one_of| one_of.service);
    let mut life = Life::new(cx.now(), cx.engine.has_been_ready(instance.service));
    let mut passes = cx.local_changes();
    let is_new_server = Box::pin(automatic::is_new_server(&cx, &instance)).await;
    let mut has_listened = false;
    let mut was_loading = false;
    let mut observer = Observer::new(&cx, id, &instance);
    loop {
        passes.mark_seen();
        let Some(service) = cx.map_view().service(&id).cloned() else {
            // The map may be behind.
            cx.map_changes().wait_for(|| cx.map_view().service(&id).map(drop)).await;
            continue;
        };
        let mut terms = terms(&cx, &service.spec, &instance, life);
        if is_new_server {
            // The name of a derived image does not tell.
            terms.limits = limits::DATABASE;
        }
        let is_container = service.spec.engine.container().is_some();
        // An open port shows little, and some servers ban a client that only connects.
        let is_probed = terms.hold == Hold::Path || (!is_container && instance.one_of.is_some());
        let is_settled = life.condition.is_healthy() && terms.monitor.is_none();
        let event = if is_suspended(&cx, &instance) {
            Event::Suspended
        } else if is_settled
            && !is_probed
            && cx.engine.check(instance.service) == CheckState::Passing
        {
            Event::Ready
        } else {
            let Some(event) = probe(&cx, &instance, &terms, life).await else { return };
            let listens =
                matches!(event, Event::Ready | Event::Unready(Unready { listens: true, .. }));
            if listens && !std::mem::replace(&mut has_listened, true) {
                let has_opened = instance.address.port() != 0 && !life.condition.is_routable;
                Box::pin(automatic::before_first_client(&cx, &instance, has_opened)).await;
                start.until_usable(instance.address.port()).await;
            }
            if is_suspended(&cx, &instance) { Event::Suspended } else { event }
        };
        // A new version may be converting its data while it answers 503. Until that ends, it has proven nothing.
        let is_on_trial =
            event == Event::Ready && life.condition.is_healthy() && terms.monitor.is_some();
        let is_loading = is_on_trial && start.is_loading();
        if is_on_trial && std::mem::replace(&mut was_loading, is_loading) != is_loading {
            cx.services.update_failures.set_loading(id, is_loading);
            trials::note(&cx, &service.spec, |trial| trial.was_ready = !is_loading);
        }
        let judged = if is_loading { Event::Suspended } else { event.clone() };
        for command in life.step(cx.now(), &terms, judged) {
            execute(&cx, &service.spec, &instance, command);
        }
        if life.condition.is_routable {
            start.routable.cancel();
        }
        if life.condition.is_healthy() && terms.monitor.is_some() {
            Box::pin(note_outgoing(&cx, &service.spec)).await;
        }
        let observed =
            Box::pin(observer.follow(&mut life, &terms, || is_suspended(&cx, &instance)));
        if let Some(command) = observed.await {
            execute(&cx, &service.spec, &instance, command);
        }
        let pause = match event {
            Event::Suspended => {
                passes.changed().await;
                continue;
            }
            // The probe has waited already.
            Event::Unready(_) => continue,
            Event::Ready if !is_settled => limits::UPDATE_PROBE_INTERVAL,
            Event::Ready if is_probed || !terms.may_take.is_zero() => terms.limits.probe_interval,
            Event::Ready => limits::IDLE_INTERVAL,
        };
        tokio::time::sleep(pause).await;
    }
}

/// A ready version that connects to others may fetch work from them, as from a queue. They count as its clients.
async fn note_outgoing(cx: &Context, service: &ServiceSpec) {
    let is_closed =
        undecided(&cx.map_view(), service).is_some_and(|trial| trial.stage == Stage::Closed);
    if is_closed && reaches_out(cx, service.id).await {
        cx.services.trials.request(Request::Admit(service.id));
    }
}

fn is_suspended(cx: &Context, instance: &Instance) -> bool {
    let volume = instance.volume;
    if let Some(one_of) = instance.one_of {
        return singleton::is_frozen(cx, one_of.service);
    }
    cx.holds(volume) != Some(instance.epoch)
        || cx.volumes.locks.is_paused(volume)
        || cx.lease(volume).and_then(|lease| lease.held).is_none_or(|held| held.frozen)
}

/// Whether the instance runs this definition.
pub fn is_current(cx: &Context, service: &ServiceSpec, instance: &Instance) -> bool {
    match instance.one_of {
        Some(one_of) => one_of.definition == state::stateless::definition(&cx.map_view(), service),
        None => service.volume_id() == Some(instance.volume) && cx.is_current(service),
    }
}

fn terms(cx: &Context, service: &ServiceSpec, instance: &Instance, life: Life) -> Terms {
    let view = cx.map_view();
    let pending = updates::pending(&view, service).filter(|_| is_current(cx, service, instance));
    let is_proven = || {
        let healthy = lifecycle::progress(&view, service.id).healthy;
        healthy
            .is_some_and(|revision| pending.is_some() || revision == lifecycle::revision(service))
    };
    let is_settled = life.condition.is_healthy() && pending.is_none();
    let is_member = !is_settled && service.options().ensemble().is_some();
    Terms {
        limits: lifecycle::limits_of(service, instance.one_of.is_none()),
        hold: match service.health_path {
            Some(_) => Hold::Path,
            None if !is_settled && !is_member && is_proven() => Hold::Check,
            None => Hold::Port,
        },
        may_take: instance.may_take,
        monitor: pending.map(|pending| pending.policy.monitor),
        port_is_optional: !is_settled && lifecycle::listen_within(&view, service).is_some(),
        // A member's check also fails when its peers do.
        may_restart: !is_member
            && !service.options().job
            && !lifecycle::tasks::runs_once(&view, service)
            && cx.docker.can_run(service),
    }
}

/// Waits until the instance is ready, for one probe's time. `None` if it has exited.
async fn probe(cx: &Context, instance: &Instance, terms: &Terms, life: Life) -> Option<Event> {
    let id = instance.service;
    let is_urgent = !life.condition.is_routable && terms.hold != Hold::Path;
    let timeout = if is_urgent { limits::START_PROBE_TIMEOUT } else { terms.limits.probe_timeout };
    let why = match cx.engine.ready(id, timeout).await {
        Ok(()) => return Some(Event::Ready),
        Err(EngineError::NotHere { .. } | EngineError::Ended { .. }) => return None,
        Err(EngineError::NotReady { reason, .. }) => reason,
        Err(error) => {
            tokio::time::sleep(timeout).await;
            error.to_string()
        }
    };
    let check = cx.engine.check(id);
    let listens = life.condition.is_routable
        || instance.address.port() == 0
        || cx.engine.listens(id).await == Some(true);
    let may_be_worker = terms.port_is_optional && check == CheckState::Passing;
    let cpu = if may_be_worker && (instance.one_of.is_none() || terms.monitor.is_some()) {
        cx.engine.stats(id).await.ok().map(|stats| stats.cpu)
    } else {
        None
    };
    Some(Event::Unready(Unready { why, check, listens, cpu }))
}

pub fn execute(cx: &Context, service: &ServiceSpec, instance: &Instance, command: Command) {
    match command {
        Command::Report(_) | Command::ReportSlow if service.stopped || service.options().job => {}
        Command::ReportSlow => cx.events.slow_start(cx.clock.wall(), &cx.name, service),
        Command::Report(why) => cx.events.failed(cx.clock.wall(), &cx.name, service, &why),
        // A secret may have changed during the probe, which begins another update.
        Command::PassUpdate | Command::FailUpdate(_) if !is_current(cx, service, instance) => {}
        Command::PassUpdate => crate::service::updates::pass(cx, service),
        Command::FailUpdate(why) => {
            cx.services.update_failures.exited(&cx.map_view(), service, &why);
        }
        Command::Publish(condition) => {
            if condition.is_healthy() {
                cx.events.resolve_failures(service.id);
                // An open port is not enough: a server may listen while it converts its data.
                // Nor does a restart prove a version that has exited while it answered 503.
                let has_loaded = !cx.services.update_failures.is_loading(service.id);
                trials::note(cx, service, |trial| trial.was_ready |= has_loaded);
            }
            publish(cx, instance, condition);
        }
    }
}

fn publish(cx: &Context, instance: &Instance, condition: Condition) {
    let now = cx.now();
    if instance.one_of.is_some() {
        cx.services.stateless.publish(instance, condition, now);
        cx.services.stateless.wake();
    } else {
        cx.services.readiness.publish(instance, condition, now);
        cx.wake.for_volume(instance.volume);
    }
    cx.network.wake();
    cx.services.runs.changed.notify_one();
}
