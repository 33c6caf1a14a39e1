//! What a master knows of one chain of a database's log, and whether that may stand in for a snapshot. Pure.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use flocker_base::{BootTime, Epoch, Head, StoreId};

use crate::model::{Guid, SnapshotInfo};
use crate::wal::{Base, MAX_BASES};

/// The log stands in only while every replica is this current, and at least [`BUSY_BYTES`] were written in this time.
/// Snapshots of a quieter database are cheap, and give it a finer history.
const RECENT: Duration = Duration::from_secs(3);
const BUSY_BYTES: u64 = 64 << 10;
/// The longest time between two snapshots.
const MAX_AGE: Duration = Duration::from_secs(60);
/// The most log between two snapshots. A failover copies and replays it.
const MAX_BYTES: u64 = 256 << 20;

/// Where a chain stood when a snapshot began.
#[derive(Clone, Copy, Debug)]
pub(super) struct Mark {
    chain: Guid,
    position: u64,
    at: BootTime,
}

/// Every replica has all writes up to `complete_at`, and no snapshot is needed before `until`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::replicator) struct Cover {
    pub(in crate::replicator) complete_at: BootTime,
    pub(super) until: BootTime,
}

#[derive(Debug)]
pub(super) struct Ledger {
    pub(super) chain: Guid,
    epoch: Epoch,
    /// How far the log has been read.
    end: u64,
    /// Oldest first.
    bases: VecDeque<(Head, Guid, Mark)>,
    /// When each recent shipment was read, and its start.
    recent: VecDeque<(BootTime, u64)>,
    /// For each replica, a time whose writes it can all recover.
    recovers: BTreeMap<StoreId, BootTime>,
}

impl Ledger {
    pub(super) const fn new(chain: Guid, epoch: Epoch, end: u64) -> Self {
        Self {
            chain,
            epoch,
            end,
            bases: VecDeque::new(),
            recent: VecDeque::new(),
            recovers: BTreeMap::new(),
        }
    }

    pub(super) const fn mark(&self, now: BootTime) -> Mark {
        Mark { chain: self.chain, position: self.end, at: now }
    }

    /// A snapshot is a base if this chain had begun before it did.
    pub(super) fn snapshotted(&mut self, began: Mark, snapshot: &SnapshotInfo) {
        if began.chain == self.chain && snapshot.head.epoch == self.epoch {
            self.bases.push_back((snapshot.head, snapshot.guid, began));
        }
        if self.bases.len() > MAX_BASES {
            self.bases.pop_front();
        }
    }

    pub(super) fn bases(&self) -> Vec<Base> {
        let base = |(_, snapshot, began): &(Head, Guid, Mark)| Base {
            snapshot: *snapshot,
            position: began.position,
        };
        self.bases.iter().map(base).collect()
    }

    /// Whether log has been shipped that the newest base may lack.
    pub(super) fn is_ahead_of_base(&self) -> bool {
        self.bases.back().is_some_and(|(.., began)| began.position < self.end)
    }

    /// Notes a shipment. Returns the first snapshot that is sure to have it, given the newest one and how many are
    /// being taken.
    pub(super) fn shipped(&mut self, now: BootTime, end: u64, newest: Head, taking: u64) -> Head {
        self.recent.retain(|(at, _)| now < *at + RECENT);
        self.recent.push_back((now, self.end));
        self.end = end;
        let newest = self.bases.back().map_or(newest, |(head, ..)| newest.max(*head));
        Head::new(self.epoch, newest.seq.0 + taking + 1)
    }

    pub(super) fn acknowledged(&mut self, chain: Guid, replica: StoreId, complete_at: BootTime) {
        if chain == self.chain {
            self.recovers.insert(replica, complete_at);
        }
    }

    /// What the log does for the volume, if all these replicas have it.
    pub(super) fn cover(&self, replicas: &[StoreId], max_deferral: Duration) -> Option<Cover> {
        let (.., base) = self.bases.back()?;
        let (_, busy_from) = self.recent.front()?;
        let times = replicas.iter().map(|replica| self.recovers.get(replica).copied());
        // `None` is the least.
        let complete_at = times.min()??;
        let stands_in = self.end - busy_from >= BUSY_BYTES && self.end - base.position < MAX_BYTES;
        let until = (complete_at + RECENT).min(base.at + MAX_AGE.min(max_deferral));
        Some(Cover { complete_at, until: if stands_in { until } else { BootTime::ZERO } })
    }
}

