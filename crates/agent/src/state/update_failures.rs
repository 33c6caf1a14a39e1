//! Why the updates of services have failed on this node.

use std::collections::{HashMap, HashSet};
use std::sync::Mutex;

use flocker_base::ServiceId;
use flocker_base::sync::locked;
use flocker_gossip::map::MapView;
use flocker_gossip::model::ServiceSpec;
use flocker_records::lifecycle;
use flocker_records::updates::{Failure, MAX_START_FAILURES, Pending, pending};
use tokio::sync::Notify;

/// The failures of each service's current revision on this node.
#[derive(Debug, Default)]
pub struct UpdateFailures {
    all: Mutex<HashMap<ServiceId, Failure>>,
    /// The services whose new version has last answered 503, in this or an earlier instance.
    loading: Mutex<HashSet<ServiceId>>,
    pub noted: Notify,
}

impl UpdateFailures {
    /// An instance of this definition has exited, or is not healthy.
    pub fn exited(&self, view: &MapView, service: &ServiceSpec, why: &str) {
        self.note(view, service, MAX_START_FAILURES, why);
    }

    /// An instance of this definition could not be started.
    pub(crate) fn did_not_start(&self, view: &MapView, service: &ServiceSpec, why: &str) {
        self.note(view, service, 1, why);
    }

    fn note(&self, view: &MapView, service: &ServiceSpec, weight: u32, why: &str) {
        // While a service that it depends on is being updated, that may be the cause.
        let mut needed =
            service.options().depends_on.iter().flat_map(|it| lifecycle::named(view, &it.service));
        let Some(Pending { update, .. }) = pending(view, service) else { return };
        // Not so a sibling, whose update waits for the outcome of this one.
        let siblings = flocker_records::ensembles::siblings(view, service);
        if needed
            .any(|it| pending(view, it).is_some() && siblings.iter().all(|other| other.id != it.id))
        {
            return;
        }
        let (mut all, revision) = (locked(&self.all), update.revision);
        let before = all.get(&service.id).filter(|it| it.revision == revision);
        let count = before.map_or(0, |it| it.count).saturating_add(weight);
        all.insert(service.id, Failure { revision, count, why: why.to_owned() });
        self.noted.notify_waiters();
    }

    /// Why this revision has failed, if it has. Each failure is returned once.
    pub fn take(&self, service: ServiceId, revision: u64) -> Option<String> {
        let mut all = locked(&self.all);
        all.get(&service).filter(|it| it.revision == revision && it.count >= MAX_START_FAILURES)?;
        all.remove(&service).map(|it| it.why)
    }

    pub(crate) fn set_loading(&self, service: ServiceId, is_loading: bool) {
        let mut all = locked(&self.loading);
        if is_loading {
            all.insert(service);
        } else {
            all.remove(&service);
        }
    }

    pub(crate) fn is_loading(&self, service: ServiceId) -> bool {
        locked(&self.loading).contains(&service)
    }

    pub fn forget(&self, service: ServiceId) {
        self.set_loading(service, false);
        locked(&self.all).remove(&service);
    }
}
