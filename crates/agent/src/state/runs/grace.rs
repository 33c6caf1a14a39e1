//! The instances that may run without a lease, because they are cut off and have been asked to exit.

use std::collections::HashMap;
use std::sync::Mutex;

use flocker_base::sync::locked;
use flocker_base::{BootTime, ServiceId};
use flocker_engine::Instance;

/// When the grace period of each ends, by service and process.
#[derive(Debug, Default)]
pub struct GracePeriods(Mutex<HashMap<(ServiceId, u32), BootTime>>);

impl GracePeriods {
    /// Only for an instance that [`flocker_engine::Engine::cut_off`] has succeeded for.
    pub(crate) fn begin(&self, instance: &Instance, end: BootTime) {
        locked(&self.0).insert((instance.service, instance.pid), end);
    }

    pub(crate) fn end_of(&self, instance: &Instance) -> Option<BootTime> {
        locked(&self.0).get(&(instance.service, instance.pid)).copied()
    }

    pub(crate) fn forget(&self, instance: &Instance) {
        locked(&self.0).remove(&(instance.service, instance.pid));
    }
}
