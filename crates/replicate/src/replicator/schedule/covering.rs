//! Volumes whose writes reach their replicas without snapshots for a while, as a database's shipped log. A cover that is
//! not renewed ends by itself, and the volume is then due as if it had had none. Pure.

use flocker_base::{BootTime, VolumeId};

use super::Schedule;
use super::master::Stage;

impl Schedule {
    pub(super) fn cover(&mut self, volume: VolumeId, complete_at: BootTime, until: BootTime) {
        let Some(master) = self.masters.get_mut(&volume) else { return };
        master.covered_until = until;
        if master.complete_at() < Some(complete_at) {
            master.confirm(complete_at);
        }
        for target in master.targets.values_mut() {
            target.covered_at = target.covered_at.max(Some(complete_at));
        }
        master.judge();
        self.changed.insert(volume);
        if master.is_postponed && matches!(master.stage, Stage::Rests(_)) {
            self.postpone(volume, until);
        }
        self.plan_early(volume);
    }

    /// Has a volume that is due rest until its cover ends.
    pub(super) fn postpone(&mut self, volume: VolumeId, until: BootTime) {
        self.rest(volume, until);
        if let Some(master) = self.masters.get_mut(&volume) {
            master.is_postponed = true;
        }
    }
}
