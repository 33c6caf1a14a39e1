//! The starts on this node whose exits are not recorded yet.

use std::collections::HashMap;
use std::sync::Mutex;

use flocker_base::ServiceId;
use flocker_base::sync::locked;
use flocker_gossip::map::MapView;
use flocker_gossip::model::{RestartPolicy, ServiceSpec};
use flocker_records::lifecycle::{policy, revision};
use tokio::sync::Notify;

pub(crate) mod grace;
pub mod one_off;
pub(crate) mod stops;
pub(crate) mod unsaved;
pub(crate) mod work;

/// One start of a service that may exit for good.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    pub service: ServiceId,
    pub revision: u64,
}

/// The starts on this node whose exits have yet to be judged and recorded, by the id of their instance.
#[derive(Debug, Default)]
pub struct Runs {
    all: Mutex<HashMap<ServiceId, Run>>,
    /// An instance has started, or its health has changed.
    pub changed: Notify,
    pub one_offs: one_off::Sessions,
    pub stops: stops::Stops,
    pub grace_periods: grace::GracePeriods,
    pub unsaved: unsaved::UnsavedServers,
    pub working: work::Working,
    /// How often each instance has exited by itself since it was last stopped.
    pub restarts: Mutex<HashMap<ServiceId, u32>>,
}

impl Runs {
    pub fn begin(&self, view: &MapView, instance: ServiceId, service: &ServiceSpec) {
        if policy(view, service) != RestartPolicy::Always {
            locked(&self.all)
                .insert(instance, Run { service: service.id, revision: revision(service) });
        }
    }

    pub fn of(&self, instance: ServiceId) -> Option<Run> {
        locked(&self.all).get(&instance).copied()
    }

    pub fn retain(&self, keep: impl Fn(ServiceId) -> bool) {
        locked(&self.all).retain(|instance, _| keep(*instance));
    }

    /// Whether an instance of the service is gone, and it is not known yet whether that was for good.
    pub(crate) fn is_undecided(
        &self,
        service: ServiceId,
        runs: impl Fn(ServiceId) -> bool,
    ) -> bool {
        locked(&self.all).iter().any(|(instance, run)| run.service == service && !runs(*instance))
    }
}
