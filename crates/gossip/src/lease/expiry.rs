//! The voter's timers: reports the promises and reservations that have expired.

use std::collections::BTreeSet;

use flocker_base::{BootTime, VolumeId};

use super::core::LeaseCore;
use super::event::LeaseEvent;
use super::state::Volume;

impl LeaseCore {
    /// Tells of promises that ended.
    pub(crate) fn voter_timers(&mut self, now: BootTime) -> bool {
        let settled_at = self.settled_at;
        let mut ended = BTreeSet::new();
        for (store, peer) in &mut self.peers {
            if peer.watched && now >= peer.promised_until.max(settled_at) {
                peer.watched = false;
                ended.insert(*store);
            }
        }
        let volumes: Vec<_> = if ended.is_empty() {
            let due = |entry: &Volume| self.watch_deadline(entry).is_some_and(|at| now >= at);
            let is_due = |volume: &VolumeId| self.volumes.get(volume).is_some_and(due);
            self.volumes.due(now).into_iter().filter(is_due).collect()
        } else {
            self.volumes.keys().copied().collect()
        };
        let mut events = Vec::new();
        for volume in volumes {
            let Some(entry) = self.volumes.get_mut(&volume) else { continue };
            let Some(record) = &entry.record else { continue };
            let Some(holder) = record.grantee else { continue };
            let silent = LeaseEvent::HolderSilent { volume, holder, epoch: record.max_epoch };
            match record.released {
                Some(_) if entry.watched && now >= entry.successor_until => {
                    entry.watched = false;
                    events.push(LeaseEvent::HolderReleased { volume, successor: None });
                }
                None if record.confirmed && ended.contains(&holder) => {
                    entry.silent = true;
                    events.push(silent);
                }
                None if !record.confirmed
                    && entry.watched
                    && now >= entry.reserved_until.max(settled_at) =>
                {
                    entry.watched = false;
                    entry.silent = true;
                    events.push(silent);
                }
                _ => {}
            }
        }
        let ran = !ended.is_empty() || !events.is_empty();
        for event in events {
            self.out.touch(event.volume());
            self.out.emit(event);
        }
        ran
    }

    /// When a reservation, or a hold for a successor, ends.
    pub(crate) fn watch_deadline(&self, entry: &Volume) -> Option<BootTime> {
        let record = entry.record.as_ref().filter(|_| entry.watched)?;
        Some(match record.released {
            Some(_) => entry.successor_until,
            None => entry.reserved_until.max(self.settled_at),
        })
    }
}
