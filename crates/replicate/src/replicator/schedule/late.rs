//! Looks and snapshots that take longer than their volume's interval: a replica may hold the newest snapshot
//! and lack all that was written since. Pure.

use std::time::Duration;

use flocker_base::{BootTime, VolumeId};

use super::Schedule;

/// After this long, a query is checked for the volumes that it holds up.
const SLOW_QUERY: Duration = Duration::from_secs(1);

impl Schedule {
    /// From now on it is being found out whether there is more than the volume's newest snapshot. An attempt
    /// that failed before this one counts as well.
    pub(super) fn becomes_unsure(&mut self, now: BootTime, volume: VolumeId) {
        let Some(master) = self.masters.get_mut(&volume) else { return };
        let since = *master.unsure_since.get_or_insert(now);
        self.unsure.insert((since + master.interval, volume));
    }

    /// The newest snapshot was all that there was.
    pub(super) fn is_sure(&mut self, volume: VolumeId) {
        let Some(master) = self.masters.get_mut(&volume) else { return };
        master.unsure_since = None;
        if master.late_since.take().is_some() {
            self.changed.insert(volume);
        }
    }

    /// Tells of those that take too long by now. What ends in time is told to nobody.
    pub(super) fn find_late(&mut self, now: BootTime) {
        // Only one query runs at a time, so one that hangs also holds up the volumes that wait for it.
        if self.looking.as_ref().is_some_and(|(began, _)| now >= *began + SLOW_QUERY) {
            let due = self.resting.iter().take_while(|(due, _)| *due <= now).copied();
            let is_sure =
                |id: &VolumeId| self.masters.get(id).is_some_and(|it| it.unsure_since.is_none());
            for (due, volume) in due.filter(|(_, id)| is_sure(id)).collect::<Vec<_>>() {
                self.becomes_unsure(due, volume);
            }
        }
        while let Some((_, volume)) = self.unsure.first().copied().filter(|it| it.0 <= now) {
            self.unsure.pop_first();
            let Some(master) = self.masters.get_mut(&volume) else { continue };
            let late = master.unsure_since.filter(|since| *since + master.interval <= now);
            if late.is_some() && master.late_since != late {
                master.late_since = late;
                self.changed.insert(volume);
            }
        }
    }
}