#[cfg(test)]
mod tests {
    use flocker_base::{VolumeId, WallTime};

    use super::*;

    const CHAIN: Guid = [1; 16];
    const EPOCH: Epoch = Epoch::new(0, 1);
    const A: StoreId = StoreId::from_bytes([1; 16]);
    const B: StoreId = StoreId::from_bytes([2; 16]);

    fn at(seconds: u64) -> BootTime {
        BootTime::from_millis(seconds * 1000)
    }

    fn snapshot(epoch: Epoch, seq: u8) -> SnapshotInfo {
        SnapshotInfo {
            volume: VolumeId::from_bytes([1; 16]),
            head: Head::new(epoch, seq.into()),
            guid: [seq; 16],
            parent: None,
            taken_at: WallTime::default(),
            bytes: 0,
            files: 0,
        }
    }

    #[test]
    fn the_log_stands_in_only_while_it_is_busy_short_and_on_every_replica() {
        // A snapshot began at 0 s, and so many bytes were shipped at a later second.
        for (case, bytes, shipped, replicas, max_deferral, until) in [
            ("busy", BUSY_BYTES, 50, &[A][..], 60, Some(53)),
            ("quiet", BUSY_BYTES - 1, 50, &[A], 60, Some(0)),
            ("a replica lacks it", BUSY_BYTES, 50, &[A, B], 60, None),
            ("no replica", BUSY_BYTES, 50, &[], 60, None),
            ("nearly a minute old", BUSY_BYTES, 59, &[A], 600, Some(60)),
            ("near the lag limit", BUSY_BYTES, 9, &[A], 10, Some(10)),
            ("no deferral", BUSY_BYTES, 9, &[A], 0, Some(0)),
            ("too much to replay", MAX_BYTES, 5, &[A], 60, Some(0)),
        ] {
            let mut ledger = Ledger::new(CHAIN, EPOCH, 100);
            ledger.snapshotted(ledger.mark(at(0)), &snapshot(EPOCH, 1));
            ledger.shipped(at(shipped), 100 + bytes, Head::NONE, 0);
            ledger.acknowledged(CHAIN, A, at(shipped));
            ledger.acknowledged([2; 16], B, at(shipped));
            let expected = until.map(|until| Cover { complete_at: at(shipped), until: at(until) });
            assert_eq!(
                ledger.cover(replicas, Duration::from_secs(max_deferral)),
                expected,
                "{case}"
            );
        }
    }

    #[test]
    fn the_slowest_replica_and_the_recent_log_decide() {
        let mut ledger = Ledger::new(CHAIN, EPOCH, 0);
        ledger.snapshotted(ledger.mark(at(0)), &snapshot(EPOCH, 1));
        ledger.shipped(at(3), BUSY_BYTES, Head::NONE, 0);
        ledger.acknowledged(CHAIN, A, at(1));
        ledger.acknowledged(CHAIN, B, at(3));
        let cover = |ledger: &Ledger| ledger.cover(&[A, B], MAX_AGE);
        assert_eq!(cover(&ledger), Some(Cover { complete_at: at(1), until: at(4) }));
        ledger.shipped(at(6), BUSY_BYTES + 100, Head::NONE, 0);
        assert_eq!(cover(&ledger), Some(Cover { complete_at: at(1), until: at(0) }));
    }

    #[test]
    fn a_base_needs_the_log_from_where_it_began_and_supersedes_only_what_came_before() {
        let mut ledger = Ledger::new(CHAIN, EPOCH, 100);
        let newest = Head::new(EPOCH, 4);
        assert_eq!(ledger.shipped(at(1), 200, newest, 0), Head::new(EPOCH, 5));
        let began = ledger.mark(at(2));
        assert_eq!(ledger.shipped(at(3), 300, newest, 1), Head::new(EPOCH, 6));
        ledger.snapshotted(began, &snapshot(EPOCH, 5));
        assert_eq!(ledger.shipped(at(4), 400, newest, 0), Head::new(EPOCH, 6));
        ledger.snapshotted(Ledger::new([2; 16], EPOCH, 0).mark(at(0)), &snapshot(EPOCH, 6));
        ledger.snapshotted(began, &snapshot(Epoch::new(0, 2), 7));
        assert_eq!(ledger.bases(), [Base { snapshot: [5; 16], position: 200 }]);
    }
}
