//! The controller's view of a volume's services: which one a step concerns, and their failures.

use std::sync::Arc;

use flocker_base::sync::locked;
use flocker_base::{BootTime, ServiceId, VolumeId};
use flocker_engine::{Exit, Instance};
use flocker_gossip::model::ServiceSpec;
use flocker_records::instance::limits::WITH_VOLUME;
use flocker_records::lifecycle::Phase;
use flocker_records::{ensembles, host_paths, updates};

use super::Controller;
use crate::context::Context;
use crate::context::error::StepError;
use crate::context::replicas::has_failover_candidate;
use crate::service::gate;
use crate::state::crashes::Crash;
use crate::state::gate::{Intent, Permit, Unconditional};
use crate::state::logs::Start;
use crate::state::runs::one_off::is_one_off;
use crate::volume::group::{self, Focus, Member};
use crate::volume::queue::Next;
use crate::volume::reconcile::RunningInstance;
use crate::volume::services::{has_network, network_since};

/// The service that a volume's next step concerns.
#[derive(Debug, Default)]
pub(super) struct Selected {
    pub(super) id: Option<ServiceId>,
    /// Its definition, if it is to run.
    pub(super) wanted: Option<ServiceSpec>,
    pub(super) instance: Option<RunningInstance>,
    /// Present if its instance is to stop now.
    pub(super) permit: Option<Permit>,
    /// Whether other services run with the volume too.
    pub(super) in_group: bool,
}

/// Without Docker, only another node can start the replacement, and it gets the volume only once nothing runs here.
fn can_be_replaced(cx: &Context, volume: VolumeId, service: &ServiceSpec) -> bool {
    if cx.docker.can_run(service) {
        return cx.images.suffice_for(service);
    }
    cx.instances_of(volume).iter().all(|instance| instance.service == service.id)
        && cx.map_view().volume(&volume).is_some_and(|listed| {
            has_failover_candidate(cx, &listed.spec, cx.placement(volume).as_ref())
        })
}

/// Whether the service lacks its host files here, and no replica could take over. The volume is then announced without
/// it, so that it can be moved to a node that has them.
fn awaits_move(cx: &Context, volume: VolumeId, service: &ServiceSpec) -> bool {
    let view = cx.map_view();
    host_paths::lacking(&view, service).contains_key(&cx.me)
        && view.volume(&volume).is_some_and(|listed| {
            !has_failover_candidate(cx, &listed.spec, cx.placement(volume).as_ref())
        })
}

fn stop_permit(cx: &Context, instance: &Instance, wanted: Option<&ServiceSpec>) -> Option<Permit> {
    if wanted.is_some() && cx.engine.is_docker_stopped(instance.service) {
        return None;
    }
    let Some(service) = wanted.filter(|service| has_network(cx, service, instance)) else {
        return Some(Permit::always(Unconditional::Unwanted));
    };
    // An outdated one runs on until its replacement can start, its dependencies are met, and it has the turn.
    if cx.is_current(service)
        || !can_be_replaced(cx, instance.volume, service)
        || !cx.is_active(service)
    {
        None
    } else if ensembles::has_siblings(service) {
        locked(&cx.services.turns.granted)
            .get(&(service.id, instance.pid))
            .map(|grant| grant.permit.clone())
    } else {
        gate::permit(cx, Intent::Restart, instance.volume, |id| id == service.id)
            .inspect_err(|obstacle| gate::note_wait(cx, service, obstacle))
            .ok()
    }
}

fn observed(cx: &Context, instance: &Instance, current: bool) -> RunningInstance {
    // The volume does not wait for a stopped container.
    let ready = cx.services.readiness.has(instance.service, instance.epoch)
        || cx.engine.is_docker_stopped(instance.service);
    RunningInstance { epoch: instance.epoch, ready, current }
}

