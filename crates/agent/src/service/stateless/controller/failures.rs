//! Counts the failures of instances on this node.

use std::sync::Arc;
use std::time::Duration;

use flocker_base::ServiceId;
use flocker_base::sync::locked;
use flocker_engine::Exit;
use flocker_plan::model::Decode as _;
use flocker_records::instance::limits::{self, STATELESS};
use flocker_records::lifecycle::tasks::{is_batch, is_retried};
use flocker_records::{local_data, updates};

use super::Controller;
use crate::context::error::StepError;
use crate::service::stateless::singleton;
use crate::state::crashes::Crash;
use crate::state::stateless::definition;

/// After so many failures in a row others are to run the service.
const MAX_FAILURES: u32 = 3;

impl Controller {
    pub(super) fn finished(
        &mut self,
        (service, id, result): (ServiceId, ServiceId, Result<(), StepError>),
    ) {
        if let Err(error) = result {
            tracing::warn!(%service, instance = %id, %error, "an operation on an instance failed");
            self.fail(service, &error.to_string(), true);
        }
    }

    fn fail(&mut self, service: ServiceId, why: &str, may_leave: bool) {
        let cx = &self.cx;
        if let Some(listed) = cx.map_view().service(&service) {
            cx.events.failed(cx.clock.wall(), &cx.name, &listed.spec, why);
        }
        self.count_failure(service, may_leave);
    }

    /// With `may_leave`, other nodes run the service after several failures in a row, unless its data is here.
    pub(super) fn count_failure(&mut self, service: ServiceId, may_leave: bool) {
        let (cx, now) = (Arc::clone(&self.cx), self.cx.now());
        let retry = self.failed.entry(service).or_default();
        retry.fail(now, STATELESS.backoff);
        let may_leave = may_leave && local_data::path(&cx.map_view(), service, cx.me).is_none();
        // What serves here by a former definition stays, however bad the new one is.
        let state = locked(&cx.services.stateless.state);
        let serves = state.own.values().any(|own| own.service == service && own.is_ready());
        if may_leave && retry.failures >= MAX_FAILURES && !serves {
            self.unable.insert(service, now + limits::UNABLE);
        }
    }

    pub(super) fn ended(&mut self, exit: &Exit) {
        let gone = {
            let mut state = locked(&self.cx.services.stateless.state);
            let gone = state.own.get(&exit.service).filter(|own| !own.ends && !exit.asked).copied();
            // The next instance has the same id, and may be starting already.
            if gone.is_some_and(|own| own.pid == exit.pid) {
                state.own.remove(&exit.service);
            }
            gone
        };
        let Some(own) = gone else { return };
        self.cx.services.stateless.note_idle_layer(own.service, self.cx.now());
        if singleton::is_frozen(&self.cx, own.service) {
            // The guard has ended it.
            return;
        }
        let (cx, view) = (Arc::clone(&self.cx), self.cx.map_view());
        let completes = updates::completes(&view, own.service, exit.how);
        let why = cx.health.oom_kills.explain(exit.how, cx.now());
        let current =
            view.service(&own.service).filter(|it| definition(&view, &it.spec) == own.definition);
        if let Some(service) = current.filter(|_| !completes) {
            if is_retried(&view, &service.spec) {
                self.retries.insert(exit.service, own.service);
            }
            cx.services.update_failures.exited(&view, &service.spec, &why);
            let unchanged_for = cx.now().saturating_since(own.since);
            let crash = Crash {
                at: cx.now(),
                was_ready: own.is_ready() || unchanged_for >= STATELESS.stable,
                ready_for: if own.is_ready() { unchanged_for } else { Duration::ZERO },
                why: &why,
                is_out_of_memory: cx.health.oom_kills.has_caused(exit.how, cx.now()),
            };
            // The failures of a batch's instances are no loop.
            if !is_batch(&view, &service.spec) {
                cx.health.crashes.note(&view, &service.spec, exit, crash);
            }
        }
        if completes || (own.is_ready() && cx.now().saturating_since(own.since) >= STATELESS.stable)
        {
            self.failed.remove(&own.service);
        } else {
            // As under Docker, a container that crashes is restarted where its files are.
            let is_plain = current.is_some_and(|listed| listed.spec.options().setup().plain);
            self.fail(own.service, &why, !is_plain);
        }
    }
}
