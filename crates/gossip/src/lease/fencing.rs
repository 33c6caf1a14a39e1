//! The lowest epoch whose snapshots a replica accepts: the highest that was won, or that this
//! node's grants could still let a candidate win. An election that failed fences no master.

use flocker_base::{Epoch, StoreId, VolumeId};

use super::core::LeaseCore;
use super::event::Alarm;
use super::record::VoterRecord;
use super::state::Volume;

impl LeaseCore {
    /// The epoch below which no master's snapshots are taken here.
    #[must_use]
    pub fn floor(&self, volume: VolumeId) -> Epoch {
        self.volumes.get(&volume).map_or(Epoch::ZERO, |entry| entry.floor(self.me))
    }

    pub(crate) fn on_seen(&mut self, volume: VolumeId, epoch: Epoch) {
        let entry = self.volumes.entry(volume);
        let known = entry.highest();
        if !epoch.is_within_reach_of(known) {
            self.out.alarm(Alarm::EpochJump { volume, epoch, known });
            return;
        }
        if epoch > entry.won {
            entry.won = epoch;
            self.out.touch(volume);
        }
        if epoch > entry.seen {
            entry.seen = epoch;
            self.doubt(volume, epoch);
        }
    }

    /// This node has what a master replicates under this epoch from now on. A later one that was granted in
    /// vain is nobody's any more: it was granted to one who had all that this voter knew of then, and must
    /// not be won by that grant with less than it knows of now.
    pub(crate) fn on_followed(&mut self, volume: VolumeId, epoch: Epoch) {
        self.on_seen(volume, epoch);
        let in_vain = self.volumes.get(&volume).filter(|entry| entry.granted_in_vain(self.me));
        let record = in_vain.and_then(|entry| entry.record.as_ref());
        if let Some(record) = record.filter(|r| r.max_epoch > epoch && r.grantee.is_some()) {
            let record = VoterRecord { grantee: None, ..record.clone() };
            self.write_record(volume, record);
        }
    }
}

impl Volume {
    /// The epoch below which no master's snapshots are taken here: the highest that was won, or may be by
    /// what this voter granted. One that was claimed in vain keeps nobody out.
    pub(crate) fn floor(&self, me: StoreId) -> Epoch {
        let in_vain = self.granted_in_vain(me);
        let voted = self.record.as_ref().map_or(Epoch::ZERO, |record| {
            let config = record.config.version.epoch;
            match in_vain {
                false => record.max_epoch.max(config),
                // Of a promotion by force the voters came with the grant: that they are known, and that more was
                // claimed among them, does not say that it was won. A snapshot of it does.
                true if config.generation > 0 && config.counter == 1 => {
                    let mut snapshots = [self.copy, record.hint].into_iter().flatten();
                    if snapshots.any(|stamp| stamp.head.epoch >= config) {
                        config
                    } else {
                        Epoch::ZERO
                    }
                }
                true => config,
            }
        });
        let held = self.holder.as_ref().map_or(Epoch::ZERO, |h| h.epoch.max(h.closed));
        let mapped = self.facts.as_ref().map_or(Epoch::ZERO, |facts| facts.config.version.epoch);
        self.won.max(voted).max(held).max(mapped)
    }

    /// Whether what was granted last was not confirmed in the time that it was kept for its candidate.
    pub(crate) fn granted_in_vain(&self, me: StoreId) -> bool {
        self.record.as_ref().is_some_and(|record| {
            let open = !record.confirmed && record.released.is_none() && !record.has_left(me);
            record.grantee.is_none() || open && self.silent
        })
    }
}