impl Controller {
    pub(super) fn select(&mut self, volume: VolumeId) -> Selected {
        let cx = Arc::clone(&self.cx);
        let (services, instances) = (cx.services_of(volume), cx.instances_of(volume));
        // A one-off container concerns the controller only once it has lost its lease.
        let removed = instances
            .iter()
            .filter(|it| !is_one_off(it.service) || cx.holds(volume) != Some(it.epoch))
            .map(|it| it.service)
            .filter(|id| services.iter().all(|it| it.id != *id));
        let mut all: Vec<Selected> =
            removed.map(|id| Selected { id: Some(id), ..Selected::default() }).collect();
        for service in services {
            let runs = instances.iter().any(|it| it.service == service.id);
            // In this order: an exit is in the map before it counts as decided.
            let is_wanted = !service.stopped
                && !cx.services.runs.is_undecided(service.id, |_| runs)
                && network_since(&cx, &service).is_some()
                && (runs || !awaits_move(&cx, volume, &service))
                && match cx.phase(&service) {
                    Phase::Active => true,
                    Phase::Waiting(_) | Phase::Stopped => runs,
                    Phase::Exited(_) => false,
                };
            if is_wanted || runs {
                all.push(Selected {
                    id: Some(service.id),
                    wanted: is_wanted.then_some(service),
                    ..Selected::default()
                });
            }
        }
        let in_group = all.len() > 1;
        for it in &mut all {
            let instance = instances.iter().find(|instance| Some(instance.service) == it.id);
            it.in_group = in_group;
            it.permit = instance.and_then(|own| stop_permit(&cx, own, it.wanted.as_ref()));
            it.instance = instance.map(|instance| observed(&cx, instance, it.permit.is_none()));
        }
        // A stop that was given up leaves an instance withdrawn.
        for instance in instances.iter().filter(|_| !cx.volumes.locks.is_paused(volume)) {
            if cx.services.readiness.resume(instance.service) {
                self.monitors.restart(&cx, instance);
            }
        }
        // A node that has taken over and can start nothing tries all the same: its failures make it give up.
        let has_taken_over = cx.placement(volume).is_some_and(|it| it.holder != cx.me);
        let has_image =
            |it: &Selected| it.wanted.as_ref().is_some_and(|it| cx.images.suffice_for(it));
        let must_try = has_taken_over && instances.is_empty() && !all.iter().any(has_image);
        let member = |it: &Selected| {
            let can_start = |it: &&ServiceSpec| {
                if cx.docker.can_run(it) {
                    must_try || cx.images.suffice_for(it)
                } else {
                    instances.is_empty()
                }
            };
            let start_at = it.wanted.as_ref().filter(can_start).map(|it| self.start_at(it));
            Member { is_wanted: it.wanted.is_some(), instance: it.instance, start_at }
        };
        match group::focus(&all.iter().map(member).collect::<Vec<_>>(), cx.holds(volume), cx.now())
        {
            Focus::On(index) => all.swap_remove(index),
            Focus::Nobody(until) => {
                self.queue.looked(volume, until.map_or(Next::Event, Next::At));
                Selected::default()
            }
        }
    }

    /// When a service that has crashed, or whose step has failed in a group, may be started again.
    pub(super) fn start_at(&self, service: &ServiceSpec) -> BootTime {
        let failed = self.member_retries.get(&service.id).map(|retry| retry.at);
        self.crashes.wait_until(&self.cx, service).max(failed.unwrap_or_default())
    }

    /// A failed start in a group delays only that service.
    pub(super) fn member_started(&mut self, service: ServiceId, outcome: Result<(), StepError>) {
        let view = self.cx.map_view();
        self.member_retries
            .retain(|id, _| view.service(id).is_some() && (outcome.is_err() || *id != service));
        if let Err(error) = outcome {
            let wait = self
                .member_retries
                .entry(service)
                .or_default()
                .fail(self.cx.now(), WITH_VOLUME.backoff);
            tracing::warn!(%service, %error, again_in = ?wait, "a service did not start");
            self.failed(service, &error.to_string());
        }
    }

    pub(super) fn exited(&mut self, exit: &Exit) {
        self.cx.services.readiness.forget(exit.service);
        self.queue.concern(exit.volume);
        if !exit.asked && !updates::completes(&self.cx.map_view(), exit.service, exit.how) {
            self.crashes.note(&self.cx, exit);
            let why = self.cx.health.oom_kills.explain(exit.how, self.cx.now());
            self.failed(exit.service, &why);
            let (cx, view) = (&self.cx, self.cx.map_view());
            // The guard ends what has lost its lease.
            let service =
                view.service(&exit.service).filter(|_| cx.holds(exit.volume) == Some(exit.epoch));
            if let Some(service) = service.filter(|it| cx.is_current(&it.spec)) {
                cx.services.update_failures.exited(&view, &service.spec, &why);
                let ready_for = cx.services.readiness.served_for(exit.service, cx.now());
                if ready_for.is_zero() {
                    cx.health.logs.note(exit.service, Start::Failed);
                }
                let crash = Crash {
                    at: cx.now(),
                    was_ready: !ready_for.is_zero(),
                    ready_for,
                    why: &why,
                    is_out_of_memory: cx.health.oom_kills.has_caused(exit.how, cx.now()),
                };
                cx.health.crashes.note(&view, &service.spec, exit, crash);
            }
        }
        tracing::info!(
            service = %exit.service,
            how = %exit.how,
            asked = exit.asked,
            "a service exited"
        );
    }

    /// Keeps why a service does not run as it should.
    pub(super) fn failed(&self, service: ServiceId, why: &str) {
        let cx = &self.cx;
        if let Some(listed) = cx.map_view().service(&service).filter(|it| !it.spec.stopped) {
            cx.events.failed(cx.clock.wall(), &cx.name, &listed.spec, why);
            cx.services.readiness.failed(service);
        }
    }
}
