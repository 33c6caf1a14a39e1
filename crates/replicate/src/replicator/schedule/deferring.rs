//! Replicas that wait for a while, as they would after a failure: if nobody says that the wait is over, it ends by
//! itself. Pure.

use flocker_base::{BootTime, VolumeId};

use super::Schedule;

impl Schedule {
    /// Those that wait for nothing else are offered nothing until then.
    pub(super) fn defer(&mut self, volume: VolumeId, until: BootTime) {
        let Some(master) = self.masters.get_mut(&volume) else { return };
        for (store, target) in master.targets.iter_mut().filter(|(_, it)| it.retry_at.is_none()) {
            target.retry_at = Some(until);
            self.retries.insert((until, volume, *store));
        }
    }

    /// Ends the wait that was to last until then.
    pub(super) fn resume(&mut self, now: BootTime, volume: VolumeId, until: BootTime) {
        let Some(master) = self.masters.get_mut(&volume) else { return };
        for target in master.targets.values_mut() {
            target.retry_at.take_if(|at| *at == until);
        }
        self.offer(now, volume);
    }
}
