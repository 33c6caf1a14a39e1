//! Exponential backoff for services that exit soon after they start.

use std::collections::HashMap;

use flocker_base::{BootTime, ServiceId};
use flocker_engine::Exit;
use flocker_gossip::model::ServiceSpec;
use flocker_records::instance::Retry;
use flocker_records::instance::limits::WITH_VOLUME;

use crate::context::Context;

/// Each service's early exits in a row.
#[derive(Debug, Default)]
pub(crate) struct Crashes(HashMap<ServiceId, Retry>);

impl Crashes {
    /// Takes note of an end that nobody asked for.
    pub(crate) fn note(&mut self, cx: &Context, exit: &Exit) {
        if cx.holds(exit.volume) != Some(exit.epoch) {
            // The guard ends what has no lease any more.
            return;
        }
        let now = cx.now();
        if cx.services.readiness.served_for(exit.service, now) >= WITH_VOLUME.stable {
            self.0.remove(&exit.service);
        } else {
            self.0.retain(|service, _| cx.map_view().service(service).is_some());
            self.0.entry(exit.service).or_default().fail(now, WITH_VOLUME.backoff);
        }
    }

    /// When the service may be started again. One that was changed since may at once.
    pub(crate) fn wait_until(&self, cx: &Context, service: &ServiceSpec) -> BootTime {
        let retry = self.0.get(&service.id).filter(|_| cx.is_current(service));
        retry.map_or(BootTime::ZERO, |retry| retry.at)
    }
}
