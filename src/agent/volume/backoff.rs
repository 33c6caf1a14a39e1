//! Exponential backoff for failed steps, and for services that exit soon after they start.

use std::collections::HashMap;
use std::time::Duration;

use flocker_base::{BootTime, ServiceId};
use flocker_gossip::model::ServiceSpec;

use crate::agent::context::Context;
use crate::engine::Exit;

/// A service that answered for so long may end without being suspected of doing so always.
const STABLE: Duration = Duration::from_secs(1);

/// The first wait after a failed step; it doubles with each further failure.
const FIRST_RETRY: Duration = Duration::from_millis(100);
/// The longest wait after a failed step.
const LONGEST_RETRY: Duration = Duration::from_secs(10);

/// How often something failed in a row, and when it is tried again.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Retry {
    failures: u32,
    pub(crate) at: BootTime,
}

impl Retry {
    /// Counts one more, and answers how long to wait.
    pub(crate) fn fail(&mut self, now: BootTime) -> Duration {
        let wait = FIRST_RETRY.saturating_mul(1 << self.failures.min(10)).min(LONGEST_RETRY);
        self.failures = self.failures.saturating_add(1);
        self.at = now + wait;
        wait
    }
}

/// How often they did so in a row.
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
        if cx.readiness.served_for(exit.service, now) >= STABLE {
            self.0.remove(&exit.service);
        } else {
            self.0.retain(|service, _| cx.map_view().service(service).is_some());
            self.0.entry(exit.service).or_default().fail(now);
        }
    }

    /// When the service may be started again. One that was changed since may at once.
    pub(crate) fn wait_until(&self, cx: &Context, service: &ServiceSpec) -> BootTime {
        let retry = self.0.get(&service.id).filter(|_| cx.is_current(service));
        retry.map_or(BootTime::ZERO, |retry| retry.at)
    }
}
